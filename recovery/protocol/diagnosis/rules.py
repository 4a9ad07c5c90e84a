"""Feeds the agents' reports to all diagnosis rules, and collects what they conclude.

The coordinator runs this state machine (``launch/coordinator/features/diagnosis.py``).  The same
inputs give the same verdicts, so ``ftrain diagnose`` can replay a recorded job through it.

An *epoch* here is the number of a generation, which is one start of the job's ranks.  A *probe* is
one measurement of the links between the nodes.  ``__init__.py`` defines *stalled* and *quiet*.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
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
from ftrain.comms.protocol.messages import RankFailure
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

_STALE_POLLS = 6  # a report that is older than this many polls is not used as evidence
_OPEN_STEPS_MAX = 1024  # steps that are kept while some rank's times for them are missing
_WEIGHT_MAX = 64  # the most steps that one timed step stands for in a test
_SPAN_MAX = 128  # the most steps from one sampled step to the next

_PROBE_S_MAX = 3.0  # the time that all agents have to answer a probe
# A repeated probe gets at most this multiple of the usual time.  With more, it would outlast a
# handshake's timeout.
_TIME_FACTOR_MAX = 4
# A stalled collective starts a probe at this share of the hang timeout, so that the result is
# there in time for the verdict.
_PROBE_AT_SHARE = 0.3
# After this many probes in a row that find nothing, each further one is preceded by a pause, which
# doubles within these bounds.
_QUICK_PROBES = 4
_PROBE_PAUSE_S_MIN = 2.0
_PROBE_PAUSE_S_MAX = 300.0
_SET_UP_PROBE_S = 10.0  # between probes, while ranks wait to connect after a communication hang

_ORDER_EVERY_S = 1.0  # between two orders to time steps
# A rank times its steps alone once this many of them lack the other ranks' times.  With fewer,
# those times may still be on their way.
_UNMATCHED_STEPS = 3
# Once a test has been undecided for both of these, the orders stop, and the sample has to do.
_ORDERING_STEPS_MAX = 128
_ORDERING_S_MAX = 60.0


@dataclass(frozen=True, slots=True)
class Send:
    """A message for the agent of ``node``."""

    node: int
    message: ProbeOrder | KnownWaits


@dataclass(frozen=True, slots=True)
class Measured:
    """The delay matrix of a finished probe, for the event log."""

    delays: dict[Link, float]


@dataclass(frozen=True, slots=True)
class TimeSteps:
    """Asks the ranks of these nodes to time their next steps, because a test is undecided."""

    nodes: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class StallEnded:
    """A collective that was reported as stalled has completed."""

    text: str


Output = Diagnosis | TimeLost | Send | Measured | LongWait | TimeSteps | StallEnded | WouldHave


class DiagnosisRules:
    """All rules of one job.  The coordinator owns it, and calls it in its event loop.

    Nothing here is persisted.  After a restart of the coordinator, the agents' next reports bring
    back the current stalls, and the tests for slowness begin again.

    Args:
        watching: the job is only watched (``preset=watch``).  No restart follows a verdict then,
            so the rules go on judging the same ranks.
        shared_gpu: the ranks take turns on a GPU, so their times say nothing about slowness.
    """

    def __init__(
        self, config: DetectionConfig, *, watching: bool = False, shared_gpu: bool = False
    ) -> None:
        self._config = config
        self._shared_gpu = shared_gpu
        self._watching = watching
        self._generation: _Generation | None = None

    @property
    def epoch(self) -> int:
        """The generation that is being judged; 0 before the first report."""
        return 0 if self._generation is None else self._generation.epoch

    @property
    def agreement(self) -> tuple[int, int] | None:
        """The step up to which all replicas were equal, and the number of comparisons.

        See ``CorruptionRules.agreement``.
        """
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
        """Take one message of an agent, and return what the coordinator has to log, send or do.

        There is no tick: the agents keep reporting while ranks are stalled, and that drives the
        timeouts.  The first report of a newer generation replaces the current one, and messages
        of older or ended generations are ignored.  ``now_s`` is the coordinator's monotonic clock.
        """
        outputs: list[Output] = []
        if message.epoch > self.epoch and isinstance(message, TelemetryReport):
            outputs += self.close()
            self._generation = _Generation(self._config, message, self._generation)
            self._generation.judges_slowness = not self._shared_gpu
            if self._watching:
                self._generation.left_out = LeftOutRestarts(self._config, message.epoch)

        generation = self._generation
        if generation is not None and message.epoch == generation.epoch and not generation.ended:
            outputs += generation.receive(now_s, message)
        return outputs

    def close(self) -> list[TimeLost]:
        """End the generation, and return the time lost to slowdowns that is not yet reported."""
        return [] if self._generation is None else list(self._generation.close())


class _Generation:
    """The rules' state for one start of the ranks.

    It is created from the generation's ``first`` report.  From the ``previous`` generation it
    inherits what a restart must not forget: the length of a step, the waits that have ended by
    themselves, the restarts of idle ranks, and an unresolved communication hang.
    """

    def __init__(
        self, config: DetectionConfig, first: TelemetryReport, previous: _Generation | None
    ) -> None:
        self.epoch = first.epoch
        self.ended = False  # a verdict has asked for a restart, or the ranks have ended
        self.left_out: LeftOutRestarts | None = None  # set in a job that is only watched
        self._config = config
        self._world_size = first.world_size
        self._poll_s = max(config.poll_s, telemetry_interval_s(first.world_size))

        # What the agents have reported.  All rules share `node_of`, which grows as nodes report.
        self.node_of: dict[int, int] = {}
        # Each node's newest report, and when it arrived.
        self._reports: dict[int, tuple[float, TelemetryReport]] = {}
        self._stalled_nodes: set[int] = set()
        self._quiet_nodes: set[int] = set()
        self._earlier_step_s: float = previous.step_s if previous else 0.0
        self.step_s: float = self._earlier_step_s  # the newest median step; 0: unknown

        # Hangs.
        self._hangs = first.hangs
        self._ended_waits: EndedWaits = EndedWaits()
        self._ended_waits.merge(previous._ended_waits.known if previous else ())
        self._idle: IdleRules = IdleRules(
            config, first.world_size, self.node_of, previous._idle if previous else None
        )
        self._backend_timeouts = BackendTimeoutRules(first.world_size, self.node_of)
        self._wait_reports = WaitReports(config, self._ended_waits)
        self._judged_s = -math.inf  # when the hang rules last ran
        # The suspects and the step of each hang that was reported without a restart.
        self._reported_hangs: set[tuple[tuple[int, ...], int]] = set()
        # The reported stall that NCCL may be retrying, and one of the ranks that wait in it.
        self._retried_stall: tuple[Diagnosis, StalledRank] | None = None
        # For how long ranks have been stalled in a collective that all of them have entered.
        self._in_transit_s = 0.0
        # The communication hang that has caused a restart, until all ranks report a step again.
        self._unresolved_hang: Diagnosis | None = previous._unresolved_hang if previous else None
        self._probes = _Probes()
        self._set_up_probed_s = -math.inf  # when that hang last asked for a probe

        # Slowness and corruption.
        self.judges_slowness = True
        self.without_session = False  # the timed steps are those of a script without a Session
        self._step_offset = 0  # such a script's own step, minus the reported one
        self._forget_steps()
        self._timing_orders = _TimingOrders()
        self.corruption = CorruptionRules(self.node_of)
        self._counts = CollectiveCounts(first.world_size, self.node_of)

    def _forget_steps(self) -> None:
        """Start the tests for slowness afresh."""
        slow_ratio = self._config.slow_ratio
        # By step and rank: the times of the steps that not all ranks have reported yet.
        self._open_steps: dict[int, dict[int, StepTimes]] = {}
        self._last_step = -1  # the newest step that all ranks have reported; -1: none
        self._stragglers = StragglerRules(slow_ratio, self.node_of)
        self._loads = UnevenLoadRules(slow_ratio, self.node_of)
        self._transfers = TransferRules(slow_ratio, self.node_of)

    def probe_address(self, node: int) -> str:
        return self._reports[node][1].probe_address if node in self._reports else ""

    def receive(self, now_s: float, message: TelemetryReport | ProbeResult) -> Iterator[Output]:
        """Store the message, finish a probe that is complete, and then look for a hang."""
        if self.left_out is not None:
            yield from self.left_out.receive(now_s, message)
        if isinstance(message, ProbeResult):
            self._probes.add(now_s, message)
        else:
            yield from self._take_report(now_s, message)
            if self.ended:
                return

        delays = self._probes.finish(now_s, len(self._reports))
        if delays is not None:
            yield Measured(delays)
            yield from self._transfers.probed(self._probes.fault, self._in_transit_s > 0)

        # A finding is a failure that the node has found itself.  Its agent holds the failure back
        # only briefly, so it is explained at once.  Otherwise the hang rules, which look at the
        # whole job, run at most four times per poll, however many nodes report.
        findings = message.findings if isinstance(message, TelemetryReport) else ()
        if findings and is_collective_timeout(findings[0].cause):
            if diagnosis := self._backend_timeouts.explain(now_s, findings[0]):
                yield from self._emit_hang(diagnosis)
        elif findings or now_s - self._judged_s >= self._poll_s / 4:
            self._judged_s = now_s
            yield from self._judge_hangs(now_s, findings)
        elif self._transfers.wants_probe:
            # Without a Session, the next report may be long in coming.
            yield from self._order_probe(now_s, urgent=False)

    def _judge_hangs(self, now_s: float, findings: Sequence[RankFailure]) -> Iterator[Output]:
        """Apply the rules for stalled ranks, and then those for quiet ranks."""
        rules = self._hang_rules(now_s)
        rules.follow_waits()
        diagnosis = rules.explain(findings) if findings else rules.judge()
        if diagnosis is None or not diagnosis.failures:
            yield from self._report_retries(rules)

        quiet = self._quiet_ranks(now_s)
        self._backend_timeouts.observe(now_s, rules.graph, quiet)
        if isinstance(rules, ScriptHangRules):
            self._wait_reports.note_waiting(now_s, rules.waiting_ranks(quiet))
            if diagnosis is None:
                yield from self._judge_script_waits(now_s, rules, quiet)
        else:
            diagnosis = diagnosis or self._judge_idle_ranks(quiet)
            if diagnosis is None:
                yield from self._idle.long_wait(quiet)

        if diagnosis is not None:
            yield from self._emit_hang(diagnosis)
        yield from self._probe_if_needed(now_s, rules, quiet)

    def _probe_if_needed(
        self, now_s: float, rules: HangRules, quiet: list[QuietRank]
    ) -> Iterator[Send]:
        """Have the links measured if a cut or slow link could explain what the ranks show."""
        probe_at_s = _PROBE_AT_SHARE * rules.early_timeout_s
        has_unprobed_stall = self._in_transit_s > probe_at_s and not rules.probed
        if not self.ended and (has_unprobed_stall or self._transfers.wants_probe):
            yield from self._order_probe(now_s, urgent=has_unprobed_stall)

        # Ranks that were restarted behind a cut link can't connect, so they are all quiet.
        is_due = now_s - self._set_up_probed_s >= _SET_UP_PROBE_S or self._probes.time_factor > 1
        if not self.ended and self._unresolved_hang and is_due and len(quiet) == self._world_size:
            self._set_up_probed_s = now_s
            yield from self._order_probe(now_s, urgent=True)

    def _judge_script_waits(
        self, now_s: float, rules: ScriptHangRules, quiet: list[QuietRank]
    ) -> Iterator[Output]:
        """Judge a script without a Session: restart for an idle rank, and report other waits."""
        idle = self._judge_idle_ranks(quiet)
        if idle is not None and idle.failures:
            yield from self._emit_hang(idle)
        elif any(state.idle_allowed for state in quiet):
            self._wait_reports.allow(now_s)
        elif self._in_transit_s and self._probes.fault is not None and self._probes.fault.cut:
            return  # the cut link gets a verdict of its own
        elif wait := rules.open_wait(quiet):
            steps_done = self._reports[self.node_of[wait.rank]][1].steps_done
            if diagnosis := self._wait_reports.follow(now_s, wait, steps_done, quiet, idle):
                yield diagnosis

    def _report_retries(self, rules: HangRules) -> Iterator[Diagnosis]:
        """Report once that the job waits for NCCL's retries, and keep the stall's newest length."""
        if (diagnosis := rules.retried()) is None:
            return
        if self._retried_stall is None:
            yield diagnosis
        self._retried_stall = diagnosis, rules.graph.stalled[diagnosis.ranks[0]]

    def _take_progress(self, report: TelemetryReport) -> Iterator[Output]:
        """Note the node's completed steps, which prove that its earlier waits have ended."""
        ranks = range(report.first_rank, report.first_rank + report.local_world)
        self._ended_waits.merge(report.ended_waits)
        for rank in ranks:
            self._ended_waits.progressed(rank, report.steps_done)
        # The agents keep a copy, which survives the loss of the coordinator.
        ended_waits = self._ended_waits.known
        if ended_waits != report.ended_waits:
            yield Send(report.node, KnownWaits(self.epoch, ended_waits))

        if self._retried_stall is not None:
            diagnosis, state = self._retried_stall
            if state.rank in ranks and report.steps_done > state.steps_done:
                self._retried_stall = None
                name = f"{diagnosis.evidence['operation']} {diagnosis.evidence['sequence']}"
                waited_s = diagnosis.evidence["waited_s"]
                yield StallEnded(
                    f"the stall in {name} has ended after {waited_s:.0f} s, "
                    "and training continues without a restart"
                )

    def _judge_idle_ranks(self, quiet: list[QuietRank]) -> Diagnosis | None:
        """Return the verdict on idle ranks, or on the cut link that keeps restarted ranks idle."""
        fault = self._probes.fault
        if self._unresolved_hang is None or fault is None or not fault.cut:
            return self._idle.judge(quiet)
        was_link_named = bool(self._unresolved_hang.links)
        if was_link_named and self._in_transit_s:
            return None  # a collective of the first step has a timeout of its own
        return self._idle.behind_cut_link(quiet, fault, was_link_named)

    def close(self) -> Iterator[TimeLost]:
        """End the generation, and with it the verdicts on slowness.  A second call does nothing."""
        if not self.ended:
            self.ended = True
            yield from self._end_slowdowns()

    def _end_slowdowns(self) -> Iterator[TimeLost]:
        yield from self._stragglers.close()
        yield from self._loads.close()
        yield from self._transfers.close()

    def _take_report(self, now_s: float, report: TelemetryReport) -> Iterator[Output]:
        """Store a node's report, and pass its counts, digests and step times to their rules."""
        if report.node not in self._reports:
            ranks = range(report.first_rank, report.first_rank + report.local_world)
            self.node_of.update(dict.fromkeys(ranks, report.node))
        self._reports[report.node] = now_s, report
        self.step_s = report.step_s or self.step_s
        if report.stalled:
            self._stalled_nodes.add(report.node)
        else:
            self._stalled_nodes.discard(report.node)
        if report.quiet:
            self._quiet_nodes.add(report.node)
        else:
            self._quiet_nodes.discard(report.node)
        self._counts.add(report)
        yield from self._take_progress(report)

        for digest in report.digests:
            if diagnosis := self.corruption.digest(digest):
                if diagnosis.failures:  # the replicas differ because a rank skipped a collective
                    yield from self._emit_hang(diagnosis)
                    return
                yield diagnosis

        # A step can be judged only if all ranks have timed it.
        times_alone = self._has_rank_timing_alone(report)
        if times_alone and self._timing_orders.is_due(now_s, self._last_step, undecided=True):
            yield TimeSteps(tuple(self._reports))
        for row in sorted(report.steps, key=lambda row: row.step):
            yield from self._follow_step_source(row, report)
            if row.step > self._last_step and row.without_session == self.without_session:
                yield from self._add_step(now_s, row)

    def _follow_step_source(self, row: StepTimes, report: TelemetryReport) -> Iterator[TimeLost]:
        """Track whether the timed steps come from a Session or from a script without one.

        A script may take steps of its own before it creates a Session.  The Session counts its
        steps anew, so the tests then start afresh.
        """
        if self.without_session and not row.without_session:
            yield from self._end_slowdowns()
            self._forget_steps()
            self.without_session = False
            self._step_offset = 0
        elif row.without_session and self._last_step < 0 and not self._open_steps:
            self.without_session = True
        if self.without_session:
            self._step_offset = max(self._step_offset, report.step_offset)

    def _has_rank_timing_alone(self, report: TelemetryReport) -> bool:
        """Whether a rank has noticed a slowdown, and has been timing steps that others have not."""
        rank = next((row.rank for row in report.steps if row.in_slowdown), None)
        if rank is None:
            return False
        return sum(rank in rows for rows in self._open_steps.values()) >= _UNMATCHED_STEPS

    def _add_step(self, now_s: float, row: StepTimes) -> Iterator[Output]:
        """Store one rank's times, and run the tests for slowness once the step has all ranks'."""
        rows = self._open_steps.setdefault(row.step, {})
        rows[row.rank] = row
        if len(rows) != self._world_size:
            if len(self._open_steps) > _OPEN_STEPS_MAX:
                del self._open_steps[min(self._open_steps)]
            return

        # `span` counts the steps since the previous judged one, and `weight` the steps that this
        # one stands for as evidence.  A rank reports only every 2nd, 4th, ... of very short steps.
        span = min(row.step - self._last_step, _SPAN_MAX) if self._last_step >= 0 else 1
        stands_for = max(times.stands_for or span for times in rows.values())
        weight = min(span, _WEIGHT_MAX, stands_for)
        self._last_step = row.step
        self._unresolved_hang = None
        self._open_steps = {s: later for s, later in self._open_steps.items() if s > row.step}
        if not self.judges_slowness:
            return

        all_times = [rows[rank] for rank in sorted(rows)]
        if self._step_offset:
            all_times = [replace(times, step=times.step + self._step_offset) for times in all_times]
        yield from self._stragglers.step(all_times, weight, span)
        if has_load(all_times) or self._loads.undecided:
            yield from self._loads.step(all_times, weight, span)
        yield from self._transfers.step(all_times, weight, span)

        undecided = any(test.undecided for test in (self._stragglers, self._loads, self._transfers))
        if self._timing_orders.is_due(now_s, row.step, undecided):
            yield TimeSteps(tuple(self._reports))

    def _hang_rules(self, now_s: float) -> HangRules:
        """Build the wait-for graph and its rules for this moment, and update ``_in_transit_s``."""
        config = self._config
        reports = self._fresh_reports(now_s, self._stalled_nodes | self._quiet_nodes)
        stalled = {state.rank: state for report in reports for state in report.stalled}
        step_s = max((report.step_s for report in reports if report.stalled), default=0.0)
        without_session = any(report.without_session for report in reports)
        make_rules: Callable[..., HangRules] = HangRules
        if without_session:
            # Such a script's phases are unknown, so its rules take every rank to be in a step.
            stalled = {rank: replace(state, phase=Phase.STEP) for rank, state in stalled.items()}
            lost_gpus = {report.node: report.lost_gpus for report in reports if report.lost_gpus}
            make_rules = partial(ScriptHangRules, lost_gpus=lost_gpus)

        graph = WaitGraph(stalled)
        self._in_transit_s = max(
            (min(stalled[r].stalled_s for r in wait.members) for wait in graph.stuck_in_transit()),
            default=0.0,
        )
        # Only a probe that began during this stall says anything about it.
        is_probe_fresh = self._probes.conclusive_began_s >= now_s - self._in_transit_s
        return make_rules(
            config=config,
            graph=graph,
            node_of=self.node_of,
            timeout_s=hang_timeout_s(config, step_s, without_session),
            link_fault=self._probes.fault if is_probe_fresh else None,
            probed=is_probe_fresh or len(self._reports) < 2,  # a single node has no links
            hangs=self._hangs,
            earlier_step_s=self._earlier_step_s,
            step=max(self._counts.newest, self._last_step + self._step_offset + 1),
            world_size=self._world_size,
            ended_waits=self._ended_waits,
            step_s=step_s,
            probes_longer=self._probes.time_factor > 1,
        )

    def _quiet_ranks(self, now_s: float) -> list[QuietRank]:
        reports = self._fresh_reports(now_s, self._quiet_nodes)
        return [state for report in reports for state in report.quiet]

    def _fresh_reports(self, now_s: float, nodes: set[int]) -> list[TelemetryReport]:
        """Return the newest report of each of these nodes, unless the node has fallen silent.

        The ranks of a silent node then count as making progress, so ``hangs.py`` does not blame
        them.  If the node stays silent, its lease expires and ends the generation.
        """
        return [
            report
            for heard_s, report in (self._reports[node] for node in nodes)
            if now_s - heard_s <= _STALE_POLLS * self._poll_s
        ]

    def _emit_hang(self, diagnosis: Diagnosis) -> Iterator[Output]:
        """Yield a verdict on a hang or a mismatch, unless it repeats an earlier one.

        A verdict with failures restarts the ranks, so it ends this generation.  In a job that is
        only watched, ``left_out`` follows the hang instead.
        """
        if diagnosis.failures and self.left_out is not None:
            reports = (report for _, report in self._reports.values())
            yield from self.left_out.add(self._counts.traced(diagnosis), reports)
        elif diagnosis.failures:
            is_in_network = diagnosis.syndrome is Syndrome.COMMUNICATION_HANG
            self._unresolved_hang = diagnosis if is_in_network else None
            yield self._counts.traced(diagnosis)
            yield from self.close()
        elif (diagnosis.ranks, diagnosis.step) not in self._reported_hangs:
            self._reported_hangs.add((diagnosis.ranks, diagnosis.step))
            yield diagnosis

    def _order_probe(self, now_s: float, urgent: bool) -> Iterator[Send]:
        """Order the agents to measure their links, unless ``_Probes.may_begin`` says to wait."""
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

        number = self._probes.begin(now_s)
        nodes = list(addresses)
        for node in nodes:
            peers = tuple((peer, addresses[peer]) for peer in probe_peers(nodes, node))
            yield Send(node, ProbeOrder(self.epoch, number, peers, self._probes.time_factor))


