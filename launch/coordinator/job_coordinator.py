"""The coordinator process: one per job, a sibling of the agents, restarted when it dies.

``python -m ftrain.launch.coordinator --job J --listen-fd N --pulse-fd P``: N is the supervisor's
listening socket, so a new coordinator has the same address, and P carries the supervisor's
heartbeats.  :class:`Membership` decides, this module is its loop, and ``features/`` does the rest.
With ``store=etcd`` every host has one, which serves only once it is elected (job_election.py).
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import socket
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from ftrain.comms.driver import BackgroundDriver
from ftrain.comms.errors import FtrainError, PeerLostError, RemoteProtocolError
from ftrain.comms.files.background import FileQueue
from ftrain.comms.files.disk_faults import obey_disk_faults
from ftrain.comms.host.process import allow_many_descriptors, die_with_parent, ignore_stop_signals
from ftrain.comms.job import JobSpec, launch_id, read_job
from ftrain.comms.protocol.messages import (
    JoinRequest,
    NodeGone,
    NodeReport,
    NodeState,
    Notice,
    StopRequest,
)
from ftrain.comms.protocol.pacing import batch_interval_s
from ftrain.comms.timers import Ticker
from ftrain.comms.transport.channel import Channel, Identity, serve
from ftrain.launch.common.checkpoints.save_messages import SaveRequest
from ftrain.launch.common.cluster.preemption import Preemption
from ftrain.launch.common.processes.heartbeat import answer_heartbeats
from ftrain.launch.common.run_files.events import EVENTS_FILE, LaunchEvent, parse_event
from ftrain.launch.common.run_files.user_requests import USER_STOP
from ftrain.launch.coordinator.admission import Admission
from ftrain.launch.coordinator.agent_channels import AgentChannels, HostConnections
from ftrain.launch.coordinator.features.base import Features, JobFeature
from ftrain.launch.coordinator.features.standard import FEATURES, WATCH_FEATURES
from ftrain.launch.coordinator.job_election import JobTerm, stand_for_election
from ftrain.launch.coordinator.job_log import JobLog
from ftrain.launch.coordinator.job_state import JobState
from ftrain.launch.coordinator.machine import build_machine
from ftrain.launch.coordinator.ownership import JobOwnership
from ftrain.launch.coordinator.steering import TICK_S
from ftrain.launch.reporting.summary import SummarizingLog
from ftrain.recovery.injection.coordinator_hold import write_pid
from ftrain.recovery.protocol.membership.effects import Announce
from ftrain.recovery.protocol.membership.leadership import LeaderGuard
from ftrain.recovery.protocol.membership.records import MembershipHard
from ftrain.recovery.protocol.membership.roster import Disconnected
from ftrain.recovery.protocol.membership.transitions import Phase

# At Python's default of 700, scanning a large job's reports for garbage costs most of the time.
_GC_ALLOCATIONS = 100_000
# While the job only trains, the machine gets its ticks in batches of up to a tenth of a lease.
_BATCH_TICKS_MAX = 10
_BATCHES_PER_LEASE = 10

_Input = NodeReport | NodeGone | StopRequest | Preemption | Disconnected


class Coordinator:
    """Serves the connections, drives the membership machine, and calls the features' hooks.

    It knows no feature by name.  The features see it as a ``JobContext``, which documents its
    public attributes.
    """

    def __init__(self, job: JobSpec, job_path: Path, term: JobTerm | None = None) -> None:
        self.spec = _without_checkpoints(job) if job.config.launch.watch else job
        self.term = term
        self.launch = term.stored.launch if term else launch_id(job_path)
        self.directories = JobOwnership(job, job_path, self.launch)
        self.agents = AgentChannels(heartbeats=job.config.launch.watch)
        self._connections = HostConnections(self._host_disconnected)
        self._admission = Admission(self, job)

        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._failed: asyncio.Future[None] = self._loop.create_future()
        self._inbox: list[_Input] = []
        self._next_batch: asyncio.TimerHandle | None = None
        self._ticker = Ticker(TICK_S)

        files = FileQueue("ftrain-events")
        events_path = self.directories.run_dir / EVENTS_FILE
        events = SummarizingLog(events_path, job.config.events.bytes_max, files)
        # The state imports from the log before a write can drop old events.
        self.state = JobState(self.directories, self.launch, term, events.summary, files)
        self.machine = build_machine(self, self.state.load())
        self._phase = self.machine.phase
        self.log = JobLog(job, self.launch, events, files)

        may_act = term.may_act if term else lambda: True
        self._guard = LeaderGuard(term.number if term else 0, may_act, self._post, self._perform)
        self._driver: BackgroundDriver[MembershipHard] = BackgroundDriver(
            self.machine, self._persist, self._guard.send, self._guard.perform, self._fail
        )
        self.state_writes = self._driver.queue

        active = WATCH_FEATURES if job.config.launch.watch else FEATURES
        self.features = Features(self, active, idle=FEATURES)
        self.features.build()

    async def run(self, listener: socket.socket) -> None:
        """Serve until the supervisor ends this process."""
        spec = self.spec
        for feature in self.features:
            feature.before_serving()
        self._loop.set_exception_handler(self._unexpected)
        self.log.forward(self.state.observed)
        identity = Identity(spec.run_id, "coordinator", 0, os.getpid())
        server = await serve(listener, identity, bytes.fromhex(spec.secret), self._handle)
        # Each node has an agent and a supervisor.
        server.expected_peers = 2 * spec.all_nodes
        self.log.files.submit(partial(write_pid, self.state.store.directory))
        self.log.write(
            LaunchEvent(
                launch=self.launch,
                pid=os.getpid(),
                run_id=spec.run_id,
                command=spec.logged_command,
                watch=spec.config.launch.watch,
            )
        )
        self._driver.pump()
        self.spawn(self._tick())
        for feature in self.features:
            feature.on_start()
            self.spawn(feature.run())
        try:
            await self._failed
        finally:
            server.close()
            if self._next_batch is not None:
                self._next_batch.cancel()
            self.state.close()
            self.log.files.wait_briefly()
            for task in self._tasks:
                task.cancel()

    # ------------------------------------------------------------------ tasks and errors

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a task, whose exception ends the process."""
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._task_ended)
        return task

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):
            self._fail(error)

    def _unexpected(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """A callback or a connection's handler failed: a bug. The next process starts afresh."""
        loop.default_exception_handler(context)
        self._fail(context.get("exception") or RuntimeError(context["message"]))

    def _fail(self, error: BaseException) -> None:
        """End :meth:`run` with ``error``.  The supervisor restarts this process, or gives up."""
        if not self._failed.done():
            self._failed.set_exception(error)

    # ------------------------------------------------------------------ the machine's inputs

    def input(self, call: Callable[..., object], *arguments: object) -> None:
        """Give the machine an input.  All inputs go through here."""
        for feature in self.features.having(JobFeature.before_input):
            feature.before_input()
        try:
            call(*arguments)
            self._driver.pump()
        except (OSError, FtrainError) as error:
            self._fail(error)
            return
        for feature in self.features.having(JobFeature.after_input):
            feature.after_input()
        if self.machine.phase is not self._phase:
            self._phase = self.machine.phase
            for feature in self.features:
                feature.on_phase()
        if not self.machine.is_steady:
            self._ticker.take_due()  # they have passed before whatever this input has begun
            self._ticker.hurry()

    async def _tick(self) -> None:
        lease_ticks = round(self.spec.config.detection.node_lease_s / TICK_S)
        batch = min(_BATCH_TICKS_MAX, lease_ticks // _BATCHES_PER_LEASE)
        while True:
            self._pass_time(await self._ticker.wait(batch if self.machine.is_steady else 1))

    def _pass_time(self, ticks: int) -> None:
        # Without a valid lease, or while the driver holds them back, the nodes get no orders.
        # So their timeouts must stand still.
        if ticks and self._guard.resume():
            for feature in self.features.having(JobFeature.before_tick):
                feature.before_tick()
            if not self._driver.blocked:
                self.input(self.machine.pass_time, ticks)

    def _add_to_batch(self, message: _Input) -> None:
        self._inbox.append(message)
        self.schedule_batch()

    def schedule_batch(self) -> None:
        """Have a batch processed soon."""
        if self._next_batch is None:
            delay_s = batch_interval_s(self.spec.all_nodes)
            self._next_batch = self._loop.call_later(delay_s, self._process_batch)

    def _process_batch(self) -> None:
        """Hand the machine everything that the nodes have sent since the previous batch."""
        # The ticks that are due come first, because a report begins its node's lease anew.
        self._pass_time(self._ticker.take_due())
        messages = self._inbox
        self._inbox = []
        self._next_batch = None
        if self.machine.phase is Phase.STARTING:
            # A start that succeeded ends its incident, also if the next failure is in this batch.
            heard = [one for one in messages if isinstance(one, NodeReport)]
            if any(one.failures for one in heard):
                running = [r for r in heard if r.state is NodeState.RUNNING and not r.failures]
                self.input(self.machine.receive_all, running)
        self.input(self.machine.receive_all, messages)
        for feature in self.features.having(JobFeature.after_batch):
            feature.after_batch()

    # ------------------------------------------------------------------ the machine's outputs

    def _persist(self, hard: MembershipHard) -> None:
        """Called in the driver's thread."""
        problem = self.state.save(hard, self._before_store)
        self._loop.call_soon_threadsafe(self._after_store, problem)

    def _before_store(self, hard: MembershipHard) -> None:
        for feature in self.features:
            feature.before_store(hard)

    def _after_store(self, problem: str) -> None:
        for feature in self.features:
            feature.after_store(problem)

    def send(self, node: int, message: object) -> None:
        """Send to a node's agent, unless another coordinator may lead."""
        self._guard.send(node, message)

    def _post(self, address: object, message: object) -> None:
        if isinstance(address, int):
            self.agents.send(address, message)

    def _perform(self, effect: object) -> None:
        if isinstance(effect, Announce):
            self.log.announce(effect.notice)
        else:
            self.features.effects[type(effect)](effect)

    # ------------------------------------------------------------------ connections

    async def _handle(self, channel: Channel) -> None:
        role = channel.peer.role
        if role == "agent":
            with self._connections.counted(channel):
                await self._handle_agent(channel)
        elif role == "front":
            with self._connections.counted(channel):
                await self._handle_watcher(channel)
        elif role == "cli":
            await self._handle_watcher(channel)
        elif role == "rendezvous":
            await self._admission.assign(channel)
        else:
            raise RemoteProtocolError(f"a {role} has no business with the coordinator")

    def _host_disconnected(self, node: int) -> None:
        # It goes into the batch so that the machine gets the node's last reports first.
        self._add_to_batch(Disconnected(node))

    async def _handle_agent(self, channel: Channel) -> None:
        node = channel.peer.node
        with self.agents.connected(channel):
            for feature in self.features:
                feature.on_agent(node)
            while True:
                message = await channel.receive()
                if isinstance(message, NodeReport) and message.node == node:
                    self._on_report(message)
                elif isinstance(message, Notice):
                    self._on_notice(message, node)
                elif handler := self.features.messages.get(type(message)):
                    handler(node, message)
                else:
                    raise RemoteProtocolError(f"node {node} sent a {type(message).__name__}")

    def _on_report(self, report: NodeReport) -> None:
        # The log has to know the script's error messages before a feature quotes one.
        self.log.names.hear(report)
        self.log.steps.hear(report)
        for feature in self.features.having(JobFeature.on_report):
            feature.on_report(report)
        for feature in self.features.having(JobFeature.amend):
            report = feature.amend(report)
        self._add_to_batch(report)

    def _on_notice(self, notice: Notice, node: int) -> None:
        self.log.steps.hear_notice(notice)
        event = parse_event({"kind": notice.kind, "text": notice.text, "data": notice.data})
        if any(feature.is_repeated(notice, event) for feature in self.features):
            return
        self.log.announce(notice, node)
        for feature in self.features:
            feature.on_notice(event, node)

    async def _handle_watcher(self, channel: Channel) -> None:
        """Serve a supervisor or the command line."""
        self.log.watch(channel)
        try:
            if channel.peer.role == "front":
                for feature in self.features:
                    for notice in feature.notices():
                        channel.post(self.log.names.name_notice(notice))
            while True:
                message = await channel.receive()
                if isinstance(message, StopRequest):
                    for feature in self.features:
                        feature.stop_requested()
                        if message.cause == USER_STOP:
                            feature.user_stopped()
                    self._add_to_batch(message)
                elif isinstance(message, SaveRequest):
                    for feature in self.features:
                        feature.save_requested(message, partial(_reply, channel))
                elif isinstance(message, NodeGone | Preemption):
                    self._add_to_batch(message)
                elif isinstance(message, Notice):
                    self._on_notice(message, channel.peer.node)
                elif isinstance(message, JoinRequest):
                    channel.post(await self._admission.admit(message, channel))
                elif handler := self.features.messages.get(type(message)):
                    handler(channel.peer.node, message)
                else:
                    raise RemoteProtocolError(f"{channel.peer} sent a {type(message).__name__}")
        finally:
            self.log.unwatch(channel)


def _without_checkpoints(job: JobSpec) -> JobSpec:
    """The checkpoints of a watched job are its Session's own: nothing here saves or checks."""
    config = job.config
    checkpoint = replace(config.checkpoint, enabled=False)
    recovery = replace(config.recovery, check="off")
    return replace(job, config=replace(config, checkpoint=checkpoint, recovery=recovery))


def _reply(channel: Channel, message: object) -> None:
    with suppress(PeerLostError):
        channel.post(message)


def main() -> int:
    """Entry point of the process."""
    parser = argparse.ArgumentParser(prog="ftrain.launch.coordinator")
    parser.add_argument("--job", required=True)
    parser.add_argument("--listen-fd", type=int, required=True)
    parser.add_argument("--pulse-fd", type=int, required=True)
    options = parser.parse_args()
    listener = socket.socket(fileno=options.listen_fd)
    try:
        job = read_job(options.job)
        die_with_parent(job.front_pid)
        ignore_stop_signals()
        allow_many_descriptors()
        obey_disk_faults(Path(job.run_dir, "state"))
        gc.set_threshold(_GC_ALLOCATIONS)

        async def coordinate() -> None:
            path = Path(options.job)
            if job.election is not None:
                answer_heartbeats(options.pulse_fd)
                await stand_for_election(
                    job, listener, lambda term: Coordinator(job, path, term).run(listener.dup())
                )
                return
            coordinator = Coordinator(job, path)
            answer_heartbeats(options.pulse_fd)
            await coordinator.run(listener)

        asyncio.run(coordinate())
    except (FtrainError, OSError) as error:
        print(f"ftrain: coordinator: {error}", file=sys.stderr)
        return error.exit_code if isinstance(error, FtrainError) else 1
    return 0
