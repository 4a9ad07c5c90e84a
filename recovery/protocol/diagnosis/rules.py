"""Feeds the agents' reports to all diagnosis rules.  The same inputs give the same verdicts."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from ftrain.comms.protocol.diagnosis_messages import (
    KnownWaits,
    ProbeOrder,
    ProbeResult,
    QuietRank,
    StalledRank,
    StepTimes,
    TelemetryReport,
)
from ftrain.comms.protocol.error_classes import is_collective_timeout
from ftrain.comms.protocol.pacing import telemetry_interval_s
from ftrain.comms.protocol.phases import Phase
from ftrain.configs.schema import DetectionConfig
from ftrain.recovery.protocol.diagnosis.backend_timeouts import BackendTimeoutRules
from ftrain.recovery.protocol.diagnosis.collective_counts import CollectiveCounts
from ftrain.recovery.protocol.diagnosis.corruption import CorruptionRules
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis, Syndrome, TimeLost
from ftrain.recovery.protocol.diagnosis.hangs import HangRules
from ftrain.recovery.protocol.diagnosis.idle_ranks import IdleRules, LongWait
from ftrain.recovery.protocol.diagnosis.left_out import LeftOutRestarts
from ftrain.recovery.protocol.diagnosis.links import (
    Link,
    LinkFault,
    delay_matrix,
    locate,
    needs_more_time,
    probe_peers,
)
from ftrain.recovery.protocol.diagnosis.stragglers import StragglerRules
from ftrain.recovery.protocol.diagnosis.transfers import TransferRules
from ftrain.recovery.protocol.diagnosis.uneven_load import UnevenLoadRules, has_load
from ftrain.recovery.protocol.diagnosis.wait_graph import WaitGraph
from ftrain.recovery.protocol.diagnosis.wait_reports import WaitReports
from ftrain.recovery.protocol.diagnosis.without_session import ScriptHangRules
from ftrain.recovery.protocol.timeouts import EndedWaits, hang_timeout_s
from ftrain.recovery.protocol.would_have import WouldHave

_STALE_POLLS = 6  # a node that has been silent for longer has no telemetry
_OPEN_STEPS_MAX = 1024
_WEIGHT_MAX = 64
_SPAN_MAX = 128  # steps from one sampled step to the next
_PROBE_S_MAX = 3.0  # for all agents to answer
_TIME_FACTOR_MAX = 4  # of a repeated probe; with more, it would outlast a handshake's timeout
_PROBE_AT_SHARE = 0.3  # of the hang timeout, so that the result is there in time
_QUICK_PROBES = 4  # in a row that find nothing; the pause then doubles
_PROBE_PAUSE_S = (2.0, 300.0)
_ORDER_EVERY_S = 1.0
_UNMATCHED_STEPS = 3  # in a rank's earlier reports; fewer may be on their way from the others
_ORDERS_LAST_STEPS, _ORDERS_LAST_S = 128, 60.0  # after both, the sample has to do
_SET_UP_PROBE_S = 10.0  # between probes, while ranks wait to connect after a communication hang


@dataclass(frozen=True, slots=True)
class Send:
    """A message for the agent of ``node``."""

    node: int
    message: ProbeOrder | KnownWaits


@dataclass(frozen=True, slots=True)
class Measured:
    """The delay matrix of a finished probe."""

    delays: dict[Link, float]


@dataclass(frozen=True, slots=True)
class TimeSteps:
    """The ranks of these nodes are to time their next steps, because a test is undecided."""

    nodes: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class StallEnded:
    """A collective that was reported as stalled has completed."""

    text: str


Output = Diagnosis | TimeLost | Send | Measured | LongWait | TimeSteps | StallEnded | WouldHave


class DiagnosisRules:
    """All rules of one job; ``now_s`` is the coordinator's monotonic clock.

    While ``watching``, no restart follows a verdict, so the rules go on judging the same ranks.
    """

    def __init__(self, config: DetectionConfig, *, watching: bool = False) -> None:
        self._config = config
        self._watching = watching
        self._generation: _Generation | None = None

    @property
    def epoch(self) -> int:
        """The generation that is being judged; 0 before the first report."""
        return 0 if self._generation is None else self._generation.epoch

    @property
    def agreement(self) -> tuple[int, int] | None:
        """``CorruptionRules.agreement`` of the ranks that are being judged."""
        return None if self._generation is None else self._generation.corruption.agreement

    @property
    def without_session(self) -> bool:
        """Whether the steps that are being judged are those of a script without a Session."""
        return self._generation is not None and self._generation.without_session

    def node_of(self, rank: int) -> int | None:
        """The node that holds ``rank``, if it has reported."""
        return None if self._generation is None else self._generation.node_of.get(rank)

    def probe_address(self, node: int) -> str:
        """Where ``node`` answers probes of its links; "" if that is not known."""
        return "" if self._generation is None else self._generation.probe_address(node)

    def receive(self, now_s: float, message: TelemetryReport | ProbeResult) -> list[Output]:
        """Take one message of an agent."""
        outputs: list[Output] = []
        if message.epoch > self.epoch and isinstance(message, TelemetryReport):
            outputs += self.close()
            self._generation = _Generation(self._config, message, self._generation)
            if self._watching:
                self._generation.left_out = LeftOutRestarts(self._config, message.epoch)
        generation = self._generation
        if generation is not None and message.epoch == generation.epoch and not generation.over:
            outputs += generation.receive(now_s, message)
        return outputs

    def close(self) -> list[TimeLost]:
        """The ranks have ended; returns the losses that were not reported yet."""
        return [] if self._generation is None else list(self._generation.close())


class _Generation:
    """The rules' state for one start of the ranks."""

    def __init__(
        self, config: DetectionConfig, first: TelemetryReport, previous: _Generation | None
    ) -> None:
        self.epoch = first.epoch
        self.over = False
        self.left_out: LeftOutRestarts | None = None  # in a job that is only watched
        self._earlier_step_s: float = previous.step_s if previous else 0.0
        self.step_s: float = self._earlier_step_s  # the newest median
        self.node_of: dict[int, int] = {}
        self._config = config
        self._world_size = first.world_size
        self._poll_s = max(config.poll_s, telemetry_interval_s(first.world_size))
        self._hangs = first.hangs
        self._ended_waits: EndedWaits = EndedWaits()
        self._ended_waits.merge(previous._ended_waits.known if previous else ())
        self._stall: tuple[Diagnosis, StalledRank] | None = None  # reported, with a waiting rank
        self._reports: dict[int, tuple[float, TelemetryReport]] = {}
        self._stalled_nodes: set[int] = set()
        self._quiet_nodes: set[int] = set()
        self._idle: IdleRules = IdleRules(
            config, first.world_size, self.node_of, previous._idle if previous else None
        )
        self._backend_timeouts = BackendTimeoutRules(first.world_size, self.node_of)
        self._wait_reports = WaitReports(config, self._ended_waits)
        self.without_session = False
        self._step_offset = 0
        self._forget_steps()
        self.corruption = CorruptionRules(self.node_of)
        self._counts = CollectiveCounts(first.world_size, self.node_of)
        self._judged_s = -math.inf
        self._reported_hangs: set[tuple[tuple[int, ...], int]] = set()
        self._in_transit_s = 0.0  # how long the ranks have been stalled in a transfer
        self._probes = _Probes()
        self._orders = _TimingOrders()
        # A communication hang, until ranks complete a step again.
        self._open_hang: Diagnosis | None = previous._open_hang if previous else None
        self._set_up_probed_s = -math.inf

    def _forget_steps(self) -> None:
        slow_ratio = self._config.slow_ratio
        self._open_steps: dict[int, dict[int, StepTimes]] = {}
        self._last_step = -1
        self._stragglers = StragglerRules(slow_ratio, self.node_of)
        self._loads = UnevenLoadRules(slow_ratio, self.node_of)
        self._transfers = TransferRules(slow_ratio, self.node_of)

    def probe_address(self, node: int) -> str:
        return self._reports[node][1].probe_address if node in self._reports else ""

    def receive(self, now_s: float, message: TelemetryReport | ProbeResult) -> Iterator[Output]:
        if self.left_out is not None:
            yield from self.left_out.receive(now_s, message)
        if isinstance(message, ProbeResult):
            self._probes.add(now_s, message)
        else:
            yield from self._take(now_s, message)
            if self.over:
                return
        if (delays := self._probes.finish(now_s, len(self._reports))) is not None:
            yield Measured(delays)
            yield from self._transfers.probed(self._probes.fault, self._in_transit_s > 0)
        findings = message.findings if isinstance(message, TelemetryReport) else ()
        if findings and is_collective_timeout(findings[0].cause):
            if found := self._backend_timeouts.explain(now_s, findings[0]):
                yield from self._hang(found)
        elif findings or now_s - self._judged_s >= self._poll_s / 4:
            self._judged_s = now_s
            rules = self._hang_rules(now_s)
            rules.follow_waits()
            found = rules.explain(findings) if findings else rules.judge()
            if found is None or not found.failures:
                yield from self._follow_stall(rules)
            quiet = self._quiet_ranks(now_s)
            self._backend_timeouts.observe(now_s, rules.graph, quiet)
            if isinstance(rules, ScriptHangRules):
                self._wait_reports.note_waiting(now_s, rules.waiting_ranks(quiet))
                yield from self._script_waits(now_s, rules, quiet) if found is None else ()
            elif (found := found or self._idle_ranks(quiet)) is None:
                yield from self._idle.long_wait(quiet)
            yield from self._hang(found) if found is not None else ()
            probe_at_s = _PROBE_AT_SHARE * rules.early_timeout_s
            stalled = self._in_transit_s > probe_at_s and not rules.probed
            if not self.over and (stalled or self._transfers.wants_probe):
                yield from self._probe(now_s, urgent=stalled)
            due = now_s - self._set_up_probed_s >= _SET_UP_PROBE_S or self._probes.time_factor > 1
            if not self.over and self._open_hang and due and len(quiet) == self._world_size:
                self._set_up_probed_s = now_s
                yield from self._probe(now_s, urgent=True)
        elif self._transfers.wants_probe:  # without a Session, no other report may come for long
            yield from self._probe(now_s, urgent=False)

    def _script_waits(
        self, now_s: float, rules: ScriptHangRules, quiet: list[QuietRank]
    ) -> Iterator[Output]:
        """Without a Session, an idle rank is restarted as ever, and other waits are reported."""
        idle = self._idle_ranks(quiet)
        if idle is not None and idle.failures:
            yield from self._hang(idle)
        elif any(state.idle_allowed for state in quiet):
            self._wait_reports.allow(now_s)
        elif self._in_transit_s and self._probes.fault is not None and self._probes.fault.cut:
            return  # that has a verdict of its own
        elif wait := rules.open_wait(quiet):
            steps_done = self._reports[self.node_of[wait.rank]][1].steps_done
            if found := self._wait_reports.follow(now_s, wait, steps_done, quiet, idle):
                yield found

    def _follow_stall(self, rules: HangRules) -> Iterator[Diagnosis]:
        """Report once that the job waits for NCCL's retries, and keep the stall's length."""
        if (found := rules.retried()) is None:
            return
        if self._stall is None:
            yield found
        self._stall = found, rules.graph.stalled[found.ranks[0]]

    def _take_progress(self, report: TelemetryReport) -> Iterator[Output]:
        """A completed step proves that the waits before it have ended by themselves."""
        ranks = range(report.first_rank, report.first_rank + report.local_world)
        self._ended_waits.merge(report.ended_waits)
        for rank in ranks:
            self._ended_waits.progressed(rank, report.steps_done)
        if (known := self._ended_waits.known) != report.ended_waits:
            yield Send(report.node, KnownWaits(self.epoch, known))
        if self._stall is not None:
            found, state = self._stall
            if state.rank in ranks and report.steps_done > state.steps_done:
                self._stall = None
                name = f"{found.evidence['operation']} {found.evidence['sequence']}"
                yield StallEnded(
                    f"the stall in {name} has ended after {found.evidence['waited_s']:.0f} s, "
                    "and training continues without a restart"
                )

    def _idle_ranks(self, quiet: list[QuietRank]) -> Diagnosis | None:
        """Ranks that were restarted behind a cut link are idle because of it."""
        fault = self._probes.fault
        if self._open_hang is None or fault is None or not fault.cut:
            return self._idle.judge(quiet)
        known = bool(self._open_hang.links)
        if known and self._in_transit_s:
            return None  # a collective of the first step has a timeout of its own
        return self._idle.behind_cut_link(quiet, fault, known)

    def close(self) -> Iterator[TimeLost]:
        if not self.over:
            self.over = True
            yield from self._end_slowdowns()

    def _end_slowdowns(self) -> Iterator[TimeLost]:
        yield from self._stragglers.close()
        yield from self._loads.close()
        yield from self._transfers.close()

    def _take(self, now_s: float, report: TelemetryReport) -> Iterator[Output]:
        if report.node not in self._reports:
            ranks = range(report.first_rank, report.first_rank + report.local_world)
            self.node_of.update(dict.fromkeys(ranks, report.node))
        self._reports[report.node] = now_s, report
        self.step_s = report.step_s or self.step_s
        (self._stalled_nodes.add if report.stalled else self._stalled_nodes.discard)(report.node)
        (self._quiet_nodes.add if report.quiet else self._quiet_nodes.discard)(report.node)
        self._counts.add(report)
        yield from self._take_progress(report)
        for digest in report.digests:
            if found := self.corruption.digest(digest):
                if found.failures:
                    yield from self._hang(found)
                    return
                yield found
        if self._times_alone(report) and self._orders.is_due(now_s, self._last_step, True):
            yield TimeSteps(tuple(self._reports))
        for row in sorted(report.steps, key=lambda row: row.step):
            yield from self._follow_source(row, report)
            if row.step > self._last_step and row.without_session == self.without_session:
                yield from self._add_step(now_s, row)

    def _follow_source(self, row: StepTimes, report: TelemetryReport) -> Iterator[TimeLost]:
        """A script may take steps of its own before it creates a Session, which counts anew."""
        if self.without_session and not row.without_session:
            yield from self._end_slowdowns()
            self._forget_steps()
            self.without_session = False
            self._step_offset = 0
        elif row.without_session and self._last_step < 0 and not self._open_steps:
            self.without_session = True
        if self.without_session:
            self._step_offset = max(self._step_offset, report.step_offset)

    def _times_alone(self, report: TelemetryReport) -> bool:
        """Whether a rank has noticed a slowdown, and has been timing steps that others have not."""
        rank = next((row.rank for row in report.steps if row.in_slowdown), None)
        if rank is None:
            return False
        return sum(rank in rows for rows in self._open_steps.values()) >= _UNMATCHED_STEPS

    def _add_step(self, now_s: float, row: StepTimes) -> Iterator[Output]:
        rows = self._open_steps.setdefault(row.step, {})
        rows[row.rank] = row
        if len(rows) == self._world_size:
            span = min(row.step - self._last_step, _SPAN_MAX) if self._last_step >= 0 else 1
            weight = min(span, _WEIGHT_MAX, max(one.stands_for or span for one in rows.values()))
            self._last_step = row.step
            self._open_hang = None
            self._open_steps = {s: rest for s, rest in self._open_steps.items() if s > row.step}
            complete = [rows[rank] for rank in sorted(rows)]
            if self._step_offset:
                complete = [replace(one, step=one.step + self._step_offset) for one in complete]
            yield from self._stragglers.step(complete, weight, span)
            if has_load(complete) or self._loads.undecided:
                yield from self._loads.step(complete, weight, span)
            yield from self._transfers.step(complete, weight, span)
            undecided = any(r.undecided for r in (self._stragglers, self._loads, self._transfers))
            if self._orders.is_due(now_s, row.step, undecided):
                yield TimeSteps(tuple(self._reports))
        elif len(self._open_steps) > _OPEN_STEPS_MAX:
            del self._open_steps[min(self._open_steps)]

    def _hang_rules(self, now_s: float) -> HangRules:
        config = self._config
        reports = self._fresh_reports(now_s, self._stalled_nodes | self._quiet_nodes)
        stalled = {state.rank: state for report in reports for state in report.stalled}
        step_s = max((report.step_s for report in reports if report.stalled), default=0.0)
        without_session = any(report.without_session for report in reports)
        rules: Callable[..., HangRules] = HangRules
        if without_session:
            stalled = {rank: replace(state, phase=Phase.STEP) for rank, state in stalled.items()}
            lost_gpus = {report.node: report.lost_gpus for report in reports if report.lost_gpus}
            rules = partial(ScriptHangRules, lost_gpus=lost_gpus)
        graph = WaitGraph(stalled)
        self._in_transit_s = max(
            (min(stalled[r].stalled_s for r in wait.members) for wait in graph.stuck_in_transit()),
            default=0.0,
        )
        # Only a probe that began during this stall says anything about it.
        fresh = self._probes.finished_began_s >= now_s - self._in_transit_s
        return rules(
            config,
            graph,
            self.node_of,
            hang_timeout_s(config, step_s, without_session),
            self._probes.fault if fresh else None,
            fresh or len(self._reports) < 2,
            self._hangs,
            self._earlier_step_s,
            max(self._counts.newest, self._last_step + self._step_offset + 1),
            self._world_size,
            self._ended_waits,
            step_s,
            self._probes.time_factor > 1,
        )

    def _quiet_ranks(self, now_s: float) -> list[QuietRank]:
        reports = self._fresh_reports(now_s, self._quiet_nodes)
        return [state for report in reports for state in report.quiet]

    def _fresh_reports(self, now_s: float, nodes: set[int]) -> list[TelemetryReport]:
        return [
            report
            for heard_s, report in (self._reports[node] for node in nodes)
            if now_s - heard_s <= _STALE_POLLS * self._poll_s
        ]

    def _hang(self, found: Diagnosis) -> Iterator[Output]:
        if found.failures and self.left_out is not None:
            reports = (report for _, report in self._reports.values())
            yield from self.left_out.add(self._counts.traced(found), reports)
        elif found.failures:
            self._open_hang = found if found.syndrome is Syndrome.COMMUNICATION_HANG else None
            yield self._counts.traced(found)
            yield from self.close()
        elif (found.ranks, found.step) not in self._reported_hangs:
            self._reported_hangs.add((found.ranks, found.step))
            yield found

    def _probe(self, now_s: float, urgent: bool) -> Iterator[Send]:
        if not self._probes.may_begin(now_s, urgent):
            return
        reports = sorted(
            (report for _, report in self._reports.values()), key=lambda r: r.first_rank
        )
        addresses = {
            report.node: report.probe_address for report in reports if report.probe_address
        }
        if len(addresses) < 2:
            return
        number, nodes = self._probes.begin(now_s), list(addresses)
        for node in nodes:
            peers = tuple((peer, addresses[peer]) for peer in probe_peers(nodes, node))
            yield Send(node, ProbeOrder(self.epoch, number, peers, self._probes.time_factor))


