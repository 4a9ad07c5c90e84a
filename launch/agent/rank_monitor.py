"""Watches a node's ranks: runs the watchdog, and is the node's side of job-wide diagnosis."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import takewhile

from ftrain.comms.environment import debugger_terminal
from ftrain.comms.errors import UsageError
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.diagnosis_messages import (
    KnownWaits,
    ProbeOrder,
    RestartOrder,
    StackReply,
    StackRequest,
    TelemetryReport,
    TimingOrder,
)
from ftrain.comms.protocol.error_classes import is_collective_timeout
from ftrain.comms.protocol.messages import HardwareFinding, NodeStall, RankFailure
from ftrain.comms.protocol.pacing import telemetry_interval_s
from ftrain.launch.agent.coordinator_client import CoordinatorClient
from ftrain.launch.agent.link_probe import LinkProbe
from ftrain.launch.agent.ranks import RankGroup
from ftrain.launch.common.output.terminal import debugger_active
from ftrain.recovery.observer import Observer, read_stack
from ftrain.recovery.protocol.watchdog import RESTART

_VERDICT_S = 0.6  # that the coordinator has for collecting stacks before the ranks are stopped
_TIMEOUT_VERDICT_S = 3.0  # likewise, after a backend's timeout, which is minutes long


class RankMonitor:
    """Monitors one generation of ranks at a time.

    ``fail`` receives the failures that it finds, and ``cut_off`` the addresses of the snapshot
    managers whose nodes are behind a cut link.
    """

    def __init__(
        self,
        job: JobSpec,
        node: int,
        coordinator: CoordinatorClient,
        fail: Callable[[RankGroup, RankFailure], None],
        cut_off: Callable[[tuple[str, ...]], None] = lambda addresses: None,
    ) -> None:
        self.hardware: tuple[HardwareFinding, ...] = ()  # the node's current findings
        self._job = job
        self._config = job.config.detection
        self._watching = job.config.launch.watch  # then a finding restarts nothing
        self._node = node
        self._coordinator = coordinator
        self._fail = fail
        self._cut_off = cut_off
        self._group: RankGroup | None = None
        self._observer: Observer | None = None
        # It outlives the ranks, since the job may wait without any for a cut link to return.
        self._probe: LinkProbe | None = None
        self._cut_links: dict[str, str] = {}  # the peers' probes, by their managers' addresses
        self._findings: list[RankFailure] = []  # held back for the coordinator's verdict
        self._restarting = False
        self._was_stalled = False  # then the coordinator has to learn that it is over
        self._steps_done_at_stall = math.inf  # until a later step has been reported
        self._quiet_until_s = 0.0
        self._first_report_s = math.inf  # due even if empty: it says which ranks are here
        self._ended_waits: tuple[tuple[str, float], ...] = ()  # of earlier generations
        self._tasks: set[asyncio.Task[None]] = set()
        coordinator.on_diagnosis = self._receive

    @property
    def stalled(self) -> bool:
        """Whether the newest telemetry said that a rank makes no progress."""
        return self._was_stalled

    @property
    def stall(self) -> NodeStall | None:
        """The ranks' state, if they have ended no step for long."""
        return self._observer.stall if self._observer is not None else None

    def begin(self, group: RankGroup) -> None:
        """Watch this group instead of the one before."""
        self.end()
        if not self._config.enabled:
            return
        self._group = group
        several = len(group.formation.places) > 1
        self._first_report_s = time.monotonic() + self._config.user_warn_s if several else math.inf
        self._observer = Observer(
            self._config, range(group.formation.world_size), group.formation.hangs
        )
        self._observer.ended_waits.merge(self._ended_waits)
        for rank in group.ranks:
            with suppress(ProcessLookupError):  # its end is reported anyway
                self._observer.add(rank.rank, rank.pid, rank.page)
        if self._config.diagnosis and several and self._probe is None:
            with suppress(UsageError):  # without a port, this node's links are not measured
                self._probe = LinkProbe(self._job, self._node)

    def end(self) -> None:
        """Stop monitoring the ranks."""
        if self._observer is not None:
            self._observer.read_progress()  # the last steps may have come after the newest poll
            self._report(final=True)
            self._ended_waits = self._observer.ended_waits.known
            self._observer.close()
        for task in self._tasks:
            task.cancel()
        self._group = self._observer = None
        self._findings, self._restarting = [], False
        self._steps_done_at_stall = math.inf

    def close(self) -> None:
        """Also stop answering probes."""
        self.end()
        if self._probe is not None:
            self._probe.close()

    async def is_still_cut(self, manager: str) -> bool:
        """Measure the link to that manager's node again, if diagnosis has found it cut."""
        if self._probe is None or manager not in self._cut_links:
            return False
        if await self._probe.is_cut(self._cut_links[manager]):
            return True
        del self._cut_links[manager]
        return False

    def boundaries(self, step: int, collectives: Mapping[int, int]) -> None:
        """How many collectives ranks of all nodes had enqueued at boundary ``step``."""
        if self._observer is not None:
            self._observer.record_boundaries(step, dict(collectives))

    def poll(self) -> None:
        """Look at the ranks once, and send the coordinator what was seen."""
        group, observer = self._group, self._observer
        if group is None or observer is None:
            return
        if debugger_active(debugger_terminal()):  # the observer's clock stands still meanwhile
            observer.stall = None
            self._report(paused=True)
            return
        now_ns = time.monotonic_ns()
        found = []
        for verdict in observer.poll(now_ns):
            rank = group.of(verdict.rank)
            if rank.alive and rank.finalizing:  # its threads have ended, and it has its own limit
                continue
            if verdict.action != RESTART:
                where = f"rank {rank.rank} (node {self._node})"
                text = f"{where}: {verdict.evidence}. Its stack is in its log"
                if self._watching:
                    text += ". The job is only watched, so no restart follows"
                self._coordinator.notify("warning", text)
            elif rank.alive and not rank.blamed:
                rank.blamed = not self._watching
                kind, cause = verdict.kind, verdict.evidence
                found.append(RankFailure(rank.rank, kind, cause, now_ns, step=verdict.step))
            elif rank.status == 0 and not rank.blamed:
                found.append(group.desertion(rank, now_ns))
        self._report(tuple(found))
        if found and not self._watching:
            self._findings += found
            waits = self._config.diagnosis and self._coordinator.connected
            asyncio.get_running_loop().call_later(_VERDICT_S * waits, self._restart, group, ())

    def ask_for_cause(self, group: RankGroup, failure: RankFailure) -> float:
        """Have the coordinator name the ranks that a timed-out rank has waited for.

        Returns how long to hold ``failure`` back, so that they are not stopped before that.
        """
        asks = group is self._group and self._config.diagnosis and self._coordinator.connected
        if not asks or not is_collective_timeout(failure.cause):
            return 0.0
        self._report((replace(failure, traceback=""),))
        return _TIMEOUT_VERDICT_S

    def _report(
        self, findings: tuple[RankFailure, ...] = (), *, final: bool = False, paused: bool = False
    ) -> None:
        group, observer = self._group, self._observer
        if group is None or observer is None or not self._config.diagnosis:
            return
        now_s = time.monotonic()
        if now_s < self._quiet_until_s and not (findings or final):
            return
        steps, digests = observer.new_records()
        stalled = () if final or paused else observer.stalled
        quiet = () if final or paused else observer.quiet
        # Only a completed step proves that a stall has ended.  A GPU completes it after its host,
        # so there may be nothing else to report by then.
        recovered = observer.steps_done > self._steps_done_at_stall
        if stalled:
            self._steps_done_at_stall = max(state.steps_done for state in stalled)
        elif self._watching and (findings or quiet):
            self._steps_done_at_stall = observer.steps_done
        elif recovered:
            self._steps_done_at_stall = math.inf
        due = self._was_stalled or recovered or now_s > self._first_report_s
        counts = observer.new_counts()
        if steps or digests or counts or stalled or quiet or findings or due:
            self._was_stalled, self._first_report_s = bool(stalled or quiet), math.inf
            self._quiet_until_s = now_s + telemetry_interval_s(group.formation.world_size)
            report = TelemetryReport(
                node=self._node,
                epoch=group.epoch,
                first_rank=group.ranks[0].rank,
                local_world=len(group.ranks),
                world_size=group.formation.world_size,
                step_s=observer.step_s,
                probe_address=self._probe.address if self._probe is not None else "",
                steps=steps,
                digests=digests,
                counts=counts,
                stalled=stalled,
                quiet=quiet,
                findings=findings,
                hangs=group.formation.hangs,
                steps_done=observer.steps_done,
                ended_waits=observer.ended_waits.known,
                without_session=observer.without_session,
                step_offset=observer.step_offset,
                lost_gpus=self._lost_gpus() if observer.uses_gpus else (),
            )
            self._coordinator.send(report)

    def _lost_gpus(self) -> tuple[str, ...]:
        return tuple(one.device for one in self.hardware if one.kind == "gpu_lost")

    def _receive(
        self, message: ProbeOrder | StackRequest | RestartOrder | TimingOrder | KnownWaits
    ) -> None:
        group = self._group
        if group is None or message.epoch != group.epoch:
            return
        if isinstance(message, RestartOrder):
            self._restart(group, message.failures)
            if message.cut_off:
                self._cut_links.update(message.cut_off)
                self._cut_off(tuple(manager for manager, _ in message.cut_off))
            return
        if isinstance(message, KnownWaits):
            if self._observer is not None:
                self._observer.ended_waits.merge(message.ended_waits)
            return
        if isinstance(message, TimingOrder):
            if self._observer is not None:
                self._observer.order_timing()
            return
        task = asyncio.get_running_loop().create_task(self._answer(group, message))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _answer(self, group: RankGroup, message: ProbeOrder | StackRequest) -> None:
        if isinstance(message, StackRequest):
            rank = group.of(message.rank)
            if self._observer is not None:
                self._observer.expect_stack(rank.rank)
            # To stop a watched rank again could undo a SIGCONT that has come meanwhile.
            read = partial(read_stack, may_continue=not self._watching)
            stack = await read(rank.pid, rank.page_fd) if rank.alive else ""
            self._coordinator.send(StackReply(group.epoch, rank.rank, _of_script(stack)))
        elif self._probe is not None:
            self._coordinator.send(await self._probe.run(message))

    def _restart(self, group: RankGroup, ordered: tuple[RankFailure, ...]) -> None:
        """Report the coordinator's failures, or else the watchdog's own."""
        if group is not self._group or self._restarting:
            return
        own, self._restarting = self._findings, True
        noticed_ns = own[0].noticed_ns if own else time.monotonic_ns()
        for failure in ordered or own:
            group.of(failure.rank).blamed = True
            self._fail(group, replace(failure, noticed_ns=noticed_ns))


def _of_script(stack: str) -> str:
    """Cut the fork server's frames, below the script, from ``stack``."""
    lines = stack.splitlines(keepends=True)
    return "".join(takewhile(lambda line: "/launch/worker/rank_main.py" not in line, lines))
