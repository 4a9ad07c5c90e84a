"""Runs a node's ranks, one generation at a time: forks, monitors, parks and kills them."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from functools import partial

from ftrain.comms.driver import Driver
from ftrain.comms.environment import CONTEXT_VARIABLE, inherited_environment
from ftrain.comms.files.background import FileQueue
from ftrain.comms.host.process import has_handler
from ftrain.comms.job import JobSpec
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.messages import (
    FailureKind,
    Formation,
    MemoryLevel,
    NodeState,
    RankFailure,
    StandbyState,
    WarmState,
)
from ftrain.comms.timers import sleep_aligned
from ftrain.comms.transport.local import close_all
from ftrain.launch.agent.coordinator_client import CoordinatorClient
from ftrain.launch.agent.error_secrets import ErrorSecrets
from ftrain.launch.agent.finalizers import Finalizers
from ftrain.launch.agent.fork_server_client import ForkServerClient
from ftrain.launch.agent.gpu_memory import GpuMemory, open_gpu_memory
from ftrain.launch.agent.group_stores import GroupStores
from ftrain.launch.agent.output import OutputPump, parse_std, prune_attempts
from ftrain.launch.agent.rank_environment import (
    own_environment,
    place_of,
    rank_placements,
    shared_environment,
    threads_per_rank,
)
from ftrain.launch.agent.rank_links import RankLinks
from ftrain.launch.agent.rank_monitor import RankMonitor
from ftrain.launch.agent.rank_spawner import NO_PYTHON, RankSpawner
from ftrain.launch.agent.ranks import (
    LocalRank,
    PageStore,
    Progress,
    RankGroup,
    late_failures,
    log_failure,
)
from ftrain.launch.agent.reaper import Reaper, pending_status
from ftrain.launch.agent.repeated_errors import terminal_name
from ftrain.launch.agent.slow_exits import SlowExits
from ftrain.launch.agent.snapshot_manager_client import SnapshotManagerClient
from ftrain.launch.agent.snapshots import NodeSnapshots
from ftrain.launch.agent.standby import StandbyRanks
from ftrain.launch.common.checkpoints.save_messages import AwaitedAnswer
from ftrain.launch.common.processes.exits import exits_by_itself
from ftrain.launch.common.processes.shared_segments import remove_segments
from ftrain.launch.worker.agent_link import (
    NextGeneration,
    RankAdopted,
    RankAudit,
    RankCannotPark,
    RankCannotRestart,
    RankChoice,
    RankDataset,
    RankLearning,
    RankParked,
    RankResized,
    RankSpike,
    RankWaits,
    WarmRankFailed,
)
from ftrain.launch.worker.messages import FDS_PER_RANK, Forked, ForkRequest, RankSpec
from ftrain.launch.worker.rank_main import RankError
from ftrain.recovery.protocol.membership.effects import (
    AbortRanks,
    ForkRanks,
    HoldRanks,
    KeepStandby,
    KillRanks,
    ReleaseRanks,
    UpdatePeers,
)
from ftrain.recovery.protocol.membership.node import NodeMember, Phase
from ftrain.recovery.protocol.membership.replay import Action, Decision
from ftrain.recovery.protocol.membership.roster import is_consequence

_FIRST_STEP_POLL_S = 0.005
_HOLD_SETTLES_S = 0.005  # a rank that has not seen PAUSE by then has not reached a boundary
_DRAIN_S = 2.0
_OF_A_GENERATION = (CONTEXT_VARIABLE, "MASTER_ADDR", "MASTER_PORT")
# Optimizer steps that take longer than this in all are taken for training, and not for a warm-up.
_NO_SESSION_S = 30.0
_NO_SESSION = (
    "ftrain: the script made no ftrain.Session, so it has no snapshots and resumes only from "
    "checkpoints that it saves and loads itself"
)
_NO_SESSION_ADVICE = (
    ": add a Session, or launch with --attach (for a trainer) or --resume-from (for its own "
    "checkpoints)"
)


class RankRunner:
    """Performs the state machine's effects on ranks, and reports their progress and exits to it.

    ``on_change`` is called when the ranks or the fork server have new process ids, and
    ``on_no_server`` with an error message if the fork server can't start.
    """

    def __init__(
        self,
        job: JobSpec,
        machine: NodeMember,
        driver: Driver[None],
        coordinator: CoordinatorClient,
        reaper: Reaper,
        snapshots: NodeSnapshots,
        *,
        on_change: Callable[[], None],
        on_no_server: Callable[[str], None] = lambda why: None,
    ) -> None:
        self._job = job
        self._node = machine.report.node
        self._machine = machine
        self._driver = driver
        self._coordinator = coordinator
        self._reaper = reaper
        self._on_change = on_change
        self._loop = asyncio.get_running_loop()
        self._snapshots = snapshots
        self._warned_unprotected = False
        self._pump = OutputPump(self._output_trouble, job.config.launch, terminal_name(job))
        self._error_files = FileQueue("ftrain-error-files")
        self._secrets = ErrorSecrets(job.run_dir, job.argv[1:], inherited_environment())
        self._pages = PageStore()
        self._threads = threads_per_rank(job)
        self.fork_server = self._make_fork_server(on_no_server)
        self.stores = GroupStores(
            self.fork_server,
            self._reaper,
            job.config.launch.bind,
            opened=self._coordinator.send,
            lost=self._store_lost,
            notify=self._notify,
            opens_ahead=not job.config.launch.watch,
        )
        self._gpu_memory = open_gpu_memory(job.config.detection.stop_timeout_s, self._notify)
        self._freeing: asyncio.Task[None] | None = None  # waits for the dead ranks' GPU memory
        self._freeing_lost: asyncio.Task[None] | None = None  # likewise, beside parked ranks
        self._standby = StandbyRanks(
            self.fork_server, reaper, self._error_files, self._standby_is, self._notify
        )
        self.group: RankGroup | None = None
        self._has_group = asyncio.Event()
        self._killing = False
        self._exits = SlowExits(
            machine,
            driver,
            snapshots,
            job.config.detection.stop_timeout_s,
            forking=lambda: self.fork_server.forking,
            notify=self._notify,
        )
        self._finalizers = Finalizers(
            job.config.detection.stop_timeout_s, reaper.kill, partial(self._notify, "warning")
        )
        self._failed_ns = 0  # when the first failure of the epoch was noticed
        self._stopped_ns = 0
        self._total_steps = self._save_step = 0
        self.monitor = RankMonitor(job, self._node, coordinator, self._report_hang, self._cut_off)
        self._links = RankLinks(self._from_rank)
        machine.warming(True)

    def _make_fork_server(
        self, on_no_server: Callable[[str], None]
    ) -> ForkServerClient | RankSpawner:
        return ForkServerClient(
            self._job,
            self._threads,
            self._reaper,
            on_forked=self._forked,
            on_failed=self._forks_failed,
            on_change=self._on_change,
            on_down=lambda how: self.stores.server_down(how),
            on_ready=lambda: self.stores.server_ready(),
            on_store=lambda served: self.stores.served(served),
            notify=self._notify,
            on_hopeless=on_no_server,
        )

    @property
    def _manager(self) -> SnapshotManagerClient | None:
        return self._snapshots.manager

    @property
    def running(self) -> bool:
        """Whether there are ranks that are neither parked nor ordered killed."""
        return self.group is not None and not (self._killing or self.group.parked)

    @property
    def gpus_used(self) -> Mapping[int, bool]:
        """A live view: for each GPU that was sampled during training, whether ranks used it."""
        return self._gpu_memory.used if self._gpu_memory is not None else {}

    def close(self) -> None:
        """Drain the output and free the telemetry pages, once the ranks are dead."""
        self._killing = True  # pending timers must not read the pages any more
        self.monitor.close()
        for task in (self._freeing, self._freeing_lost):
            if task is not None:
                task.cancel()
        self._exits.close()
        self._pump.close(_DRAIN_S)
        self._pages.close()
        self._links.close()

    def _report_resize(self, message: RankResized) -> None:
        if (effect := message.effect) is None:
            self._coordinator.notify("unequal_draws", message.text)
        else:
            kind = "rate_jump" if effect.jumps else "resize_effect"
            self._coordinator.notify(kind, message.text, **asdict(effect))

    def _notify(self, kind: str, text: str, **data: object) -> None:
        self._coordinator.notify(kind, f"node {self._node}: {text}", **data)

    # ------------------------------------------------------------------ forking

    def fork(self, effect: ForkRanks) -> None:
        """Start this node's ranks of a new generation: parked ones, standby ones, or new ones."""
        formation = effect.formation
        standby = self._standby.take(formation, place_of(formation, self._node).first_rank)
        self._standby.end(partial(self._begin, formation, standby or self.group))

    def _begin(self, formation: Formation, before: RankGroup | None) -> None:
        if self._manager is not None:
            self._manager.set_group(formation)
        self._snapshots.transfers.rebuild = None
        if not formation.snapshots:  # an earlier generation's are about to be freed
            self._snapshots.committed, self._snapshots.replicated = None, False
        place = place_of(formation, self._node)
        placements = rank_placements(self._job, formation, place)
        group = RankGroup.plan(formation, placements, self._pages, self._secrets)
        group.stopped_ns = self._stopped_ns
        # If the node has been idle since, its failure belongs to an earlier incident.
        if self.group is not None and self.group.epoch == formation.epoch - 1:
            group.noticed_ns = self._failed_ns
        self.group, self._killing, self._failed_ns = group, False, 0
        self._has_group.set()
        self._reaper.forget_strays()
        if formation.in_place and before is not None:
            self._adopt(group, before)
        attempts = group.ranks[0].placement.directory.parent.parent
        self._start_processes(group)
        self._pump.files.submit(
            partial(prune_attempts, attempts, self._job.config.launch.log_attempts)
        )

    def _start_processes(self, group: RankGroup) -> None:
        formation, fds = group.formation, list[int]()
        if formation.snapshots and self._snapshots.no_manager:
            self._forks_failed(self._snapshots.no_manager, FailureKind.NO_MANAGER)
            return
        new = [r for r in group.ranks if r.rank in formation.new_ranks and not r.pid]
        new = new if formation.in_place else list(group.ranks)
        parked = [rank for rank in group.ranks if not any(rank is one for one in new)]
        try:
            for rank in (*parked, *new):
                self._open_outputs(rank, fds, shown=not formation.standby)
        except OSError as error:  # no descriptors: another start may find some
            close_all(fds)
            self._forks_failed(error.strerror or str(error))
            return
        self._pump.files.wait_briefly()  # the ranks may write error files beside their logs
        environment = shared_environment(
            self._job,
            formation,
            place_of(formation, self._node),
            smp_socket=self._manager.socket_path if self._manager is not None else "",
            threads=self._threads,
            agent_socket=self._links.address,
        )
        of_parked, fds = fds[: FDS_PER_RANK * len(parked)], fds[FDS_PER_RANK * len(parked) :]
        if not self._resume(parked, environment, of_parked):
            close_all(fds)
            self._forks_failed("a parked rank has ended")
        elif new:
            specs = tuple(
                RankSpec(rank.rank, own_environment(rank.placement), rank.placement.error_file)
                for rank in new
            )
            request = ForkRequest(formation.epoch, specs, environment, self._job.secret)
            self.fork_server.fork(request, fds)
        elif not formation.standby:
            self._started(group, time.monotonic_ns())

    def _open_outputs(self, rank: LocalRank, fds: list[int], *, shown: bool) -> None:
        """Add a rank's stdout, stderr and telemetry page."""
        launch, placement = self._job.config.launch, rank.placement
        prefix = self._prefix(rank)
        redirects = parse_std(launch.redirects if shown else "3", placement.local_rank)
        tee = parse_std(launch.tee if shown else "0", placement.local_rank)
        self._pump.make_directory(placement.directory)
        for kind in ("stdout", "stderr"):
            tail = rank.stderr if kind == "stderr" else None
            out = self._pump.open(
                kind,
                placement.directory,
                prefix,
                redirects=redirects,
                tee=tee,
                tail=tail,
                succeeded=lambda: rank.succeeded,
            )
            fds.append(out)
        fds.append(os.dup(rank.page_fd))

    def _prefix(self, rank: LocalRank) -> str:
        return f"[node{self._node} rank{rank.rank}] "

    def _output_trouble(self, text: str) -> None:
        self._loop.call_soon_threadsafe(self._notify, "warning", text)

    def _forked(self, message: Forked) -> None:
        if self._standby.group is not None:
            self._standby.forked(message)
            return
        group = self.group
        if group is None or group.epoch != message.epoch:
            return
        rank = group.of(message.rank)
        rank.pid = message.pid
        self._reaper.watch(message.pid, partial(self._rank_ended, group, rank))
        if self._killing:
            self._reaper.kill(rank.pid)
        if group.all_forked:
            self._started(group, message.forked_ns)
        self._settle(group)

    def _started(self, group: RankGroup, forked_ns: int) -> None:
        group.forked_ns = forked_ns
        self._machine.ranks_forked(group.epoch)
        self._driver.pump()
        self._on_change()
        self._watch_first_step(group)
        self.monitor.begin(group)

    def _forks_failed(self, cause: str, kind: FailureKind = FailureKind.FORK) -> None:
        if self._standby.group is not None:
            self._standby.forks_failed(cause)
            return
        group = self.group
        if group is None:
            return
        rank = next((r for r in group.ranks if not r.pid), group.ranks[0])
        failure = RankFailure(rank.rank, kind, f"not started: {cause}", time.monotonic_ns())
        self._report_failure(group, failure)
        self._settle(group)

    def check_manager(self) -> None:
        """Fail ranks whose Session waits for a manager that was given up since their fork."""
        group = self.group
        if not self._snapshots.no_manager or group is None or not self.running:
            return
        if group.formation.snapshots and not group.unprotected:
            self._forks_failed(self._snapshots.no_manager, FailureKind.NO_MANAGER)

    def _store_lost(self, how: str) -> None:
        """Fail a start in progress, whose ranks would wait long; running ranks need no store."""
        if self.group is not None and self._machine.report.state is NodeState.STARTING:
            self._forks_failed(f"the process with the group's store ended: {how}")

    # ------------------------------------------------------------------ recovering in place

    def _from_rank(self, pid: int, message: object) -> None:
        group = self.group
        if group is None or (rank := group.by_pid(pid)) is None:
            self._standby.receive(pid, message)
            return
        if isinstance(message, RankWaits):
            waits = partial(self._rank_waits, group, rank, time.monotonic_ns())
            self._error_files.call(rank.read_error, waits)
        elif isinstance(message, RankParked):  # behind the errors that are being read
            parked = partial(self._rank_parked, group, rank)
            self._error_files.call(lambda: message.earliest_step, parked)
        elif isinstance(message, RankSpike):
            spike = message.spike
            text = f"spike at step {spike.step} on rank {rank.rank}: {spike}"
            more = {"rank": rank.rank, "update_steps": message.update_steps}
            self._coordinator.notify("spike", text, **asdict(spike), **more)
        elif isinstance(message, RankLearning):
            finding = Decision(
                action=message.action,
                failure=FailureKind.OVERFLOW,
                step=message.step,
                epoch=group.epoch,
                rank=rank.rank,
            )
            self._coordinator.notify("numerics", message.text, **asdict(finding))
            self._machine.learning(group.epoch, stopped=message.action == Action.LEARNING_STOPPED)
        elif isinstance(message, RankAudit):
            self._coordinator.notify("audit", str(message.verdict), **asdict(message.verdict))
        elif isinstance(message, RankCannotRestart):
            self._coordinator.notify("cannot_restart", message.text)
        elif isinstance(message, RankDataset):
            self._coordinator.notify("dataset", message.text)
        elif isinstance(message, RankChoice):
            self._coordinator.notify("choice", message.text, **asdict(message.choice))
        elif isinstance(message, RankAdopted):
            self._coordinator.notify("adoption", message.text, **asdict(message.adoption))
        elif isinstance(message, RankResized):
            self._report_resize(message)
        elif isinstance(message, WarmRankFailed):
            self._machine.warm_failed(group.epoch, message.why)
            self._driver.pump()
        elif isinstance(message, RankCannotPark):
            swapped = rank.moves and not self._job.config.recovery.in_place
            if self._machine.report.can_park and not swapped:
                self._notify("info", f"rank {rank.rank} can't roll back in place: {message.why}")
            self._machine.cannot_park(group.epoch, rank.refusal(message.why))
            self._driver.pump()

    def _rank_waits(self, group: RankGroup, rank: LocalRank, now_ns: int, error: RankError) -> None:
        if group is not self.group:
            return
        failure = group.failure(replace(rank, status=None, pending_status=0), now_ns, error)
        self._pump.files.submit(partial(log_failure, rank.placement, failure))
        self._failed_ns = self._failed_ns or now_ns
        self.report_progress()
        self._machine.rank_waits(group.epoch, failure)
        self._driver.pump()

    def abort(self, effect: AbortRanks) -> None:
        """Kill the failed ranks, and have the others park."""
        if (group := self.group) is None:
            return
        self.monitor.end()
        group.abort(effect.failed)
        self._exits.killed(group, [rank for rank in group.ranks if rank.lost])
        for rank in group.ranks:
            if rank.lost and rank.alive:
                self._reaper.kill(rank.pid)

    def _rank_parked(self, group: RankGroup, rank: LocalRank, earliest_step: int) -> None:
        rank.earliest_step = earliest_step
        self._check_parked(group)

    def _check_parked(self, group: RankGroup) -> None:
        if group is not self.group or not group.parked or self._killing:
            return
        if self._gpu_memory is None or not any(rank.lost for rank in group.ranks):
            self._report_parked(group)
        elif self._freeing_lost is None or self._freeing_lost.done():
            self._freeing_lost = self._loop.create_task(self._await_lost(group, self._gpu_memory))

    async def _await_lost(self, group: RankGroup, memory: GpuMemory) -> None:
        await self._reaper.kill_strays()
        lost = [rank.pid for rank in group.ranks if rank.lost]
        await self._exits.wait_for_gpus(memory, lost, lambda: True, others_stay=True)
        self._report_parked(group)

    def _report_parked(self, group: RankGroup) -> None:
        self.report_progress()
        self.monitor.end()
        self._stopped_ns = time.monotonic_ns()
        if group.recorded_update >= 0:
            self._machine.recorded(group.recorded_update)
        self._machine.ranks_parked(group.epoch, max(r.earliest_step for r in group.ranks))
        self._driver.pump()

    def keep_standby(self, effect: KeepStandby) -> None:
        """Replace the standby ranks; a planned move uses the processes of a warm-up."""
        formation, warm = effect.formation, None
        if formation is not None and not formation.warm_up:
            warm = self._standby.take(formation, place_of(formation, self._node).first_rank)
        self._standby.end(partial(self._start_standby, formation, warm))

    def _start_standby(self, formation: Formation | None, warm: RankGroup | None) -> None:
        if formation is None:
            return
        placements = rank_placements(self._job, formation, place_of(formation, self._node))
        name = f"warm-up-{self._node}" if formation.warm_up else "standby"
        apart = [replace(one, directory=one.directory / name) for one in placements]
        group = RankGroup.plan(formation, apart, self._pages, self._secrets)
        for rank, before in zip(group.ranks, warm.ranks if warm else (), strict=False):
            rank.pid, rank.was_warm = before.pid, True
        self._standby.follow(group)
        self._reaper.forget_strays()
        if not formation.warm_up:
            self._notify("info", "its ranks run the script's set-up while the others train")
        self._start_processes(group)

    def _standby_is(self, state: StandbyState | WarmState | None) -> None:
        if isinstance(state, StandbyState):
            self._machine.standby_changed(state)
        else:
            self._machine.warm_changed(state)
        self._driver.pump()

    def _adopt(self, group: RankGroup, parked: RankGroup) -> None:
        for rank, before in zip(group.ranks, parked.ranks, strict=True):
            if before.alive:
                rank.pid, rank.was_warm = before.pid, parked.formation.warm_up
                self._reaper.watch(rank.pid, partial(self._rank_ended, group, rank))

    def _resume(self, ranks: list[LocalRank], environment: dict[str, str], fds: list[int]) -> bool:
        """Give parked ranks their new generation.  They keep their telemetry descriptors."""
        changed = {name: environment[name] for name in _OF_A_GENERATION}
        sent = True
        for rank, first in zip(ranks, range(0, len(fds), FDS_PER_RANK), strict=True):
            error_file = rank.placement.error_file
            variables = changed | {"TORCHELASTIC_ERROR_FILE": error_file}
            if rank.was_warm:  # it becomes another rank
                variables = environment | own_environment(rank.placement)
            message = NextGeneration(variables, error_file)
            sent = sent and self._links.send(rank.pid, message, fds[first : first + 2])
        close_all(fds)
        return sent

    # ------------------------------------------------------------------ running

    def _watch_first_step(self, group: RankGroup) -> None:
        """Poll quickly until every rank completed a step, then be quiet."""
        if group is not self.group or group.stepped or self._killing:
            return
        if group.has_stepped():
            self._stepped(group)
        else:
            waited_s = (time.monotonic_ns() - group.forked_ns) / 1e9  # a script may never step
            self._loop.call_later(
                min(max(_FIRST_STEP_POLL_S, waited_s / 1000), 1.0), self._watch_first_step, group
            )

    def _stepped(self, group: RankGroup) -> None:
        group.mark_stepped()
        if self._gpu_memory is not None:
            self._gpu_memory.follow(
                group.pids, lambda: group is self.group and self.running and group.intact
            )
        self.report_progress()
        self._machine.ranks_stepped(group.epoch, group.phases())
        self._driver.pump()

    def _rank_ended(self, group: RankGroup, rank: LocalRank, status: int) -> None:
        status = self._finalizers.ended(rank, status)
        if status and group.terminated:
            self._error_files.call(rank.read_error, partial(self._failed_in_stop, rank))
        rank.status = status = 0 if group.terminated else status  # any exit is the requested one
        if self._manager is not None:
            self._manager.rank_died(group.epoch, rank.rank)
        if status != 0 and not (self._killing or rank.diagnosed):
            self._diagnose(group, rank)
        elif status != 0 and not rank.diagnosed:
            self._error_files.call(rank.read_error, partial(self._killed_with, group, rank))
        self._settle(group)

    def _failed_in_stop(self, rank: LocalRank, error: RankError) -> None:
        """Show the exception of a script that has got a stop signal: it may be its own save's."""
        failure = rank.late_failure(error, time.monotonic_ns())
        if error.kind != FailureKind.EXCEPTION or not error.traceback:
            return
        self._pump.files.submit(partial(log_failure, rank.placement, failure))
        if not (is_consequence(failure) or error.line.startswith("KeyboardInterrupt")):
            self._notify(
                "warning",
                f"rank {rank.rank} raised {error.line} while it stopped, so its own save may be "
                f"missing. The traceback is in {rank.placement.directory / 'stderr.log'}",
            )

    def _killed_with(self, group: RankGroup, rank: LocalRank, error: RankError) -> None:
        """A peer's failure came first, but this rank may have an error of its own."""
        reported = any(one.rank == rank.rank for one in self._machine.report.failures)
        if error.kind == FailureKind.NON_FINITE and rank.left_loop and not reported:
            # It is about the same bad update, and may name its origin.
            self._rank_waits(group, rank, time.monotonic_ns(), error)
        elif error.traceback and not rank.blamed:
            failure = rank.late_failure(error, time.monotonic_ns())
            self._pump.files.submit(partial(log_failure, rank.placement, failure))
            is_scripts = error.kind in (FailureKind.EXCEPTION, FailureKind.EXIT)
            if is_scripts and not is_consequence(failure):
                where = {"epoch": group.epoch, "node": self._node, "rank": rank.rank}
                self._coordinator.notify("traceback", failure.traceback, **where)

    def _notice_slow_exits(self, group: RankGroup) -> None:
        """Count a rank as ended once it has begun to exit, since the rest may take minutes.

        Otherwise its peers' hang would be taken as the cause, or the end of the job would wait.
        """
        for rank in group.ranks:
            if rank.alive and rank.finalizing:
                self._finalizers.poll(rank)
            if not rank.alive or rank.diagnosed or rank.done or group.terminated or self._killing:
                continue
            # In this order.  /proc also shows a status of 0 if it hides the real one.
            succeeds = rank.succeeded and exits_by_itself(rank.pid)
            if self._finalizers.forgives(rank, status := pending_status(rank.pid)):
                continue
            before, rank.pending_status = rank.pending_status, status
            fails = bool(before and rank.pending_status)
            rank.exits_well = succeeds and not rank.pending_status
            if self._manager is not None and (fails or rank.exits_well):
                self._manager.rank_died(group.epoch, rank.rank)
            if fails:
                self._diagnose(group, rank)
            elif rank.exits_well:
                self._settle(group)

    def _diagnose(self, group: RankGroup, rank: LocalRank) -> None:
        rank.diagnosed = True
        failed = partial(self._rank_failed, group, rank, time.monotonic_ns())
        self._error_files.call(rank.read_error, failed)

    def _rank_failed(
        self, group: RankGroup, rank: LocalRank, now_ns: int, error: RankError
    ) -> None:
        failure = group.failure(rank, now_ns, error)
        self._pump.files.submit(partial(log_failure, rank.placement, failure))
        deserter = group.deserter(failure) if self._failed_ns == 0 else None
        if deserter is not None:
            self._report_failure(group, group.desertion(deserter, now_ns))
        elif self.running and (wait_s := self.monitor.ask_for_cause(group, failure)):
            self._loop.call_later(wait_s, self._report_failure, group, failure)
            return
        self._report_failure(group, failure)

    def _report_failure(self, group: RankGroup, failure: RankFailure) -> None:
        if group is not self.group:
            return
        if not group.stepped and group.counted_step > 0 and group.has_stepped():
            self._stepped(group)  # between two polls
        self._failed_ns = self._failed_ns or failure.noticed_ns
        self.report_progress()
        self._machine.rank_failed(group.epoch, failure)
        self._driver.pump()

    def _settle(self, group: RankGroup) -> None:
        """A rank came or went: see whether that was the last one."""
        if group is not self.group:
            return
        if self._killing:
            self._check_all_dead(group)
        elif group.parking and group.parked:
            self._check_parked(group)
        elif group.all_done and not group.reported_done:
            group.reported_done = True
            if not group.stepped:
                self._stepped(group)
            self.monitor.end()  # sends the last steps' telemetry before the job can end
            if not (self._job.asks_for_help and group.counted_step <= 0):
                self._warn_if_unprotected(group)
            self.report_progress()
            self._machine.ranks_done(group.epoch, group.stopped_at())
            self._driver.pump()

    def _warn_if_unprotected(self, group: RankGroup) -> None:
        is_known = self._warned_unprotected or self._job.config.launch.resume_from
        was_starting = group.terminated and not group.counted_step  # a Session might have followed
        if self._node == 0 and group.unprotected and not (is_known or was_starting):
            self._warned_unprotected = True
            # Under --attach, a rank has said why, and what to do.
            advice = "" if self._job.config.launch.attach else _NO_SESSION_ADVICE
            self._coordinator.notify("warning", _NO_SESSION + advice, once=True)

    def report_progress(self) -> None:
        """Pass on what the telemetry pages say about steps, loss and save requests."""
        self._machine.warming(not self.fork_server.ready)
        self._exits.report_sealed(self.group if self.running else None)
        if self.group is not None and not self._killing:
            self._machine.counted(
                self.group.counted_step,
                self.group.counted_step_s,
                without_session=self.group.all_forked and self.group.unprotected,
            )
            if self.group.counted_step * self.group.counted_step_s > _NO_SESSION_S:
                self._warn_if_unprotected(self.group)
            self._machine.traffic(*self.group.fleet_bytes(), waiting=self.group.awaits_fleet)
            self._machine.fleet_obstacle(self.group.fleet_obstacle)
            self._machine.cost(self.group.protection_cost())
            self._machine.updated(self.group.updates())
            self._machine.stalled(self.monitor.stall, left_loop=self.group.all_left_loop)
            if self.group.parking and self.group.left_loop:
                self._machine.cannot_park(self.group.epoch)
            if self.group.parking and self.group.saved_for_move:
                self._machine.ranks_saved(self.group.epoch)
            if not self.group.checked and (check := self.group.check()) is not None:
                self.group.checked = not check.provisional
                self._machine.checked(check)
        progress = self.group.progress() if self.group is not None else None
        if progress is None or self._killing:
            return
        self._machine.progress(
            progress.step,
            progress.step_max,
            progress.kept_max,
            self._snapshots.committed,
            progress.loss,
            progress.step_s,
            kept_min=progress.kept_min,
        )
        if progress.total_steps != self._total_steps:
            self._total_steps = progress.total_steps
            self._coordinator.notify("total_steps", "", total_steps=self._total_steps)
        if progress.save_step > self._save_step:
            self._coordinator.notify("save", "", step=progress.save_step)
        self._save_step = progress.save_step
        if self.group is not None:
            self._keep_snapshot(self.group, progress)

    def _keep_snapshot(self, group: RankGroup, progress: Progress) -> None:
        """Ask for a checkpoint of a trainer's best step, or of the previous trainer's last one."""
        if progress.keep is not None and progress.keep != group.keep:
            group.keep = keep = progress.keep
            self._coordinator.notify("save", "", step=keep.step + 1, epoch=keep.epoch)

    def order_checkpoint(self, step: int) -> None:
        """Have ranks without snapshots write a checkpoint of ``step`` or a later one."""
        if self.group is not None:
            self.group.order_checkpoint(step)

    def answer_awaited(self, answer: AwaitedAnswer) -> None:
        """Let the ranks take later snapshots again."""
        if self.group is not None:
            self.group.answer_awaited(answer.step, saved=answer.saved)

    def hold(self, effect: HoldRanks) -> None:
        """Pause the ranks at their next step boundary."""
        if self.group is not None:
            self.group.hold(effect.park)
            # The coordinator pauses ranks before their first step only if they have no Session.
            has_stepped = self.group.stepped or self.group.has_stepped()
            if (self.group.counted_step >= 0 or not has_stepped) and not self.group.terminated:
                self._end_script(self.group, signal.Signals[effect.signal])
            self._loop.call_later(_HOLD_SETTLES_S, self._report_boundaries, self.group)

    def _end_script(self, group: RankGroup, number: signal.Signals) -> None:
        """Signal ranks that run no Session loop.  Their own save may look like a hang."""
        group.terminated = True
        self.monitor.end()
        if group.counted_step > 0 and group.ranks[0].rank == 0:
            text = "the script runs no Session loop: it gets a signal, and has to save by itself"
            self._coordinator.notify("info", text)
        for rank in group.ranks:
            sent = number if has_handler(rank.pid, number) else signal.SIGTERM
            rank.page[Word.STOP_SIGNAL] = sent
            if self._job.argv[0] == NO_PYTHON:  # it may be a shell that waits for the script
                self._reaper.signal_group(rank.pid, sent)
            else:
                self._reaper.terminate(rank.pid, sent)

    def offer(self, number: signal.Signals) -> bool:
        """Send the running ranks a signal, if they all have a handler; returns whether they do."""
        ranks = self.group.ranks if self.group is not None and self.running else ()
        pids = [rank.pid for rank in ranks if rank.alive]
        if not (pids and all(has_handler(pid, number) for pid in pids)):
            return False
        for pid in pids:
            self._reaper.terminate(pid, number)
        return True

    def _report_boundaries(self, group: RankGroup) -> None:
        if group is self.group and not self._killing:
            self._machine.holding(group.epoch, group.boundaries())
            self._driver.pump()

    def release(self, effect: ReleaseRanks) -> None:
        """Let paused ranks run on to the agreed stop step."""
        if self.group is not None:
            self.group.release(effect.stop_step)

    async def detect_hangs(self) -> None:
        """Report the failures that the rank monitor finds, until cancelled."""
        await self._has_group.wait()
        while True:
            await sleep_aligned(self._job.config.detection.poll_s)
            if self.group is not None:
                self._notice_slow_exits(self.group)
            if self.running:
                self.monitor.poll()

    def _report_hang(self, group: RankGroup, failure: RankFailure) -> None:
        if self.running:
            self._report_failure(group, failure)

    def _cut_off(self, addresses: tuple[str, ...]) -> None:
        self._machine.cut_off(addresses)
        self._driver.pump()

    def update_peers(self, effect: UpdatePeers) -> None:
        """Give the snapshot manager its peers' current addresses, and the job's memory level."""
        formation = effect.formation
        if self._manager is not None and self.group is not None:
            self._manager.set_group(formation, self.group.dead())
            if formation.snapshots and formation.memory is MemoryLevel.CHECKPOINTS:
                self.group.end_snapshots()

    # ------------------------------------------------------------------ stopping

    def kill(self, effect: KillRanks) -> None:
        """Kill every rank, including those that are still being forked."""
        self._killing = True
        if self._freeing_lost is not None:
            self._freeing_lost.cancel()
        if self.group is None:
            self._standby.end(partial(self._snapshots.report_ranks_gone, (), ()))
            return
        killed = [rank for rank in self.group.ranks if rank.alive]
        for rank in killed:
            self._kill_rank(rank)
        self._error_files.call(
            partial(late_failures, killed, time.monotonic_ns()),
            partial(self._report_late, self.group),
        )
        self.fork_server.call_off()
        self._exits.killed(self.group, self.group.ranks)
        self._standby.end(partial(self._check_all_dead, self.group))

    def _kill_rank(self, rank: LocalRank) -> None:
        self._reaper.kill(rank.pid)

    def _report_late(self, group: RankGroup, failures: list[RankFailure]) -> None:
        for failure in failures:
            self._machine.rank_waits(group.epoch, failure)
            self._driver.pump()

    def _check_all_dead(self, group: RankGroup) -> None:
        if group.any_alive or self.fork_server.forking or self._snapshots.taking_inventory:
            return
        self.monitor.end()
        if not group.checked and (check := group.interrupted_check()) is not None:
            self._machine.checked(check)  # the failure came before the next look at the pages
        if group.recorded_update >= 0:  # else the fingerprints of an earlier generation remain
            self._machine.recorded(group.recorded_update)
        if self._gpu_memory is None:
            self._stopped()
        elif self._freeing is None and self._machine.phase is Phase.KILLING:
            self._freeing = self._loop.create_task(self._await_memory(group, self._gpu_memory))
            self._freeing.add_done_callback(self._memory_freed)

    async def _await_memory(self, group: RankGroup, memory: GpuMemory) -> None:
        await self._reaper.kill_strays()  # a rank's forked children keep its GPU memory in use
        await self._exits.wait_for_gpus(memory, group.pids, lambda: not self._machine.leaving)

    def _memory_freed(self, task: asyncio.Task[None]) -> None:
        self._freeing = None
        if not task.cancelled():
            task.result()
            self._stopped()

    def _stopped(self) -> None:
        self._stopped_ns = time.monotonic_ns()
        remove_segments()
        self._snapshots.take_inventory()