class _TimingOrders:
    """Repeats the order to time every step while a test is undecided, but not for ever."""

    def __init__(self) -> None:
        self._began: tuple[float, int] | None = None  # time and step
        self._ordered_s = -math.inf

    def is_due(self, now_s: float, step: int, undecided: bool) -> bool:
        if not undecided:
            self._began = None
            return False
        began_s, began_step = self._began = self._began or (now_s, step)
        if now_s - began_s > _ORDERS_LAST_S and step - began_step > _ORDERS_LAST_STEPS:
            return False
        if now_s - self._ordered_s < _ORDER_EVERY_S:
            return False
        self._ordered_s = now_s
        return True


class _Probes:
    """One probe at a time, and fewer of them while they find nothing."""

    def __init__(self) -> None:
        self.fault: LinkFault | None = None  # by the newest probe that has finished
        self.finished_began_s = -math.inf
        self.time_factor = 1  # of the current or next probe
        self._round = 0
        self._began_s: float | None = None
        self._results: dict[int, ProbeResult] = {}
        self._finished_s = -math.inf
        self._in_vain = 0

    def may_begin(self, now_s: float, urgent: bool) -> bool:
        if self._began_s is not None:
            return False
        doublings = self._in_vain - _QUICK_PROBES
        pause_s = min(_PROBE_PAUSE_S[0] * 2 ** min(doublings, 10), _PROBE_PAUSE_S[1])
        if now_s - self._finished_s > 2 * pause_s + _PROBE_S_MAX:
            self._in_vain = 0  # a new suspicion
            self.time_factor = 1
        urgent = urgent or self.time_factor > 1
        return urgent or doublings < 0 or now_s - self._finished_s >= pause_s

    def begin(self, now_s: float) -> int:
        self._round += 1
        self._began_s, self._results = now_s, {}
        return self._round

    def add(self, now_s: float, result: ProbeResult) -> None:
        if result.round > self._round:  # in a replay, other settings have asked for it
            self.begin(now_s)
            self._round = result.round
        if result.round == self._round and self._began_s is not None:
            self._results[result.node] = result

    def finish(self, now_s: float, nodes: int) -> dict[Link, float] | None:
        began_s = self._began_s
        timeout_s = self.time_factor * _PROBE_S_MAX
        if began_s is None or (len(self._results) < nodes and now_s - began_s < timeout_s):
            return None
        delays = delay_matrix(self._results.values())
        self.fault, self._began_s, self._finished_s = locate(delays), None, now_s
        spoiled = self.fault is None and needs_more_time(self._results.values(), delays)
        if spoiled and self.time_factor < _TIME_FACTOR_MAX:
            self.time_factor *= 2
            return None
        self.time_factor = 1
        self._in_vain = 0 if self.fault is not None else self._in_vain + 1
        if self.fault is not None or len({sender for sender, _ in delays}) == nodes:
            self.finished_began_s = began_s  # else an agent was not running, and it is repeated
        return delays or None
