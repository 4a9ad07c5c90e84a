"""The supervisor of a job: runs the coordinator and this host's agents, and prints their events.

The supervisor makes no decisions about training. It holds the coordinator's listening socket, so a
restarted coordinator has the same port. It forwards stop signals, and replaces a dead agent under a
new *incarnation* number, which tells the new agent from earlier ones of its node.

A host that joins another host's coordinator starts nothing until it is accepted. If that
coordinator stays unreachable, the host saves and exits. With ``launch.drain``, SIGTERM *drains*
such a host: the supervisor passes the signal only to its agent, and exits when the coordinator has
dismissed the agent. With ``store=etcd`` every host runs a coordinator process, and joins whichever
is elected.

A cloud's preemption notice also drains the node or stops the job, with the deadline that the notice
gives.
"""

from __future__ import annotations

import asyncio
import math
import os
import signal
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import cast

from ftrain.comms.environment import (
    ETCD_PASSWORD_VARIABLE,
    RELAYED_VARIABLE,
    TERMINAL_VARIABLE,
    etcd_password_from_environment,
)
from ftrain.comms.errors import AuthenticationError, FtrainError
from ftrain.comms.files.background import briefly, off_loop
from ftrain.comms.host.process import has_handler
from ftrain.comms.job import JobSpec, launch_id
from ftrain.comms.protocol.messages import (
    CTRL_C,
    JoinAnswer,
    JoinRequest,
    NodeGone,
    Notice,
    StopRequest,
)
from ftrain.comms.protocol.waits import Wait, stall_limit
from ftrain.comms.transport.channel import Channel, Identity
from ftrain.launch.common.checkpoints.save_messages import SaveAnswer, SaveRequest
from ftrain.launch.common.cluster.preemption import PREEMPTION_SIGNAL, Preemption
from ftrain.launch.common.cluster.slurm import STOP_DEADLINE, requeue_note
from ftrain.launch.common.coordination.fleet_job import END_SIGNAL
from ftrain.launch.common.coordination.leader_address import (
    coordinates_here,
    coordinator_address,
    coordinator_channel,
)
from ftrain.launch.common.object_store.write_check import DIRECT_UPLOADS, WriteCheck
from ftrain.launch.common.output.console import Console
from ftrain.launch.common.output.host_names import host_name, own_name
from ftrain.launch.common.processes.exits import (
    ExitProgress,
    all_children,
    is_dumping_core,
    is_exiting,
)
from ftrain.launch.common.processes.heartbeat import HeartbeatMonitor
from ftrain.launch.common.run_files.events import SpotData
from ftrain.launch.common.run_files.run_directory import RunDirectory
from ftrain.launch.common.run_files.user_requests import USER_STOP
from ftrain.launch.common.validation.health_command import require_runnable
from ftrain.launch.common.validation.joining import (
    COORDINATOR_HOST,
    DirectoryCheck,
    HostDetails,
    JobBucket,
    check_directory,
    join_request,
)
from ftrain.launch.reporting.hosts import exit_code_of_others, other_coordinator
from ftrain.launch.reporting.trainers import read_step_numbers
from ftrain.launch.supervisor.cloud_services import CloudNotice
from ftrain.launch.supervisor.host_bucket import HostBucket
from ftrain.launch.supervisor.host_status import HostStatus
from ftrain.launch.supervisor.metrics import start_exporter
from ftrain.launch.supervisor.notice_watch import NoticeWatch, notice_source, spot_notice
from ftrain.launch.supervisor.notifying import end_reason, report_job_end, report_job_start
from ftrain.launch.supervisor.processes import ProcessSupervisor, Service, wait_until
from ftrain.launch.supervisor.scheduler_job import RecordedEnd, SchedulerJob
from ftrain.launch.supervisor.transfer_help import DownloadWatch
from ftrain.launch.supervisor.user_commands import UserCommands
from ftrain.launch.supervisor.waits import HostWaits
from ftrain.recovery.injection.coordinator_hold import is_held
from ftrain.recovery.injection.injector import missed_faults
from ftrain.recovery.node_file import NodeFile, node_file_path, read_node_file
from ftrain.recovery.protocol.membership.records import (
    EXIT_FAILED,
    EXIT_FORCED,
    EXIT_SAVED,
    EXIT_STOPPED,
)
from ftrain.snapshot.protocol.rescue import RESCUE_S_MAX

USAGE = 2
# An agent exits with one of these codes only when the job is over.
_FINAL_CODES = (0, EXIT_SAVED, EXIT_STOPPED, EXIT_FORCED)
# Once the job is over, the agents get this long to end their ranks and themselves.
_GRACE_AFTER_END_S = 5.0
# After an agent's exit, the coordinator's notice that the job is over gets this long to arrive.
_END_NOTICE_S = 0.3
# A process is replaced after this many node leases without a heartbeat. An agent gets longer,
# because its node's snapshots are lost with it, whereas nobody needs the coordinator's memory.
_COORDINATOR_LEASES = 2
_AGENT_LEASES = 12
_RESIGN_S = 3.0
# A host that joins a running job starts after this long, even if the bucket has not answered.
_CHECK_S = 5.0
_STATUS_POLL_S = 1.0
_STATUS_READ_S = 30.0
_RELAY_BYTES = 1 << 16
_REJOIN_KEY = "launch.rejoin_timeout_s"
_OWN_COORDINATOR = "the coordinator on this host, which checkpoints and restarts need"
_SLOW_EXITS = "waiting for the ranks to release memory or write core files; Ctrl-C ends the wait"
# During a stop, the coordinator gets at least this long to come back.
_STOP_REJOIN_S_MIN = 5.0
_REPEAT_NOTICE_S = 0.5
# A preempted machine sends these signals as it shuts down.
_SHUTDOWN_SIGNALS = (signal.SIGTERM, signal.SIGHUP)


