"""The coordinator process: one per job, a sibling of the agents, restarted when it dies.

``python -m ftrain.launch.coordinator --job J --listen-fd N --pulse-fd P``: N is the supervisor's
listening socket, so a new coordinator has the same address, and P carries the supervisor's
heartbeats.  :class:`Membership` and :class:`RestorePolicy` decide; this module does their I/O.
With ``store=etcd`` every host has one, which serves only once it is elected (job_election.py).
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import math
import os
import socket
import sys
import time
from collections.abc import Callable, Collection, Coroutine, Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from ftrain.checkpoint.interval import stored_interval
from ftrain.checkpoint.storage.claim import Claim
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.retention import VersionKey
from ftrain.checkpoint.storage.versions import none_usable_text, not_all_usable_text
from ftrain.comms.driver import BackgroundDriver
from ftrain.comms.errors import FtrainError, IncompleteError, RemoteProtocolError, UsageError
from ftrain.comms.files.background import FileQueue, briefly, off_loop
from ftrain.comms.files.disk_faults import obey_disk_faults
from ftrain.comms.host.process import allow_many_descriptors, die_with_parent, ignore_stop_signals
from ftrain.comms.job import JobSpec, launch_id, read_job
from ftrain.comms.protocol.messages import (
    Formation,
    JoinAnswer,
    JoinRequest,
    LastStepAge,
    LostStage,
    NodeGone,
    NodeReport,
    NodeState,
    Notice,
    StopRequest,
    StoreOpened,
    VersionId,
)
from ftrain.comms.protocol.pacing import batch_interval_s
from ftrain.comms.transport.channel import Channel, Identity, serve
from ftrain.launch.common.arguments import command_text
from ftrain.launch.common.events import (
    EVENTS_FILE,
    AuditEvent,
    CannotRestartEvent,
    CopiedEvent,
    CopyFailedEvent,
    Event,
    FailedStartEvent,
    FormationEvent,
    LaunchEvent,
    MemoryEvent,
    RunningEvent,
    SaveEvent,
    SpikeEvent,
    TextEvent,
    TotalStepsEvent,
    UnrecoveredEvent,
    WarningEvent,
    WithdrawnEvent,
    WrittenEvent,
    parse_event,
    write_event,
)
from ftrain.launch.common.heartbeat import answer_heartbeats
from ftrain.launch.common.host_names import own_name
from ftrain.launch.common.joining import (
    COORDINATOR_HOST,
    HostDetails,
    arguments_warning,
    join_request,
    leave_mark,
)
from ftrain.launch.common.notifications import EventNotifications, Run
from ftrain.launch.common.remote_copies import RemoteCopies
from ftrain.launch.common.upload_orders import UploadHeartbeat, UploadResult
from ftrain.launch.coordinator.agent_channels import AgentChannels, HostConnections
from ftrain.launch.coordinator.checked_incidents import CheckedIncidents
from ftrain.launch.coordinator.checkpoints import CheckpointAccess
from ftrain.launch.coordinator.features.checkpoint_interval import History, JobInterval, advise
from ftrain.launch.coordinator.features.diagnosis import AgentMessage, JobDiagnosis
from ftrain.launch.coordinator.features.failure_rate import JobFailureRate
from ftrain.launch.coordinator.features.first_cause import FirstCause
from ftrain.launch.coordinator.features.grace import GraceCheck
from ftrain.launch.coordinator.features.hardware import JobHardware
from ftrain.launch.coordinator.features.lapses import JobLapses
from ftrain.launch.coordinator.features.own_checkpoints import choose_checkpoint, first_start_notice
from ftrain.launch.coordinator.features.parity_coverage import ParityCoverage
from ftrain.launch.coordinator.features.progress import LastStep, Progress
from ftrain.launch.coordinator.features.protection_costs import ProtectionCosts
from ftrain.launch.coordinator.features.rates import JobRates
from ftrain.launch.coordinator.features.repair import ReplicaRepair
from ftrain.launch.coordinator.features.rewinds import RewindCheckpoints, is_known
from ftrain.launch.coordinator.features.stalls import report_stalls
from ftrain.launch.coordinator.features.time_limit import CAUSE, TimeLimit
from ftrain.launch.coordinator.features.waits import JobWaits
from ftrain.launch.coordinator.host_registry import HostRegistry
from ftrain.launch.coordinator.job_election import JobTerm, stand_for_election
from ftrain.launch.coordinator.last_line import last_line
from ftrain.launch.coordinator.nodes import HostNames, NodeChanges
from ftrain.launch.coordinator.notifier import Notifier
from ftrain.launch.coordinator.ownership import JobOwnership
from ftrain.launch.coordinator.state import HardStore, RecoveryStore, StepDownStore, begin_with
from ftrain.launch.coordinator.steering import (
    drain_ticks,
    elastic_policy,
    quarantine_policy,
    usable_step_down,
)
from ftrain.launch.coordinator.store_requests import StoreRequests
from ftrain.launch.coordinator.upload_dispatch import UploadDispatcher
from ftrain.launch.reporting.diagnosis import hardware_text
from ftrain.launch.reporting.incidents import (
    FailedStarts,
    IncidentRecord,
    ResumeRecord,
    begins,
    complete_at,
    make_record,
)
from ftrain.launch.reporting.protection import write_sample
from ftrain.launch.reporting.summary import LaunchSummary, SummarizingLog
from ftrain.launch.reporting.trainers import trainer_at, trainers_of
from ftrain.recovery.injection.coordinator_hold import write_pid
from ftrain.recovery.protocol.audit import Outcome
from ftrain.recovery.protocol.membership.effects import (
    Announce,
    Discard,
    EndJob,
    Form,
    Incident,
    Obstacle,
    PlanHandover,
    Publish,
)
from ftrain.recovery.protocol.membership.elastic import ElasticMembership
from ftrain.recovery.protocol.membership.leadership import LeaderGuard
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.records import (
    EXIT_FAILED,
    EXIT_FORCED,
    MembershipHard,
    failure_repeats,
)
from ftrain.recovery.protocol.membership.roster import Disconnected
from ftrain.recovery.protocol.membership.transitions import Phase
from ftrain.recovery.protocol.numerics import NumericsRules
from ftrain.recovery.protocol.plan import DurableVersion
from ftrain.recovery.protocol.rates import planner_rates
from ftrain.recovery.protocol.restore_policy import RestoreDecision, RestorePolicy
from ftrain.recovery.protocol.rewind import RunExtent
from ftrain.runtime.base.patching.catalog import WARM_SPARES

TICK_S = 0.05
_RESEND_TICKS = 5
_DISK_RETRY_S = 1.0
_GC_ALLOCATIONS = 100_000  # at Python's 700, scanning a large job's reports costs most of the time
_DISCOVER_EVERY_S = 0.5
_INTERVAL_POLL_S = 1.0  # the checkpoint interval may change while it runs


class Coordinator:
    """Feeds the membership state machine and carries out its effects."""

    def __init__(self, job: JobSpec, job_path: Path, term: JobTerm | None = None) -> None:
        self._job, self._term = job, term
        self._as_leader = term.in_thread if term else asyncio.to_thread
        number, may_act = (term.number, term.may_act) if term else (0, lambda: True)
        self._guard = LeaderGuard(number, may_act, self._send, self._perform)
        self._launch = term.stored.launch if term else launch_id(job_path)
        self._owner = JobOwnership(job, job_path, self._launch)
        self._state, self._checkpoint_store = self._owner.run_dir / "state", self._owner.store
        self._store, self._step_down = HardStore(self._state), StepDownStore(self._state)
        config, self._loop = job.config, asyncio.get_running_loop()
        self._rendezvous_task: asyncio.Task[None] | None = None
        self._fence_recorded = asyncio.Event()  # also set if recording the newest fence failed
        self._fence_recorded.set()
        self._dispatcher = self._make_dispatcher()
        self._uploads = self._make_uploads() if config.checkpoint.remote else None
        self._mark = leave_mark(job, self._launch)
        self._hosts = HostRegistry(job, takeover=term is not None and term.stored.has_begun)
        self._files = FileQueue("ftrain-events")
        events_path = self._owner.run_dir / EVENTS_FILE
        self._events = SummarizingLog(events_path, config.events.bytes_max, self._files)
        self._recovery = RecoveryStore(self._state)
        self._recovery.import_log(self._events.summary)  # before a write can drop old events
        self._policy = self._make_policy()
        self._machine = self._make_machine(self._load_state())
        formation = self._machine.hard.formation
        self._policy.bad_versions.trusted = formation is not None and formation.restore.trusted
        self._driver: BackgroundDriver[MembershipHard] = BackgroundDriver(
            self._machine, self._persist, self._guard.send, self._guard.perform, self._fail
        )
        self._first_fence = self._machine.hard.epoch + (formation is None)  # that ranks may write
        summary = self._events.summary.enter_launch(self._launch, time.time())
        self._account, self._names = summary.account, HostNames(job, summary)
        self._notifier = Notifier(self._events, self._launch, self._names.name_notice)
        self._incidents = self._make_incidents(summary)
        self._checkpoints = CheckpointAccess(
            job,
            self._checkpoint_store,
            self._policy.bad_versions,
            self._events,
            published=self._recovery.state.published,
            copies=self._uploads,
            on_published=self._on_published,
            launch=self._launch,
        )
        self._rewinds = self._make_rewinds()
        self._store_requests = StoreRequests(self._guard.send)
        self._diagnosis, self._repair, self._hardware = self._make_diagnosis()
        self._agents, self._connections = AgentChannels(), HostConnections(self._host_disconnected)
        self._inbox: list[NodeReport | NodeGone | StopRequest | Disconnected] = []
        self._lost_stages: dict[int, tuple[LostStage, ...]] = {}  # of each handover, by fence
        self._requested_step: int | None = None  # of a checkpoint, for the next batch
        self._publishing = asyncio.Lock()
        self._next_batch: asyncio.TimerHandle | None = None
        self._first_cause = FirstCause(self._machine, self._notifier)
        self._failed_starts = FailedStarts(config.launch.max_restarts)
        self._grace = GraceCheck(config, self._checkpoint_store.directory, self._warn)
        self._phase, self._disk_failing, self._told_lost = self._machine.phase, False, False
        self._incident_reported_ns = 0  # when the open incident was heard of
        self._progress, self._last_step = Progress(self._account), LastStep()
        self._parity_coverage = ParityCoverage(job, told=summary.parity_reported)
        self._costs = ProtectionCosts(config, summary, self._log, self._notifier.show)
        self._tasks: set[asyncio.Task[None]] = set()
        self._failed: asyncio.Future[None] = self._loop.create_future()
        self._effects, self._waits = self._effect_handlers(), self._make_waits(may_act)
        self._lapses, self._failure_rate = self._make_lapses(), self._make_failure_rate(summary)
        self._time_limit = self._make_time_limit()
        self._rates = JobRates(config, self._machine.hard.rates, self._warn)
        self._interval = JobInterval(config.checkpoint, summary, self._notifier.announce)

    def _effect_handlers(self) -> dict[type, Callable[[Any], object]]:
        return {
            Form: self._start_rendezvous,
            PlanHandover: lambda effect: self._spawn(self._plan_handover(effect)),
            Publish: lambda effect: self._spawn(self._publish(effect)),
            Discard: lambda effect: self._spawn(self._discard(effect)),
            Incident: self._close_incident,
            Announce: lambda effect: self._notifier.announce(effect.notice),
            EndJob: lambda effect: self._spawn(self._end(effect)),
        }

    def _load_state(self) -> MembershipHard:
        hard = self._store.load()
        if self._term is not None:
            hard = self._term.take_over(hard, self._recovery)
        self._policy.bad_versions.withdraw(withdrawn := self._recovery.state.withdrawn)
        self._owner.begin(begun=hard is not None and hard.launch == self._launch)
        return begin_with(hard, self._launch, self._checkpoint_store, withdrawn)

    def _make_policy(self) -> RestorePolicy:
        config = self._job.config
        none_usable = partial(none_usable_text, self._checkpoint_store.directory)
        return RestorePolicy(config.recovery, none_usable, in_fleet=bool(config.fleet.coordinator))

    def _make_machine(self, hard: MembershipHard) -> Membership:
        job, config = self._job, self._job.config
        elastic = partial(ElasticMembership, policy=elastic_policy(job, TICK_S))
        return (elastic if job.elastic else Membership)(
            nodes=job.nodes,
            spares=job.spares,
            hard=hard,
            max_restarts=config.launch.max_restarts,
            lease_ticks=max(1, round(config.detection.node_lease_s / TICK_S)),
            launch=self._launch,
            resend_ticks=_RESEND_TICKS,
            flush_ticks=round(config.checkpoint.stall_timeout_s / TICK_S),
            full_copies=not config.checkpoint.deduplicate,
            grace_ticks=round(config.launch.stop_grace_s / TICK_S),
            save_at_end=config.checkpoint.enabled and config.snapshot.enabled,
            quarantine=quarantine_policy(config.detection, TICK_S, config.launch.replace_timeout_s),
            now_ticks=round(time.time() / TICK_S),
            drain_ticks=drain_ticks(job, TICK_S),
            replays=NumericsRules(
                config.numerics,
                in_fleet=bool(config.fleet.coordinator),
                extent=lambda: RunExtent(self._rewinds.oldest, self._progress.total_steps),
            ),
            skips=self._recovery.state.skips,
            rewinds=self._recovery.state.rewinds,
            in_place=config.recovery.in_place,
            warm_spares=WARM_SPARES.key not in config.launch.disabled_features,
            tick_s=TICK_S,
            stepped_down=usable_step_down(self._step_down.stored, config),
        )

    def _make_incidents(self, summary: LaunchSummary) -> CheckedIncidents:
        logged = {incident.new_epoch for incident in summary.incidents}
        logged |= {resume.epoch for resume in summary.resumes}
        path = self._state / "incident.json"
        return CheckedIncidents(path, self._launch, self._files, self._report_incident, logged)

    def _make_waits(self, may_act: Callable[[], bool]) -> JobWaits:
        queue, announce = self._driver.queue, self._notifier.announce
        return JobWaits(self._job, self._machine, TICK_S, queue, may_act, announce)

    def _make_time_limit(self) -> TimeLimit:
        return TimeLimit(
            self._job,
            self._machine,
            self._events.summary,
            estimate_s=lambda: self._interval.current.write_s or self._grace.estimate_s,
            total_steps=lambda: self._progress.total_steps,
            announce=self._notifier.announce,
            stop=partial(self._input, self._machine.receive),
            extend=self._extend_stop,
        )

    def _extend_stop(self, left_s: float) -> None:
        self._notifier.show(self._waits.extend_stop(left_s))
        if self._machine.hard.stop_cause == CAUSE:  # after a signal, a kill may follow at any time
            self._machine.extend_stop(left_s)

    def _make_lapses(self) -> JobLapses:
        return JobLapses(
            self._job.config,
            self._machine,
            self._events.summary,
            self._checkpoint_store.directory,
            self._uploads,
            announce=self._notifier.announce,
            send=self._guard.send,
            save=partial(self._input, partial(self._machine.request_flush, kept=True)),
        )

    def _make_failure_rate(self, summary: LaunchSummary) -> JobFailureRate:
        config, broadcast = self._job.config, self._agents.broadcast
        return JobFailureRate(config, self._machine, summary, self._state, self._files, broadcast)

    def _make_rewinds(self) -> RewindCheckpoints:
        enabled, state = bool(self._job.config.numerics.rewinds_max), self._machine.hard.replay
        store, bad = self._checkpoint_store, self._policy.bad_versions
        rewinds = RewindCheckpoints(store, bad, state.rewinds, enabled=enabled)
        rewinds.follow(state, self._checkpoints)
        rewinds.pin(self._checkpoints)
        return rewinds

    def _make_diagnosis(self) -> tuple[JobDiagnosis, ReplicaRepair, JobHardware]:
        send, show = self._guard.send, self._notifier.show
        job, swap = replace(self._job, run_dir=str(self._owner.run_dir)), self._request_swap
        hardware = JobHardware(self._account.diagnosis.hardware, self._log, show)
        repair = ReplicaRepair(job, self._launch, self._checkpoints, self._policy.bad_versions)
        diagnosis = JobDiagnosis(
            job,
            send=send,
            log=self._log,
            show=show,
            tell=self._notifier.announce,
            swap=swap,
            repair=repair,
            hardware=hardware.of_nodes,
        )
        return diagnosis, repair, hardware

    async def run(self, listener: socket.socket) -> None:
        """Serve until the supervisor ends this process."""
        identity = Identity(self._job.run_id, "coordinator", 0, os.getpid())
        secret = bytes.fromhex(self._job.secret)
        self._checkpoints.take_over(self._machine.hard)
        asyncio.get_running_loop().set_exception_handler(self._unexpected)
        self._events.on_write = EventNotifications(Run.of(self._job)).hear
        server = await serve(listener, identity, secret, self._handle)
        server.expected_peers = 2 * self._job.all_nodes  # agents and supervisors
        self._files.submit(partial(write_pid, self._state))
        job, command = self._job, command_text(self._job.argv, module=self._job.module)
        self._log(
            LaunchEvent(launch=self._launch, pid=os.getpid(), run_id=job.run_id, command=command)
        )
        self._driver.pump()
        for coroutine in (self._tick(), self._show_progress(), self._request_checkpoints()):
            self._spawn(coroutine)
        self._spawn(self._retry_persist())
        self._spawn(self._owner.watch(self._follow_claims))
        self._spawn(self._waits.run())
        summary, announce = self._events.summary.launches[self._launch], self._notifier.announce
        self._spawn(NodeChanges(job, self._machine, self._names, summary, announce).run())
        self._spawn(self._lapses.run())
        self._spawn(self._time_limit.run())
        self._spawn(self._failure_rate.run())
        self._spawn(report_stalls(self._job, self._files, self._notifier.announce))
        if self._term is not None:
            self._notifier.announce(self._term.notice)
            self._spawn(self._term.watch_reach(self._machine, self._agents))
            self._spawn(self._term.announce(self._agents))
            hear = partial(self._input, self._machine.receive)
            self._spawn(self._term.contact_predecessor(TICK_S, hear))
        self._spawn(self._discover_checkpoints())
        if self._uploads is not None:
            copied = self._events.summary.copied
            self._spawn(self._uploads.run(self._elapsed_s(copied.wall_s if copied else 0.0)))
        try:
            await self._failed
        finally:
            server.close()
            if self._next_batch is not None:
                self._next_batch.cancel()
            self._store.close()
            self._files.wait_briefly()
            for task in self._tasks:
                task.cancel()

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._task_ended)
        return task

    def _unexpected(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """A callback or a connection's handler failed: a bug. The next process starts afresh."""
        loop.default_exception_handler(context)
        if not self._failed.done():
            self._failed.set_exception(context.get("exception") or RuntimeError(context["message"]))

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) and not self._failed.done():
            self._failed.set_exception(error)  # the supervisor restarts this process, or gives up

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            if self._guard.resume():
                self._machine.expect_save(self._time_limit.save_s)
                self._input(self._driver.tick)

    def _follow_claims(self) -> None:
        """Replace checkpoints that are gone, and stop a job that has lost a directory."""
        owner, claims = self._owner, self._owner.claims
        if claims.lost and not self._told_lost:
            self._told_lost = True
            if owner.lost_run_dir:
                self._events.close()  # without a deletion, the other job appends to the same file
            if claims.rescue is None:
                self._warn(f"{claims.lost}: stopping")
            elif self._uploads is not None:
                self._uploads.stop()
            self._input(self._machine.receive, StopRequest("its directory is lost"))
        while owner.emptied:
            self._warn(owner.emptied.popleft())
            self._input(self._machine.checkpoints_lost)

    def _fail(self, error: Exception) -> None:
        if not self._failed.done():
            self._failed.set_exception(error)

    def _schedule_batch(self) -> None:
        if self._next_batch is None:
            delay_s = batch_interval_s(self._job.all_nodes)
            self._next_batch = self._loop.call_later(delay_s, self._process_batch)

    def _process_batch(self) -> None:
        """Hand the machine everything that the nodes have sent since the previous batch."""
        messages, self._inbox, self._next_batch = self._inbox, [], None
        if self._machine.phase is Phase.STARTING:
            # A start that succeeded ends its incident, also if the next failure is in this batch.
            heard = [one for one in messages if isinstance(one, NodeReport)]
            if any(one.failures for one in heard):
                running = [r for r in heard if r.state is NodeState.RUNNING and not r.failures]
                self._input(self._machine.receive_all, running)
        self._input(self._machine.receive_all, messages)
        if (step := self._requested_step) is not None:
            self._requested_step = None
            self._input(self._machine.request_step, step)
        formation, now_s = self._machine.hard.formation, time.monotonic()
        reports = self._machine.member_reports()
        for notice in self._parity_coverage.hear(reports, formation, now_s):
            self._notifier.announce(notice)
        if self._machine.phase is Phase.RUNNING:
            self._costs.training(reports, time.time(), self._failure_rate.assumed)

    def _input(self, call: Callable[..., None], *arguments: object) -> None:
        """Every input of the machine goes through here."""
        self._failed_starts.begin(self._machine.hard, self._machine.phase)
        try:
            call(*arguments)
            self._driver.pump()
        except (OSError, FtrainError) as error:
            self._fail(error)
            return
        self._follow_failures()
        if self._machine.phase is not self._phase:
            self._follow_phase()

    def _follow_failures(self) -> None:
        hard, phase = self._machine.hard, self._machine.phase
        if hard.incident is not None and self._incident_reported_ns == 0:
            self._incident_reported_ns = time.monotonic_ns()
        if hard.incident is not None and hard.incident.nodes:  # known at once, or later
            self._parity_coverage.lost(self._incident_reported_ns / 1e9, hard.incident.epoch)
        text = self._failed_starts.end(hard, phase)
        if text:
            self._log(FailedStartEvent(launch=self._launch, text=text))
            if phase is not Phase.FINISHED:  # the end says what it was
                self._notifier.show(Notice("warning", text, {}))

    def _follow_phase(self) -> None:
        self._phase = self._machine.phase
        self._first_cause.follow()
        self._waits.update()
        if self._account.running_s == 0:
            self._log_first_step()
        self._failure_rate.look(time.monotonic())
        if self._phase is not Phase.RUNNING:
            return
        self._progress.begin()
        if self._rewinds.needs_checkpoint and self._takes_snapshots:
            self._queue_save()

    def _queue_save(self, step: int = 0) -> None:
        """Have the next batch request one checkpoint, of ``step`` or later, for all who ask."""
        self._requested_step = max(step, self._requested_step or 0)
        self._schedule_batch()

    def _log_first_step(self) -> None:
        """The ranks may have begun, and even failed, while there was no coordinator."""
        reports = self._machine.member_reports()
        stepped = sum(report.phases.stepped_ns > 0 for report in reports)
        if self._phase is Phase.RUNNING or stepped == len(self._machine.members):
            first_step = min((report.phases.began_step for report in reports), default=0)
            self._log(RunningEvent(launch=self._launch, first_step=first_step))
            formation = self._machine.hard.formation
            if (
                formation
                and not formation.restarts
                and (said := first_start_notice(formation, reports))
            ):
                self._notifier.announce(said)

    # ------------------------------------------------------------------ the driver's side

    def _persist(self, hard: MembershipHard) -> None:
        """Called in the driver's thread."""
        self._step_down.save(hard.step_down)  # first: the kernel may be about to end the launch
        self._rewinds.follow(hard.replay, self._checkpoints)
        state = hard.replay
        self._recovery.record(
            skips=state.skips, rewinds=state.rewinds, replayed_step=state.check_until
        )
        if self._term is not None:
            self._term.save(hard, self._recovery.state)
        problem = self._store.save(hard) or self._recovery.problem
        self._loop.call_soon_threadsafe(self._report_disk_state, problem)

    async def _retry_persist(self) -> None:
        def retry() -> str:
            problem = self._recovery.retry()
            return self._store.retry() or problem

        while True:
            await asyncio.sleep(_DISK_RETRY_S)
            if (self._disk_failing or self._recovery.problem) and not self._driver.queue.delay_s:
                self._driver.queue.call(retry, self._report_disk_state)

    def _report_disk_state(self, problem: str) -> None:
        """Say once that the disk takes nothing, and once that it does again."""
        if bool(problem) == self._disk_failing:
            return
        folder = Path(self._job.run_dir, "state")
        self._disk_failing = bool(problem)
        if problem and briefly(self._owner.claims.vanished, None):
            return  # the user is told what has happened to the directory
        if problem:
            text = (
                f"the coordinator's state can't be written to {folder} ({problem}): training"
                " continues, but free space or restore access there before this launch ends"
            )
        else:
            text = f"the coordinator's state is written to {folder} again"
        self._notifier.announce(Notice("warning" if problem else "info", text, {}))

    def _send(self, address: object, message: object) -> None:
        if isinstance(address, int):
            self._agents.send(address, message)

    def _perform(self, effect: object) -> None:
        self._effects[type(effect)](effect)

    def _start_rendezvous(self, effect: Form) -> None:
        if self._rendezvous_task is not None:
            self._rendezvous_task.cancel()  # overtaken
        self._fence_recorded = asyncio.Event()
        self._rendezvous_task = self._spawn(self._rendezvous(effect, self._fence_recorded))

    async def _versions(self) -> tuple[list[DurableVersion], tuple[str, ...]]:
        """The checkpoints to plan with, which are never another job's."""
        try:
            await asyncio.to_thread(self._owner.before_planning)
        finally:
            self._follow_claims()
        return await asyncio.to_thread(self._checkpoints.versions)

    async def _rendezvous(self, effect: Form, recorded: asyncio.Event) -> None:
        await self._repair.stored()
        try:
            durable, problems = await self._versions()
            if self._told_lost:  # the stop has overtaken this generation
                recorded.set()
                return
            decision = self._decide(effect, durable, problems)
        except FtrainError as error:
            recorded.set()
            self._input(self._machine.formed, effect.epoch, Obstacle(str(error)))
            return
        self._warn_about(effect.epoch, decision.warnings)
        if why := decision.error or self._repair.obstacle(effect.places, decision.plan):
            recorded.set()
            self._input(self._machine.formed, effect.epoch, Obstacle(why, lasting=True))
            return
        restore, replayed = decision.plan, self._recovery.state.replayed_step
        ahead = replayed - (restore.version.step if restore.version is not None else 0)
        if restore.replay_until < 0 and 0 <= ahead < self._job.config.detection.suspect_steps:
            restore = replace(restore, replay_until=replayed)  # its loss doesn't blame the restore
        restore = replace(restore, skips=tuple(sorted({*restore.skips, *self._checkpoints.skips})))
        restore = replace(restore, audits=not self._account.diagnosis.audits_ended)
        self._repair.began(effect.epoch, restore)
        await self._begin_fence(effect.epoch, restore.parent)
        recorded.set()
        first, parked = effect.places[0], None if effect.regroup else effect.continues(restore)
        try:  # a process group keeps using its store
            opened = self._store_requests.opened
            port = parked.store_port if parked else await opened(first.node, effect.epoch)
        except RuntimeError as error:
            self._input(self._machine.formed, effect.epoch, Obstacle(str(error)))
            return
        formation = Formation(
            epoch=effect.epoch,
            places=effect.places,
            store_host=first.host,
            store_port=port,
            restore=restore,
            restarts=effect.restarts,
            donors=decision.donors,
            snapshots=self._machine.hard.snapshots,
            memory=self._machine.hard.memory,
            seed=self._checkpoints.seed,
            cause=self._failed_starts.newest_cause(self._machine.hard),
            launch=self._launch,
            hangs=self._machine.hard.hangs,
            draining=any(report.signals for report in effect.reports),
        )
        try:
            formation = await self._with_own_checkpoint(effect.in_place(formation))
        except FtrainError as error:
            obstacle = Obstacle(str(error), lasting=isinstance(error, UsageError))
            self._input(self._machine.formed, effect.epoch, obstacle)
            return
        self._announce_formation(formation, decision)
        self._input(self._machine.formed, effect.epoch, formation)

    async def _with_own_checkpoint(self, formation: Formation) -> Formation:
        launch, script = self._job.config.launch, self._machine.hard.script
        if launch.resume_from:
            now_ns = time.time_ns()
            chosen, notice = await off_loop(choose_checkpoint, launch, script, self._job.run_dir)
            formation = replace(formation, own_checkpoint=chosen, matched_ns=now_ns)
            self._notifier.announce(notice)
        steps_s = script.step * script.step_s
        return replace(formation, script_steps=script.step, script_steps_s=steps_s)

    def _announce_formation(self, formation: Formation, decision: RestoreDecision) -> None:
        restore = formation.restore
        self._log(FormationEvent(formation=formation))
        if self._machine.hard.incident is None:
            self._incidents.expect_resume(formation)
        else:  # only now: the nodes have sent their last results when they stopped
            self._incidents.flush("another failure came first")
        if formation.restarts == 0 and not self._machine.hard.new_starts:
            where, start = self._job.run_dir, begins(restore, self._recovery.state.published)
            if formation.own_checkpoint is not None and restore.version is None:
                start = "starts from the script's own checkpoint"
            self._notifier.announce(Notice("info", f"ftrain: run directory {where}; {start}", {}))
            self._advise_interval()
        if restore.version is not None and self._policy.should_report_unusable(decision):
            folder = self._checkpoint_store.directory
            self._warn(not_all_usable_text(folder, decision.unusable, restore.version.step))

    def _decide(
        self, form: Form, durable: Sequence[DurableVersion], problems: Sequence[str]
    ) -> RestoreDecision:
        incident, step_s = self._machine.hard.incident, self._account.step_s
        sizes = self._events.summary.launches[self._launch].memory.values()
        node_bytes = max((one.snapshot_bytes for one in sizes), default=0)
        rates = planner_rates(self._machine.hard.rates, node_bytes)
        if incident is None:
            return self._policy.decide(form, durable, problems, step_s, rates=rates)
        end = self._progress.total_steps or math.inf
        return self._policy.decide(form, durable, problems, step_s, incident.failures, end, rates)

    async def _plan_handover(self, effect: PlanHandover) -> None:
        machine = self._machine
        if not self._job.config.checkpoint.enabled:
            off = Obstacle("checkpoint=off saves nothing", lasting=True)
            self._input(machine.planned, effect.epoch, off)
            return
        await self._fence_recorded.wait()  # of a formation that was overtaken
        try:
            durable, _ = await self._versions()
        except FtrainError as error:
            self._input(machine.planned, effect.epoch, Obstacle(str(error)))
            return
        handover, warnings = self._policy.decide_handover(effect, durable)
        self._warn_about(effect.epoch, warnings)
        if handover.version is not None:
            self._lost_stages[effect.epoch] = handover.lost_stages
            await self._begin_fence(effect.epoch, handover.version)
            await self._as_leader(self._checkpoints.mark_expendable)
        self._input(machine.planned, effect.epoch, handover)

    async def _begin_fence(self, epoch: int, parent: VersionId | None) -> None:
        """Record generation ``epoch`` before its ranks run.  A record that can't be written now, or
        is deleted later, is retried when the generation publishes a checkpoint."""
        if not self._job.config.checkpoint.enabled:
            return
        try:
            await self._as_leader(self._checkpoints.begin, epoch, parent)
        except FtrainError as error:
            self._notifier.announce(
                Notice("warning", f"generation {epoch} can't be recorded yet: {error}", {})
            )
            return
        if self._uploads is not None and not self._checkpoint_store.rescued:
            self._spawn(self._uploads.begin_fences())

    async def _publish(self, effect: Publish) -> None:
        world_size = len(self._machine.members) * self._job.local_world
        await self._fence_recorded.wait()  # also of a formation that a stop has overtaken
        lost = self._lost_stages.get(effect.fence, ())
        publish = partial(self._checkpoints.publisher.publish, lost_stages=lost)
        try:  # the sweep ends before the machine is answered, so nothing is written meanwhile
            async with self._publishing:
                await self._as_leader(publish, effect.fence, effect.version, world_size)
        except FtrainError as error:
            self._input(
                self._machine.publish_failed, str(error), isinstance(error, IncompleteError)
            )
            return
        if self._machine.phase is Phase.RUNNING:
            self._interval.published(effect.version, self._machine.member_reports())
        self._follow_claims()  # first: it makes the machine forget the checkpoints so far
        rescued = self._checkpoint_store.rescued
        self._input(self._machine.published, effect.fence, effect.version, rescued)
        if every := self._job.config.checkpoint.durable_every_steps:
            self._input(self._machine.request_flush, every)  # at once: it may be due already

    async def _discard(self, effect: Discard) -> None:
        async with self._publishing:
            await self._as_leader(self._checkpoints.discard, (effect.fence, effect.step))

    def _on_published(self, key: VersionKey) -> None:
        """Called in the thread that published or discovered a checkpoint."""
        self._recovery.record(published=key)
        self._rewinds.pin(self._checkpoints)
        if self._uploads is not None:
            self._loop.call_soon_threadsafe(self._uploads.published, key[1])

    @property
    def _takes_snapshots(self) -> bool:
        return self._job.config.snapshot.enabled and self._machine.hard.snapshots

    @property
    def _ranks_publish(self) -> bool:
        return self._job.config.checkpoint.enabled and not self._takes_snapshots

    async def _discover_checkpoints(self) -> None:
        while True:
            await asyncio.sleep(_DISCOVER_EVERY_S)
            discover = partial(self._checkpoints.discover, self._first_fence)
            if self._ranks_publish and await self._as_leader(discover):
                self._follow_claims()
                if self._checkpoints.newest is not None:
                    self._input(self._machine.discovered, self._checkpoints.newest)
                await self._as_leader(self._checkpoints.sweep)
            if self._checkpoints.has_stale_markers:
                await self._as_leader(self._checkpoints.mark_expendable)
            if self._ranks_publish and self._machine.hard.durable is not None:
                self._interval.adopt(await off_loop(stored_interval, self._job.config))

    def _make_dispatcher(self) -> UploadDispatcher:
        return UploadDispatcher(
            self._job,
            self._guard.send,
            lambda: [report.node for report in self._machine.member_reports()],
            lambda text: self._log(WarningEvent(text=text)),
        )

    def _make_uploads(self) -> RemoteCopies:
        def failed(text: str, kind: str, again: bool) -> None:
            self._log(CopyFailedEvent(text=text, reason=kind))
            if not again:
                self._notifier.show(Notice("warning", f"{text} (training continues)", {}))

        return RemoteCopies(
            self._job.config.checkpoint,
            DurableStore(Claim(self._checkpoint_store.directory, self._launch).path),
            self._job.run_id,
            on_copied=lambda fields: self._log(msgspec.convert(fields, CopiedEvent)),
            on_failed=failed,
            on_told=lambda text: self._log(WarningEvent(text=text)),
            spread=self._dispatcher.upload,
        )

    # ------------------------------------------------------------------ connections

    async def _handle(self, channel: Channel) -> None:
        if channel.peer.role in ("agent", "front"):
            with self._connections.counted(channel):
                is_agent = channel.peer.role == "agent"
                await (self._handle_agent if is_agent else self._handle_watcher)(channel)
        elif channel.peer.role == "cli":
            await self._handle_watcher(channel)
        elif channel.peer.role == "rendezvous":
            await self._hosts.assign(channel)
        else:
            raise RemoteProtocolError(f"a {channel.peer.role} has no business with the coordinator")

    def _host_disconnected(self, node: int) -> None:
        self._inbox.append(Disconnected(node))  # behind its last reports
        self._schedule_batch()

    async def _handle_agent(self, channel: Channel) -> None:
        node = channel.peer.node
        with self._agents.connected(channel):
            if self._failure_rate.assumed.any_s:
                self._agents.send(node, self._failure_rate.assumed)
            while True:
                message = await channel.receive()
                if isinstance(message, NodeReport) and message.node == node:
                    self._on_report(message)
                elif isinstance(message, Notice):
                    self._on_notice(message, node)
                elif isinstance(message, LastStepAge):
                    is_new = not self._machine.hard.formations  # the launch, but not the agent
                    if is_new or self._machine.phase is Phase.RECOVERING:
                        self._last_step.recall(message, time.monotonic_ns())
                elif isinstance(message, StoreOpened):
                    self._store_requests.hear(message)
                elif isinstance(message, UploadHeartbeat | UploadResult):
                    self._dispatcher.hear(node, message)
                elif isinstance(message, AgentMessage):
                    self._diagnosis.receive(message)
                else:
                    raise RemoteProtocolError(f"node {node} sent a {type(message).__name__}")

    async def _handle_watcher(self, channel: Channel) -> None:
        self._notifier.watch(channel)
        try:
            for notice in self._waits.notices() if channel.peer.role == "front" else ():
                channel.post(self._names.name_notice(notice))
            while True:
                message = await channel.receive()
                if isinstance(message, StopRequest):
                    self._waits.stop_requested()
                if isinstance(message, NodeGone | StopRequest):
                    self._inbox.append(message)
                    self._schedule_batch()
                elif isinstance(message, JoinRequest):
                    channel.post(await self._admit(message, channel))
                else:
                    raise RemoteProtocolError(f"{channel.peer} sent a {type(message).__name__}")
        finally:
            self._notifier.unwatch(channel)

    async def _admit(self, request: JoinRequest, channel: Channel) -> JoinAnswer:
        if refused := await self._hosts.admit(request, channel):
            return JoinAnswer(refused)
        node, details = request.node, HostDetails.of(request)
        if self._term is not None:
            self._term.joined(node, details.supervisor)
        if text := self._names.joined(node, details.names, member=node in self._machine.members):
            self._notifier.announce(Notice("info", text, {}), node)
        if text := arguments_warning(request, join_request(self._job)):
            self._notifier.announce(Notice("warning", text, {}), node)
        for own, name in own_name(self._job).items():
            channel.post(Notice(COORDINATOR_HOST, name, {"node": own}))
        known = [r.incarnation for r in self._machine.reports if r.node == node]
        return JoinAnswer("", self._mark, max(known, default=0))

    def _on_report(self, report: NodeReport) -> None:
        self._names.hear(report)
        self._progress.hear(report)  # first: the line of a resume needs it
        self._incidents.hear(report)
        self._hardware.hear(report, in_incident=self._machine.hard.incident is not None)
        self._costs.hear(report)
        self._lapses.hear(report)
        self._first_cause.hear(report)
        if report.step_max or report.counted_step >= 0:
            self._account.counted_step = report.counted_step
        if step_s := report.step_s or report.counted_step_s:
            self._account.step_s = step_s
        # Reading a hung rank's stack may let it take another step, which does not end the hang.
        stepping = self._machine.phase in (Phase.RUNNING, Phase.PAUSING)
        training = stepping and report.epoch > self._diagnosis.hung_epoch
        if training and report.epoch == self._machine.hard.epoch:
            self._last_step.update(report, time.monotonic_ns())
        if any(report.fleet_bytes):
            self._account.fleet_bytes[report.node, report.epoch] = report.fleet_bytes
        if report.failures:
            warnings = self._policy.on_failures(self._machine.hard.formation, report)
            self._warn_about(report.epoch, warnings)
        if report.withdrawn:
            self._withdraw(report.withdrawn)
        self._inbox.append(self._repair.amend(report))
        self._schedule_batch()

    def _request_swap(self, node: int, epoch: int, cause: str) -> str:
        why_not: list[str] = []
        swap = partial(self._machine.request_swap, hung=epoch <= self._diagnosis.hung_epoch)
        self._input(lambda: why_not.append(swap(node, epoch, cause)))
        return "".join(why_not)

    def _withdraw(self, versions: Collection[VersionId]) -> None:
        if self._policy.bad_versions.withdraw(versions):
            self._driver.queue.call(  # so it is stored before the next generation begins
                partial(self._recovery.record, withdrawn=versions),
                lambda _: self._spawn(asyncio.to_thread(self._checkpoints.remove_withdrawn)),
            )

    def _on_notice(self, notice: Notice, node: int) -> None:
        written_before = self._events.summary.written
        event = parse_event({"kind": notice.kind, "data": notice.data})
        if isinstance(event, SpikeEvent):
            self._rewinds.update_steps = event.data.update_steps
            if is_known(event.data, self._account.diagnosis.spikes):
                return
        summary = self._events.summary.launches[self._launch]
        if isinstance(event, CannotRestartEvent) and notice.text in summary.restart_obstacles:
            return  # every rank reports it
        if isinstance(event, SaveEvent) and notice.data.get("repeated"):
            durable = self._machine.hard.durable
            if durable is not None and durable.step >= event.data.step - 1:  # counted from 1
                return
        self._notifier.announce(notice, node)
        rates = self._rates.hear(event, self._machine.hard.formation)
        if rates != self._machine.hard.rates:
            self._input(self._machine.measured, rates)
        match event:
            case TotalStepsEvent(data=data):
                self._progress.total_steps = data.total_steps
            case AuditEvent(data=verdict) if verdict.outcome is not Outcome.EQUAL:
                self._notifier.show(Notice("warning", notice.text, {}), node)
                if verdict.node >= 0:
                    cause = f"an audit found silent corruption in step {verdict.step}"
                    self._input(self._machine.strike, verdict.node, verdict.epoch, cause)
            case WithdrawnEvent(data=version):
                self._withdraw([version])
            case MemoryEvent() if written_before is not None:
                self._grace.measured(written_before.data.seconds)
            case MemoryEvent(data=memory):
                self._spawn(self._grace.estimate(memory.snapshot_bytes))
            case WrittenEvent(data=written):
                self._grace.measured(written.seconds)
                self._interval.hear(written)
                self._time_limit.hear(written)
                if written_before is None or not written_before.data.cost_s:
                    self._advise_interval()  # the cost was unknown when the launch began
            case SaveEvent(data=save) if save.epoch:
                self._input(self._machine.keep_snapshot, VersionId(save.epoch, save.step - 1))
            case SaveEvent(data=save) if self._takes_snapshots:  # else the ranks write it
                self._queue_save(save.step - 1)  # the event counts steps from 1

    # ------------------------------------------------------------------ events

    def _log(self, event: Event) -> None:
        if isinstance(event, TextEvent):
            event = msgspec.structs.replace(event, text=self._names.name(event.text))
        write_event(self._events, event)

    def _advise_interval(self) -> None:
        history, every_s = History.of(self._events.summary), self._interval.current.every_s
        if advice := advise(self._job.config.checkpoint, history, every_s):
            self._notifier.announce(Notice("info", advice, {}))

    def _warn(self, text: str) -> None:
        self._notifier.announce(Notice("warning", text, {}))

    def _warn_about(self, epoch: int, warnings: Iterable[str]) -> None:
        for text in warnings:
            self._notifier.announce(Notice("warning", text, {"epoch": epoch}))

    def _close_incident(self, incident: Incident) -> None:
        self._first_cause.show()
        self._costs.flush()
        now_ns = time.monotonic_ns()
        launch = self._job.config.launch
        record = make_record(
            incident,
            heard_ns=self._incident_reported_ns or now_ns,
            closed_ns=now_ns,
            one_host=bool(launch.local_nodes) or launch.nnodes == 1,
            rebuilt=self._policy.rebuilds.take(incident.restore),
            rebuild=self._job.config.recovery.rebuild,
        )
        if record.healed_step and not self._job.config.fleet.coordinator:
            own_step = record.healed_step if record.restore.version is None else 0
            record = replace(record, healed_step=0, own_checkpoint_step=own_step)
        cause = self._names.close_incident(record.cause)
        record = replace(record, cause=cause, hardware=self._hardware.close_incident())
        record = replace(record, step_offset=self._account.step_offset or 0)
        self._incident_reported_ns = 0
        nodes = [place.node for place in incident.formation.places]
        self._incidents.add(self._last_step.annotate(record), nodes)

    def _report_incident(self, record: IncidentRecord | ResumeRecord) -> None:
        if isinstance(record, ResumeRecord):
            record = replace(record, complete=self._account.complete)
        self._log(record.event(self._launch))
        kind = "incident" if isinstance(record, IncidentRecord) else "info"
        self._notifier.show(Notice(kind, record.line, {"step": record.step}))
        if record.warning and self._job.config.recovery.check != "stop":  # else the error says it
            self._warn(record.warning)

    async def _show_progress(self) -> None:
        while True:
            await asyncio.sleep(self._job.config.events.progress_every_s)
            reports = self._machine.member_reports()
            if self._machine.phase is not Phase.RUNNING or not reports:
                continue
            notice = self._progress.notice(reports, time.monotonic())
            notice.data["lapsed"] = ", ".join(self._lapses.tiers)
            self._notifier.show(notice)
            folder, bytes_max = str(self._owner.run_dir), self._job.config.events.bytes_max
            if not self._files.delay_s:
                self._files.submit(partial(write_sample, folder, notice.data, bytes_max))

    async def _request_checkpoints(self) -> None:
        config, every = self._job.config, self._job.config.checkpoint.every_steps
        if not (config.checkpoint.enabled and config.snapshot.enabled):
            return
        while every:
            await asyncio.sleep(TICK_S)
            self._input(self._machine.request_flush, every)
        elapsed_s = self._elapsed_s(await off_loop(self._checkpoints.written_s))
        began_s = time.monotonic() - elapsed_s
        while True:
            while (left_s := began_s + self._interval.current.every_s - time.monotonic()) > 0:
                await asyncio.sleep(min(left_s, _INTERVAL_POLL_S))
            self._input(self._machine.checkpoint_due)
            began_s = time.monotonic()
            await asyncio.sleep(0)  # also with an interval that is shorter than this loop

    def _elapsed_s(self, last_s: float) -> float:
        """What earlier coordinators have used of an interval that began at Unix time ``last_s``,
        or with the launch, whose identifier is its time."""
        return max(0.0, time.time() - max(last_s, int(self._launch) / 1e9))

    async def _last_sweep(self) -> None:
        """Delete what earlier sweeps have kept for an upload or for a comparison of replicas."""
        if self._uploads is not None:
            self._uploads.stop()  # the supervisor uploads the last checkpoint
        if self._uploads is not None or self._ranks_publish or self._checkpoints.pins:
            await self._as_leader(self._checkpoints.sweep)

    async def _end(self, effect: EndJob) -> None:
        self._diagnosis.close()
        self._incidents.flush("the job ended first")
        if self._ranks_publish and effect.exit_code != EXIT_FORCED:
            await off_loop(self._checkpoints.discover, self._first_fence)  # before the end event
            if self._checkpoints.newest is not None:
                self._input(self._machine.discovered, self._checkpoints.newest)
        if effect.exit_code != EXIT_FORCED:
            await self._repair.stored()
        if effect.exit_code in (0, 75):
            await self._last_sweep()
            await self._as_leader(self._checkpoints.unmark_expendable)
        self._first_cause.show(settled=True)
        for report in self._machine.reports:
            self._account.step = max(self._account.step, report.step_max)
        self._follow_failures()
        hard = self._machine.hard
        if hard.incident is not None:  # it ended with the job
            lost_s = (time.monotonic_ns() - self._incident_reported_ns) / 1e9
            text = f"step {hard.incident.step}: {hard.incident.cause}. No step completed since."
            text += hardware_text(self._hardware.close_incident())
            self._log(UnrecoveredEvent(launch=self._launch, text=text, restart_s=lost_s))
        self._costs.flush()
        if effect.exit_code in (0, 75):
            self._costs.finish(self._machine.member_reports())
        self._lapses.finish()
        self._failure_rate.look(time.monotonic())  # an end that loses updates is a sign of trouble
        code = effect.exit_code
        text = last_line(
            self._job,
            effect,
            self._events.summary.launches[self._launch],
            saved=hard.durable is not None,
            paused=any(report.updates.paused for report in self._machine.member_reports()),
            unsound=self._repair.note_on(hard.durable),
        )
        rows = self._summary_rows()
        if code != EXIT_FORCED and (lost := await self._owner.end_text(hard.durable)):
            code, text = EXIT_FAILED, f"ftrain: {lost}"  # after 75, a scheduler would run it again
        self._notifier.announce(Notice("info" if code in (0, 75) else "error", text, {}))
        helped = self._job.asks_for_help and not (effect.exit_code or self._account.step)
        complete = not (effect.exit_code or self._account.incidents) and complete_at(self._account)
        if not (complete or helped):
            counted = self._account.counted_step
            self._notifier.announce(
                Notice("summary", "summary", {"rows": rows, "counted_step": counted})
            )
        end = Notice("end", text.removeprefix("ftrain: "), {"exit_code": code})
        if failure_repeats(hard, self._job.config.launch.max_restarts):
            end.data["repeats"] = True
        await self._notifier.announce_last(end, self._files)

    def _summary_rows(self) -> dict[str, Any]:
        account = self._account
        if account.step_offset is None:  # the ranks were refused or stopped before their restore
            run_dir = Path(self._job.run_dir)
            if trainer := briefly(lambda: trainer_at(trainers_of(run_dir), account.step), None):
                account = replace(account, step_offset=trainer.step_offset)
        return account.rows(time.time(), max(0, self._machine.hard.restarts - 1))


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