class _TimingOrders:
    """Repeats the order to time every step while a test is undecided, but not for ever."""

    def __init__(self) -> None:
        # The time and the step since which a test has been undecided.
        self._began: tuple[float, int] | None = None
        self._ordered_s = -math.inf

    def is_due(self, now_s: float, step: int, undecided: bool) -> bool:
        """Return whether to send the order now.  If so, it counts as sent."""
        if not undecided:
            self._began = None
            return False
        self._began = self._began or (now_s, step)
        began_s, began_step = self._began
        if now_s - began_s > _ORDERING_S_MAX and step - began_step > _ORDERING_STEPS_MAX:
            return False
        if now_s - self._ordered_s < _ORDER_EVERY_S:
            return False
        self._ordered_s = now_s
        return True


class _Probes:
    """Runs one probe of the links at a time, and fewer of them while they find nothing."""

    def __init__(self) -> None:
        self.fault: LinkFault | None = None  # what the newest finished probe has found
        # The start of the newest probe that has found a fault, or has measured from every node.
        self.conclusive_began_s = -math.inf
        # Multiplies the time limits of the current or next probe.  Above 1, the probe is a repeat.
        self.time_factor = 1
        self._round = 0  # the number of the newest probe
        self._began_s: float | None = None  # None: no probe is running
        self._results: dict[int, ProbeResult] = {}  # by node
        self._finished_s = -math.inf
        self._fruitless_probes = 0  # in a row

    def may_begin(self, now_s: float, urgent: bool) -> bool:
        """Return whether a probe may begin.  An ``urgent`` or repeated one skips the pause."""
        if self._began_s is not None:
            return False
        doublings = self._fruitless_probes - _QUICK_PROBES
        pause_s = min(_PROBE_PAUSE_S_MIN * 2 ** min(doublings, 10), _PROBE_PAUSE_S_MAX)
        # If no probe has been wanted for this long, the request is about a new suspicion.
        if now_s - self._finished_s > 2 * pause_s + _PROBE_S_MAX:
            self._fruitless_probes = 0
            self.time_factor = 1
        urgent = urgent or self.time_factor > 1
        return urgent or doublings < 0 or now_s - self._finished_s >= pause_s

    def begin(self, now_s: float) -> int:
        """Start a probe, and return its number."""
        self._round += 1
        self._began_s = now_s
        self._results = {}
        return self._round

    def add(self, now_s: float, result: ProbeResult) -> None:
        """Store an agent's answer, unless its probe has finished already."""
        # A replay with other settings may meet the answer to a probe that it has not ordered.
        if result.round > self._round:
            self.begin(now_s)
            self._round = result.round
        if result.round == self._round and self._began_s is not None:
            self._results[result.node] = result

    def finish(self, now_s: float, nodes: int) -> dict[Link, float] | None:
        """End the probe if all ``nodes`` have answered or its time is up, and return its delays.

        Returns None if no probe ends, if it has to be repeated, or if it has measured nothing.
        """
        began_s = self._began_s
        timeout_s = self.time_factor * _PROBE_S_MAX
        if began_s is None or (len(self._results) < nodes and now_s - began_s < timeout_s):
            return None
        delays = delay_matrix(self._results.values())
        self.fault = locate(delays)
        self._began_s = None
        self._finished_s = now_s

        # An agent on a busy host can spoil a measurement, which is then repeated with more time.
        is_spoiled = self.fault is None and needs_more_time(self._results.values(), delays)
        if is_spoiled and self.time_factor < _TIME_FACTOR_MAX:
            self.time_factor *= 2
            return None

        self.time_factor = 1
        self._fruitless_probes = 0 if self.fault is not None else self._fruitless_probes + 1
        # If an agent was not running, a probe without a fault proves nothing, and is repeated.
        if self.fault is not None or len({sender for sender, _ in delays}) == nodes:
            self.conclusive_began_s = began_s
        return delays or None