@dataclass(slots=True)
class Outage:
    """A period in which the coordinator is unreachable."""

    since_s: float
    limit_s: float
    # This is the configuration key that sets the limit.
    key: str


@dataclass(slots=True)
class _PendingMessages:
    """Holds the messages that the supervisor sends again on each connection to a coordinator.

    A restarted coordinator may not know of the lost agents (``gone``) or of the request to
    ``stop``.
    """

    gone: list[NodeGone] = field(default_factory=list)
    stop: StopRequest | None = None

    def messages(self) -> list[NodeGone | StopRequest]:
        """Returns the reports of lost agents, oldest first, followed by the stop request if any."""
        return [*self.gone, *([self.stop] if self.stop is not None else [])]


class JobSupervisor:
    """Runs this host's part of one job."""

    def __init__(
        self,
        job: JobSpec,
        job_path: Path,
        directory: RunDirectory,
        console: Console,
        listener: socket.socket | None,
        scheduled: SchedulerJob,
    ) -> None:
        """Sets up the supervisor; :meth:`run` starts the processes.

        ``job_path`` is the file from which the child processes read ``job``. ``listener`` is the
        listening socket for this host's coordinator, or None if this host runs no coordinator.
        ``scheduled`` decides the exit code and records the job's end, so that a host which the
        scheduler starts after that end exits too.  A health command that can't run is an error.
        """
        require_runnable(job.config.detection.health_command)
        self._job = job
        self._job_path = job_path
        self._directory = directory
        self._console = console
        console.hosts = own_name(job)
        self._status = HostStatus(job, job_path, directory.record)
        self._listener = listener
        self._scheduled = scheduled
        self.commands = UserCommands(job, job_path, scheduled, self._stop_by_user)
        self._processes = ProcessSupervisor(console)
        self._agents: list[Service] = []
        self._agent_codes: list[int] = []  # of agents that exited because the job is over
        self._injector: Service | None = None
        self._served = False  # a coordinator has answered at least once
        self._channel: Channel | None = None
        self._pending = _PendingMessages()
        self._waits = HostWaits(directory.path, lambda text: console.line(f"ftrain: {text}"))
        # Each relay is a pipe's reading end, its writing end, and the descriptor that it replaces.
        self._relays: list[tuple[int, int, int]] = []
        # Agents and ranks print to these descriptors. With None, they inherit the supervisor's.
        self._out: int | None = None
        self._err: int | None = None
        self._incarnation = 0  # the newest number that an agent has got
        self._mark = ""  # identifies the launch that this host has joined
        self._shares_directory = True
        self.bucket = HostBucket(job)
        self._has_timed_out = False  # its stop has, so the job's later messages are not shown
        self._is_late = False  # the job had trained before this host joined it
        self._draining = False
        self._notice: CloudNotice | None = None  # the first notice that this host has acted on
        self._grace_s = job.config.launch.stop_grace_s  # or the period of that notice
        self._unsent: list[Notice | SaveRequest] = []
        self._stop_deadline_s = 0.0  # monotonic; under Slurm it may be after the grace period
        self._exit_by_s = math.inf  # after a signal, slow ranks are not waited for beyond this
        self._joins = listener is None or job.election is not None  # the job can outlive this host
        self._admitted = self._giving_up = False
        self._host_only = False  # this host has given up, but the job may go on
        self._rescue_text = ""  # what came of the save without a coordinator
        # Once this host has given up, this is the generation of its last ranks.
        self._epoch = 0
        self._coordinator: Service | None = None
        self.saw_end = False
        self.interrupted = False  # by Ctrl-C or `ftrain stop`
        self.repeats = False  # the job has ended with a failure that other hosts would repeat
        # A host that joins learns the launch's id from the notice that the job is over.
        self.launch = "" if self._joins else launch_id(job_path)
        checkpoint = job.config.checkpoint
        self._download = DownloadWatch(checkpoint, Path(checkpoint.dir), console.line)
        self.led_last = not self._joins  # this host's coordinator ended the job

    async def run(self, metrics: socket.socket | None = None) -> int:
        """Runs this host's processes until the job ends, and returns the exit code.

        All child processes are gone when it returns. ``metrics`` is the listening socket for the
        Prometheus exporter, or None for no exporter.
        """
        code = EXIT_FAILED
        try:
            async with self._processes.running(self._stop):
                self._out, self._err = self._relay(1), self._relay(2)
                self.commands.start()
                report_job_start(self._job)
                if note := requeue_note(self._job):
                    self._console.line(f"ftrain: {note}")
                exporter = start_exporter(self._processes, metrics, [self._job_path])
                if self._listener is not None:
                    self._processes.spawn(self._run_coordinator(self._listener.fileno()))
                if not self._joins:
                    self._start_nodes()
                self._processes.spawn(self._follow_coordinator())
                if source := notice_source(self._job.config):
                    watch = NoticeWatch(self._job.config, source, self._tell, self._preempt)
                    self._processes.spawn(watch.run())
                code = await self._processes.exit_code
                self._report_end(code)
                # The end is recorded before another host can be elected.
                await self._record_end(code)
                if not self.led_last:
                    await self._leave_election()
                if code != EXIT_FORCED:  # agents stop their ranks, then exit
                    await self._await_agents()
                await self._leave_election()
                await exporter.serve_exit_code(code)
        finally:
            if code in _FINAL_CODES:  # a failed launch's last line is its error
                self._warn_missed_faults()
            self._waits.close()
            self._status.close()
            self._close_relays()
            self._console.close()
        return code

    async def _await_agents(self) -> None:
        """Waits for the agents to exit after the job's end, normally for a few seconds at most.

        It waits longer while their ranks make progress in dumping core or releasing memory, but not
        beyond the deadline of a stop. Killing an agent would cut off a core file, and the next job
        may need that memory.
        """
        await wait_until(lambda: not any(a.alive for a in self._agents), _END_NOTICE_S)
        timeout_s = self._job.config.detection.stop_timeout_s
        progress = ExitProgress(timeout_s)
        began_s = time.monotonic()
        shown = False
        while agents := [a.child.pid for a in self._agents if a.child is not None and a.alive]:
            ranks = [pid for agent in agents for pid in all_children(agent)]
            progress.poll(ranks)
            idle_s_max = _GRACE_AFTER_END_S + timeout_s / 2 * any(map(is_dumping_core, ranks))
            if time.monotonic() - began_s > _GRACE_AFTER_END_S:
                if progress.idle_s > idle_s_max or time.monotonic() > self._exit_by_s:
                    return
                if not shown and any(map(is_exiting, ranks)):
                    shown = True
                    self._console.line(f"ftrain: {_SLOW_EXITS}")
            await wait_until(lambda: not any(a.alive for a in self._agents), _END_NOTICE_S)

    def _report_end(self, code: int) -> None:
        alone, lines = self._giving_up, self._console.newest
        if self._rescue_text:
            lines = {kind: f"{line}; {self._rescue_text}" for kind, line in lines.items()}
        job_over = self.saw_end or self.led_last or (alone and not self._host_only)
        self.commands.end_text = end_reason(code, lines, alone=alone)
        self._status.end(code, self.commands.end_text, job_over=job_over)
        if unsaved := self._console.unsaved:
            lines = {kind: f"{line}; {unsaved}" for kind, line in lines.items()}
        report_job_end(
            self._job,
            code,
            lines,
            leads=self.led_last,
            reported=self.saw_end or (self._draining and not alone),
            alone=alone,
            host_only=self._host_only,
            epoch=self._epoch,
        )

    async def _record_end(self, code: int) -> None:
        code = self._scheduled.exit_code(code, repeats=self.repeats)
        end = RecordedEnd(code, self._job.run_id, self.launch)
        await self._scheduled.record(
            end, lambda text: self._console.line(f"ftrain: {text}", "warning")
        )

    def _local_nodes(self) -> range:
        launch = self._job.config.launch
        if launch.local_nodes or launch.nnodes == 1:
            return range(self._job.all_nodes)
        return range(launch.node_rank, launch.node_rank + 1)

    # ------------------------------------------------------------------ processes

    def _heartbeat(self, leases: int) -> Callable[[], HeartbeatMonitor]:
        return partial(HeartbeatMonitor, self._job.config.detection.node_lease_s, leases)

    def _agent_heartbeat(self) -> Callable[[], HeartbeatMonitor]:
        return self._heartbeat(_AGENT_LEASES)

    def _lose_coordinator(self, why: str, code: int = EXIT_FAILED) -> None:
        """Ends the launch because its coordinator can't run, or refuses this host."""
        self._processes.fail(why, code)

    async def _run_coordinator(self, fd: int) -> None:
        service = self._coordinator = Service(
            self._processes,
            "coordinator",
            "ftrain.launch.coordinator",
            pass_fds=[fd],
            environment={ETCD_PASSWORD_VARIABLE: etcd_password_from_environment()},
            heartbeat=self._heartbeat(_COORDINATOR_LEASES),
            notifies=True,
            held=partial(is_held, self._directory.path),
        )
        while child := await service.run(["--job", str(self._job_path), "--listen-fd", str(fd)]):
            code = child.popen.returncode
            if code == USAGE and not self._served:
                self._processes.finish(USAGE)  # it printed the error; a restart would repeat it
            elif crash_loop := service.schedule_restart():
                self._lose_coordinator(crash_loop, USAGE if code == USAGE else EXIT_FAILED)

    async def _leave_election(self) -> None:
        """Stops this host's coordinator and waits briefly for its exit, if the job uses etcd.

        The coordinator resigns as it exits, so that no other host waits for its lease to expire.
        """
        service = self._coordinator
        if service is not None and self._job.election is not None:
            service.stop(END_SIGNAL)
            await wait_until(lambda: not service.alive, _RESIGN_S)

    def _start_nodes(self) -> None:
        self._status.start()
        # A debugger gets the terminal only if all nodes are local, because other hosts would take
        # the stopped rank for a hang.
        local = len(self._local_nodes()) == self._job.all_nodes
        environment = {
            RELAYED_VARIABLE: " ".join(str(fd) for _, _, fd in self._relays),
            TERMINAL_VARIABLE: self._console.terminal if local else "",
        }
        for node in self._local_nodes():
            service = Service(
                self._processes,
                f"agent of node {node}",
                "ftrain.launch.agent",
                environment=environment,
                stdout=self._out,
                stderr=self._err,
                heartbeat=self._agent_heartbeat(),
                held=partial(is_held, self._directory.path, node),
            )
            self._agents.append(service)
            self._processes.spawn(self._run_agent(service, node))
        if self._job.config.faults.schedule:
            self._processes.spawn(self._run_injector())

    def _next_incarnation(self) -> int:
        """Returns an incarnation number for a new agent, higher than all earlier ones here.

        The number comes from the clock, so it needs no agreement between hosts and survives the
        loss of the run directory.
        """
        self._incarnation = max(self._incarnation + 1, time.time_ns())
        return self._incarnation

    async def _run_agent(self, service: Service, node: int) -> None:
        arguments = ["--job", str(self._job_path), "--node", str(node), "--incarnation"]
        while True:
            first, incarnation = service.child is None, self._next_incarnation()
            child = await service.run([*arguments, str(incarnation)])
            if child is None or self._giving_up:
                return
            code = child.popen.returncode
            if code >= 0:  # the coordinator's notice that the job is over may be on its way
                await asyncio.sleep(_END_NOTICE_S)
            if self.bucket.is_behind:  # the job is over, and only its coordinator knows how
                return
            if code == USAGE and first:
                if self.bucket.is_direct:  # the last line may be another host's refusal
                    await wait_until(lambda: self._processes.finished, _GRACE_AFTER_END_S)
                self._processes.finish(USAGE)  # it printed the error; a restart would repeat it
            if self._draining or (code == EXIT_SAVED and self._job.config.launch.drain):
                await self._drained(node, incarnation)
            if code in _FINAL_CODES or self._processes.finished:
                break
            cause = f"its agent {child.lost}" if child.lost else child.ended
            self._send(NodeGone(node, incarnation, cause))
            if crash_loop := service.schedule_restart():
                if len(self._agents) > self._job.nodes:  # a local spare takes its place
                    self._console.line(f"ftrain: {crash_loop}", "warning")
                    self._agents.remove(service)
                    return
                self._processes.fail(crash_loop)
        self._agent_codes.append(code)
        if len(self._agent_codes) == len(self._agents):
            await asyncio.sleep(_GRACE_AFTER_END_S)  # the coordinator may be restarting
            if not self.bucket.is_behind:
                self._processes.finish(max(self._agent_codes))

    async def _run_injector(self) -> None:
        self._injector = Service(self._processes, "fault injector", "ftrain.recovery.injection")
        child = await self._injector.run(["--job", str(self._job_path)])
        if child is not None and child.popen.returncode:
            self._console.line(f"ftrain: the fault injector ended: {child.ended}", "warning")

    def _warn_missed_faults(self) -> None:
        """Warns of scheduled faults that were not injected before the run ended.

        Otherwise the run would seem to have survived them. It warns only if all nodes are on this
        host.
        """
        injector = self._injector.child if self._injector is not None else None
        if injector is None or len(self._local_nodes()) < self._job.all_nodes:
            return  # other hosts' injectors have done their part
        if missed := missed_faults(self._job, injector.pid):
            what = ", ".join(missed)
            self._console.line(
                f"ftrain: the run ended before this fault was injected: {what}", "warning"
            )

    # ------------------------------------------------------------------ stopping

    def _stop(self, number: signal.Signals) -> None:
        if number == signal.SIGUSR2 and self._offer_to_script(number):
            return
        interrupt = number == signal.SIGINT
        self.interrupted |= interrupt
        grace_s = self._job.config.launch.stop_grace_s
        left_s = 0.0 if interrupt and self._processes.finished else grace_s
        self._exit_by_s = min(self._exit_by_s, time.monotonic() + left_s)
        if self._processes.finished:
            return  # the job's end has already been reported
        if self._notice is not None and number in _SHUTDOWN_SIGNALS:
            return  # the drain or the stop is under way, and only its deadline may have moved
        if self._pending.stop is not None:
            if interrupt:
                text = "ftrain: forced to stop: progress since the last checkpoint is lost"
                self._console.line(text, "warning")
                self._processes.finish(EXIT_FORCED)
            return
        if not any(agent.child for agent in self._agents):
            self._console.line(f"ftrain: {number.name}: nothing runs here yet")
            self._processes.finish(EXIT_SAVED)
            return
        if number == signal.SIGTERM and self._job.config.launch.drain and self._joins:
            self._drain()
            return
        cause = CTRL_C if interrupt else number.name
        hint = "; once more to force" if interrupt else ""
        limit_s = max(grace_s, round(self._stop_deadline_s - time.monotonic()))
        self._console.line(f"ftrain: {cause}: saving and stopping (up to {limit_s:g} s{hint})")
        self._send(StopRequest(cause))
        self._processes.spawn(self._stop_limit(grace_s))

    def _offer_to_script(self, number: signal.Signals) -> bool:
        """Passes a signal to the agents, which stop the job unless the script handles it.

        Returns False, and sends nothing, if no agent is ready for the signal.
        """
        children = [agent.child for agent in self._agents if agent.child and agent.alive]
        ready = [child for child in children if has_handler(child.pid, number)]
        for child in ready:
            child.kill(number)
        return bool(ready)

    def _drain(self) -> None:
        """Drains this node: forwards SIGTERM to the agent, and starts a time limit.

        The coordinator then decides whether a spare takes over or the whole job stops. If the agent
        is not running, the supervisor exits at once. A second call does nothing.
        """
        (agent,) = self._agents
        if self._draining:
            return
        self._draining = True
        if not agent.alive:
            self._console.line("ftrain: SIGTERM: nothing runs here now")
            self._processes.finish(EXIT_SAVED)
            return
        grace_s = self._job.config.launch.stop_grace_s
        self._console.line(f"ftrain: SIGTERM: draining this node (up to {grace_s:g} s)")
        agent.stop(signal.SIGTERM)
        self._processes.spawn(self._stop_limit(grace_s, "this node was not drained"))

    def _stop_by_user(self) -> None:
        """Handles ``ftrain stop``: asks the coordinator to save and stop the whole job.

        It also notes that the user has stopped the job, which changes the exit code. Special cases:

        - If this host's launch is already ending, only that note is made.
        - A host that has not joined a job yet exits at once.
        - A second call does nothing.
        """
        if self._scheduled.stopped_by_user:
            return
        self._scheduled.stopped_by_user = True
        self.interrupted = True
        if self._processes.finished:
            return
        if not (self._agents or self._served):
            self._console.line(f"ftrain: {USER_STOP}: this host leaves before it has joined a job")
            self._processes.finish(EXIT_SAVED)
            return
        if self._pending.stop is None:
            self._console.line(f"ftrain: saving and stopping ({USER_STOP})")
            self._processes.spawn(self._stop_limit(self._job.config.launch.stop_grace_s))
        self._send(StopRequest(USER_STOP))

    async def _drained(self, node: int, incarnation: int) -> None:
        if self._notice is not None and self._stop_deadline_s:  # the whole job stops after all
            await wait_until(lambda: self._processes.finished, _GRACE_AFTER_END_S)
        if self._processes.finished:
            return
        self._send(NodeGone(node, incarnation, "it was drained"))
        if self._draining:
            await asyncio.sleep(_END_NOTICE_S)  # for that message to leave
            if not self._processes.finished:
                self._console.line(f"ftrain: node {node} has left the job")
                self._processes.finish(EXIT_SAVED)

    async def _stop_limit(self, grace_s: float, what: str = "nothing was saved") -> None:
        began_s, advice = time.monotonic(), "give it longer with launch.stop_grace_s"
        await asyncio.sleep(grace_s + _GRACE_AFTER_END_S)
        while time.monotonic() < self._stop_deadline_s + _GRACE_AFTER_END_S:
            grace_s = round(self._stop_deadline_s - began_s)
            advice = "check the file system, or stop earlier with sbatch's --signal"
            await asyncio.sleep(_END_NOTICE_S)  # the deadline may move either way
        if self._notice is not None:
            advice = f"the deadline of {self._notice.cause} has passed"
        config = self._job.config.checkpoint
        if self.bucket.is_direct:
            # The save is the last upload too, and nothing else of it would be left.
            limit = f"up to {config.remote_end_s:g} s more (checkpoint.remote_end_s)"
            self._console.line(f"ftrain: the last upload has outlasted {grace_s:g} s: {limit}")
            await asyncio.sleep(config.remote_end_s)
            grace_s += config.remote_end_s
            advice = "check the bucket, or give it longer with checkpoint.remote_end_s"
        progress = self._waits.save_progress()
        progress = progress and f" ({progress})"
        text = f"{what} within {grace_s:g} s of the stop request{progress}: {advice}"
        resume = not self._draining and self.bucket.known_resume()
        if self.bucket.is_direct and not self._processes.finished:
            self.bucket.is_behind = True
            self._has_timed_out = True
        if resume and not self._processes.finished:
            self._console.line(f"ftrain: {text}; {resume}")
            self.commands.has_lost_steps = True
            self._processes.finish(EXIT_SAVED)
        self._processes.fail(text)

    # ------------------------------------------------------------------ the cloud's notices

    def _tell(self, text: str, data: SpotData) -> None:
        """Sends the coordinator ``text``, a message about the cloud's preemptions, to report.

        If ``data`` says that a preemption may come soon, it also requests a checkpoint. Both
        messages are queued until this host has agents and a connection to the coordinator.
        """
        self._unsent.append(spot_notice(text, data))
        if data.status == "warning":
            self._unsent.append(SaveRequest(data.cause))
        self._send_unsent()

    def _send_unsent(self) -> None:
        while self._unsent and self._agents and self._post(self._unsent[0]):
            del self._unsent[0]

    def _preempt(self, notice: CloudNotice) -> None:
        """Handles a cloud's preemption notice: drains this node, or saves and stops the job.

        It drains only if the job can go on without this host. For that, the job must have spares or
        be elastic, and its coordinator must be on another host or be elected through etcd. If no
        agent runs here, the supervisor exits at once. A second notice only moves the deadline, if
        its own deadline is earlier.
        """
        self._exit_by_s = min(self._exit_by_s, notice.deadline_s)
        if self._notice is not None or self._processes.finished:
            return
        self._notice = notice
        job = self._job
        drains = self._joins and (job.spares > 0 or job.elastic)
        if not any(agent.alive if drains else agent.child for agent in self._agents):
            self._console.line(f"ftrain: {notice.cause}: nothing runs here now")
            self._processes.finish(EXIT_SAVED)
            return
        self._grace_s = max(0, round(self._exit_by_s - time.monotonic()))
        action = "draining this node" if drains else "saving and stopping"
        self._console.line(f"ftrain: {notice.cause}: {action} (up to {self._grace_s:g} s)")
        if drains:
            self._draining = True
            self._agents[0].stop(PREEMPTION_SIGNAL)
        self._processes.spawn(self._repeat_notice(notice.cause, stops_job=not drains))
        # Machines often outlive their deadline, so a short notice does not cut a save off.
        limit_s = max(self._grace_s, job.config.launch.stop_grace_s)
        failure = "this node was not drained" if drains else "nothing was saved"
        self._processes.spawn(self._stop_limit(limit_s, failure))

    async def _repeat_notice(self, cause: str, *, stops_job: bool) -> None:
        """Tells the coordinator of the preemption and the time left, twice a second until the exit.

        Once is not enough: the coordinator may be replaced, its count of the time may lag, and the
        deadline may come closer. ``stops_job`` is false if only this node is drained.
        """
        node = self._job.config.launch.node_rank
        while not self._processes.finished:
            left_s = max(0.0, self._exit_by_s - time.monotonic())
            self._post(Preemption(node, self._incarnation, cause, left_s, stops_job))
            await asyncio.sleep(_REPEAT_NOTICE_S)

    @property
    def _leaving(self) -> bool:
        return self._pending.stop is not None or self._draining or self._notice is not None

    # ------------------------------------------------------------------ the coordinator connection

    def _send(self, message: NodeGone | StopRequest) -> None:
        if isinstance(message, NodeGone):
            self._pending.gone.append(message)
        else:
            self._pending.stop = message
        # The message is sent now if possible, and again on every later connection.
        self._post(message)

    def _post(self, message: object) -> bool:
        """Sends a message to the coordinator; returns False if there is no working connection."""
        if self._channel is not None and not self._channel.closed:
            with suppress(FtrainError):
                self._channel.post(message)
                return True
        return False

    async def _follow_coordinator(self) -> None:
        """Keeps a connection to the coordinator and handles its messages, until the job is over.

        After a lost connection, it reconnects and repeats its stop request and its reports of lost
        agents. It ends this host's launch in three cases:

        - The authentication fails.
        - The coordinator is unreachable, and another host has recorded the job's end.
        - The coordinator stays unreachable beyond a timeout.

        The last two cases don't apply on the host that runs the job's only coordinator.
        """
        launch = self._job.config.launch
        identity = Identity(self._job.run_id, "front", launch.node_rank, os.getpid())
        loop = asyncio.get_running_loop()
        outage = Outage(loop.time(), launch.join_timeout_s, "launch.join_timeout_s")
        pause_s = 0.02
        while True:
            try:
                async with coordinator_channel(self._job, identity) as channel:
                    self._channel, self._served, pause_s = channel, True, 0.02
                    self._waits.own.update(())
                    if self._joins:
                        channel.post(self._join_request())
                    for message in self._pending.messages():
                        channel.post(message)
                    self._send_unsent()
                    self.commands.connected(channel)
                    await self._listen(channel)
            except AuthenticationError as error:
                self._lose_coordinator(str(error), error.exit_code)
                return
            except FtrainError:
                pass  # the coordinator is being restarted, or is not up yet
            finally:
                if self._channel is not None:
                    self._channel = None
                    self._waits.disconnected()
                    outage = Outage(loop.time(), launch.rejoin_timeout_s, _REJOIN_KEY)
            if not self._joins:
                self._waits.own.update([Wait("coordinator", _OWN_COORDINATOR)])
            elif not self._processes.finished and (end := self._recorded_end()):
                self._console.line(f"ftrain: {end.text}")
                self.launch = end.launch
                self.saw_end = True
                self._processes.finish(end.exit_code)
                return
            elif self._waited_enough(outage, loop.time()):
                await self._give_up(outage)
                return
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, 0.5)

    def _recorded_end(self) -> RecordedEnd | None:
        """Returns the job's end, with its exit code, if another host has recorded it in a file.

        A host that can't reach the coordinator learns from this that the job is over. The result is
        None in these cases:

        - The job has no id from a scheduler such as Slurm, or no file could be read in time.
        - The file says that the user stopped the job. This method then starts that stop on this
          host, so that the host still saves before it exits.
        """
        end = self._scheduled.recorded_end()
        if end is not None and end.by_user:
            self._stop_by_user()
            return None
        return end

    def _join_request(self) -> JoinRequest:
        job = self._job
        names = self._console.hosts | {job.config.launch.node_rank: host_name()}
        details = HostDetails(names, job.election.supervisor if job.election else "")
        return details.added_to(replace(join_request(job), returning=self._admitted))

    def _waited_enough(self, outage: Outage, now_s: float) -> bool:
        """Returns whether the coordinator has been unreachable for long enough to give up.

        If so, it prints an error; otherwise it updates the status that says what this host waits
        for. The limit is shorter during a stop or a drain. Before the first connection, the time
        does not count while a checkpoint is being downloaded.
        """
        where, limit_s, key = coordinator_address(self._job), outage.limit_s, outage.key
        if not self._served and self._download.alive():
            outage.since_s = now_s
        if self._leaving:  # leave time to save without it
            setting = self._notice.cause if self._notice else "launch.stop_grace_s"
            stop = max(self._grace_s // 3, _STOP_REJOIN_S_MIN), setting
            limit_s, key = min((limit_s, key), stop)
        if now_s > outage.since_s + limit_s and not self._processes.finished:
            advice = "the launch on node 0 runs and can be reached"
            if self._job.election is not None:
                advice = "etcd and the other hosts can be reached from here"
            self._console.line(
                f"ftrain: the coordinator at {where} was unreachable for {limit_s:g} s: see"
                f" whether {advice}, then launch again on each host that has ended",
                "error",
            )
            return True
        what = f"the coordinator at {where}"
        if self._job.election is None and (host := self._console.hosts.get(0, "")) not in where:
            what += f" ({host})"
        if self._job.election is not None:
            what += ", or the election of another one in etcd"
        self._waits.own.update([Wait("coordinator", what, outage.since_s + limit_s - now_s, key)])
        return False

    async def _give_up(self, outage: Outage) -> None:
        """Ends this host's launch because the coordinator has stayed unreachable.

        If snapshots and checkpoints are enabled, the agent first writes the newest snapshot as a
        checkpoint, together with the other surviving nodes. The exit code is ``EXIT_SAVED`` if that
        succeeds, and ``EXIT_FAILED`` otherwise. A spare takes its exit code from the other hosts.
        With direct uploads, any checkpoint in the bucket is enough for ``EXIT_SAVED``.
        """
        self._giving_up, config, code = True, self._job.config, EXIT_FAILED
        was_spare = False
        await self._leave_election()
        for agent in self._agents:  # one, on a host that joins
            if config.snapshot.enabled and config.checkpoint.enabled and agent.alive:
                agent.stop(END_SIGNAL)
                what = "the surviving nodes to save their newest snapshot"
                wait = Wait("rescue", what, limit=stall_limit(RESCUE_S_MAX))
                async with self._waits.own.during(wait):
                    await wait_until(lambda: not any(a.alive for a in self._agents), math.inf)
                result = agent.child.popen.returncode if agent.child is not None else None
                code = EXIT_SAVED if result == EXIT_SAVED else code
                was_spare = result == 0
        if file := briefly(self._read_node_file, None):
            self._rescue_text = read_step_numbers(self._job.run_dir).convert(file.rescue)
            self._epoch = file.epoch
        if was_spare:
            code = await self._members_exit_code(outage)
        why_host_only = "this host was a spare" if was_spare else ""
        if leader := self._surviving_coordinator(outage):
            why_host_only = f"this host is cut off, but the coordinator still runs on {leader}"
        if why_host_only:
            self._host_only = True
            self._rescue_text = f"{why_host_only}: the other hosts report how the job ends"
            self._console.line(f"ftrain: {self._rescue_text}")
        elif code == EXIT_FAILED and (resume := await self.bucket.leave(self._epoch)):
            code = EXIT_SAVED
            self.commands.has_lost_steps = True
            self._rescue_text = "; ".join(filter(None, (self._rescue_text, resume)))
            self._console.line(f"ftrain: {resume}")
        self._processes.finish(code)

    def _surviving_coordinator(self, outage: Outage) -> str:
        """Returns the name of another host whose status file says that its coordinator still runs.

        Such a host shows that this one is only cut off, and that the job may go on. Only files that
        were written in the second half of ``outage`` count. The result is "" if there is no such
        host, or if the files can't be read in time.
        """
        age_s_max = (asyncio.get_running_loop().time() - outage.since_s) / 2
        node = self._job.config.launch.node_rank
        return briefly(partial(other_coordinator, self._directory.path, node, age_s_max), "")

    async def _members_exit_code(self, outage: Outage) -> int:
        """Waits until another host has exited, and returns its exit code for this spare to use.

        A spare calls this when the coordinator is gone, and the code comes from the hosts' status
        files. The result is ``EXIT_SAVED`` if those files give no code, if this host is told to
        stop, or if a coordinator still runs elsewhere. That code fits because a spare has lost
        nothing, and may be launched again.
        """
        # This host reports its own end first, so that spares don't wait for each other.
        self._status.end(EXIT_SAVED, "", job_over=False)
        since_s = time.time() - (asyncio.get_running_loop().time() - outage.since_s)
        node = self._job.config.launch.node_rank
        read = partial(exit_code_of_others, self._directory.path, node, since_s)
        wait = Wait("rescue", "the other hosts to save and exit", limit=stall_limit(RESCUE_S_MAX))
        async with self._waits.own.during(wait):
            while not (self._leaving or self._surviving_coordinator(outage)):
                try:
                    code = await asyncio.wait_for(off_loop(read), _STATUS_READ_S)
                except TimeoutError:
                    break
                if code is not None:
                    return code
                await asyncio.sleep(_STATUS_POLL_S)
        return EXIT_SAVED

    def _read_node_file(self) -> NodeFile | None:
        path = node_file_path(self._job.run_dir, self._job.config.launch.node_rank)
        try:
            file = read_node_file(path)
        except OSError:
            return None
        return file if file and file.incarnation == self._incarnation else None

    async def _join(self, answer: JoinAnswer, bucket: JobBucket | None, channel: Channel) -> None:
        """Handles the answer to this host's join request, and starts the agent if none runs yet.

        The launch fails with a usage error if the coordinator has refused this host, or if this
        host can save neither to the job's checkpoint directory nor to its object store. ``bucket``
        describes that store, or is None. With a store, the coordinator is also told whether this
        host uses the shared directory.
        """
        why = answer.refused
        # The directory is checked only if this host has not joined this launch before.
        if not why and answer.mark != self._mark:
            try:
                self._shares_directory = await check_directory(self._job, answer, bucket)
            except FtrainError as error:
                why = str(error)
        if why:
            self._processes.fail(why, USAGE)
            return
        if bucket is not None and bucket.has_trained and not self._agents:
            self._is_late = True
            if not self._shares_directory:
                await asyncio.wait([self._processes.spawn(self._check_writes())], timeout=_CHECK_S)
            if self._processes.finished:
                return
        self._mark, self._admitted = answer.mark, True
        if bucket is not None:
            self.bucket.launch = bucket.launch
            channel.post(DirectoryCheck(self._shares_directory))
        if self.bucket.is_direct:
            self._processes.spawn(self._check_writes())
        if not self._agents:
            # New numbers continue from the coordinator's, even if this host's clock was set back.
            self._incarnation = answer.incarnation
            self._start_nodes()
            self._send_unsent()

    async def _check_writes(self) -> None:
        """Tells the coordinator whether the store takes this host's writes.

        If it does not, a host that has joined a running job leaves, so that the job can go on.
        """
        refusal = await self.bucket.check(self._processes.spawn)
        if refusal and self._is_late:
            self._processes.fail(f"this host can't upload checkpoints: {refusal}", USAGE)
        else:
            self._post(WriteCheck(refusal))

    async def _listen(self, channel: Channel) -> None:
        bucket = None
        while True:
            message = await channel.receive()
            if isinstance(message, JobBucket):
                bucket = message
            if isinstance(message, JoinAnswer):
                await self._join(message, bucket, channel)
            if isinstance(message, SaveAnswer):
                self.commands.hear(message)
            if not isinstance(message, Notice) or (self._has_timed_out and message.kind != "end"):
                continue
            if message.kind == "wait":
                self._waits.hear(message)
            elif message.kind == USER_STOP:
                self._stop_by_user()
            elif message.kind == COORDINATOR_HOST:
                leader = {cast("int", message.data["node"]): message.text}
                self._console.hosts = leader | own_name(self._job)
            elif message.kind == DIRECT_UPLOADS:
                self.bucket.hear(message)
                if self._admitted or not self._joins:
                    self._processes.spawn(self._check_writes())
            elif message.kind == STOP_DEADLINE:
                self._stop_deadline_s = time.monotonic() + cast("float", message.data["left_s"])
            elif message.kind == "end":
                if message.text:
                    self._console.line(message.text, "info")
                code, self.launch = message.data.get("exit_code"), str(message.data.get("launch"))
                self.led_last, self.saw_end = coordinates_here(self._job), True
                self.repeats = bool(message.data.get("repeats"))
                self._end_with_job(code if isinstance(code, int) else EXIT_FAILED)
                self.commands.saved_step = cast("int | None", message.data.get("saved_step"))
                self.commands.has_lost_steps = self.bucket.is_direct and bool(self._console.unsaved)
                if message.data.get("by_user"):
                    self._stop_by_user()
            else:
                is_last = message.kind == "error" or message.data.get("is_last")
                if is_last and not self._job.config.fleet.directory:
                    self._console.show_unsaved()  # so that this message is the last line
                self._console.notice(message)

    def _end_with_job(self, code: int) -> None:
        """Ends the launch, because the coordinator has ended the job with this exit code."""
        self._processes.finish(code)

    # ------------------------------------------------------------------ the ranks' output

    def _relay(self, fd: int) -> int | None:
        """Creates a pipe whose data the console copies to ``fd``, and returns its writing end.

        Agents and ranks print to that pipe, so that their output and the progress line don't
        overwrite each other. The result is None if ``fd`` is no terminal or the console has no
        progress line; the agents then inherit ``fd``.
        """
        if not (self._console.in_place and os.isatty(fd)):
            return None
        reading, writing = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(reading, False)
        self._relays.append((reading, writing, fd))
        asyncio.get_running_loop().add_reader(reading, self._pass_on, reading, fd)
        return writing

    def _pass_on(self, reading: int, fd: int) -> None:
        try:
            data = os.read(reading, _RELAY_BYTES)
        except BlockingIOError:
            return
        if data:
            self._console.output(data, fd)

    def _close_relays(self) -> None:
        loop = asyncio.get_running_loop()
        for reading, writing, fd in self._relays:
            loop.remove_reader(reading)
            self._pass_on(reading, fd)
            os.close(reading)
            os.close(writing)
