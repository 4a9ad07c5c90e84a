"""Finds stragglers: ranks that keep taking longer than their peers, outside collectives.

A rank's *busy time* in a step is its data loading and compute.  Its *peers* are the ranks with the
same *role*, which hold the same part of the model.  The expected busy time is the median of those,
or for a rank without peers, the median of its own earlier steps.

A step is *late* for a rank if its busy time exceeds the expected time by enough to lengthen the
step by ``slow_ratio``.  Uneven work makes some steps late on every rank, so a CUSUM test decides
whether a run of late steps is more than the other ranks' rate of late steps explains.
``intermittent.py`` adds the test for ranks that are late in fewer steps.

Slow means slower for the same work.  A rank with a larger batch, or with more *load* (data from
all-to-alls), is expected to take longer in proportion.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median, median_low
from typing import NamedTuple

from ftrain.comms.protocol.diagnosis_messages import StepTimes
from ftrain.recovery.protocol.diagnosis.findings import (
    Diagnosis,
    Syndrome,
    TimeLost,
    name_ranks,
    nodes_of,
)
from ftrain.recovery.protocol.diagnosis.intermittent import DelayTest, Pattern

REPORT_LOSS_EVERY_S = 10.0  # seconds of training between two reports of a slowdown's cost
_EXCESS_S_MIN = 0.002  # a smaller excess never makes a step late

# The test compares two hypotheses about the share of a rank's steps that are late.
_LATE_WHEN_SLOW = 0.9  # that share for a slow rank
_LATE_BY_CHANCE_MIN = 0.1  # its bounds for a healthy rank
_LATE_BY_CHANCE_MAX = 0.7
# The log-likelihood ratio for a verdict: 7 late steps in a row, if no other rank has any.
_VERDICT_SCORE = 15.0
# From this ratio on, which is 3 such steps, a sample is too slow, and every step is timed.
_UNDECIDED_SCORE = 6.0
_DURATION_S = 1.5  # the run of late steps must also last this long
_CPU_WAIT_DURATION_S = 15.0  # the same if the rank only lacks a core, as happens on a busy host

# A verdict ends after this many steps on time, once they have lasted `_DURATION_S`.
_RECOVERED_STEPS = 10
# An intermittent verdict also needs this multiple of the longest gap between its delays.
_RECOVERED_GAPS = 3
_BASELINE_STEPS_MIN = 8  # before a rank's own earlier steps are used as a reference
_BASELINE_STEPS_MAX = 64
_RECENT_STEPS = 32  # the late steps from which a verdict takes its figures
_OUTLIERS_ONE_IN = 8  # one in this many of a baseline's steps is ignored at each end


class Expected(NamedTuple):
    """How long a step should take a rank."""

    busy_s: float
    loading_s: float
    load: float = 1.0  # the factor in `busy_s` that is for more data from all-to-alls


@dataclass(frozen=True, slots=True)
class Late:
    """By how much one step of a rank was late."""

    excess_s: float  # the busy time beyond the expected time
    ratio: float  # the busy time divided by the expected time
    loading_s: float  # the part of the excess that was in data loading
    cpu_wait_s: float  # the wait for a CPU core, if that explains the excess; else 0
    load: float  # as in `Expected`


@dataclass(slots=True)
class Track:
    """The test's state for one rank."""

    late_rate: float = 0.0  # a moving average of the share of late steps
    score: float = 0.0  # the CUSUM of log-likelihood ratios; above 0, a run of late steps is open
    since_step: int = 0  # the first step of that run
    duration_s: float = 0.0  # the length of that run
    lost_s: float = 0.0  # the time that the job has lost to this rank since the previous report
    unreported_s: float = 0.0  # the training time since that report
    on_time_steps: int = 0  # in a row, while the rank has a verdict
    on_time_s: float = 0.0  # their length
    recovered_steps: int = _RECOVERED_STEPS  # the steps on time that end the verdict
    verdict: Diagnosis | None = None
    verdicts: int = 0  # how many verdicts the CUSUM test has given
    # The newest late steps of the run, and the newest steps that were on time.
    recent: deque[Late] = field(default_factory=lambda: deque(maxlen=_RECENT_STEPS))
    baseline: deque[StepTimes] = field(default_factory=lambda: deque(maxlen=_BASELINE_STEPS_MAX))


class StragglerRules:
    """Tests the timed steps of one generation of ranks.  ``rules.py`` owns and feeds it."""

    def __init__(self, slow_ratio: float, node_of: Mapping[int, int]) -> None:
        self._margin = slow_ratio - 1
        self._node_of = node_of
        self._tracks: dict[int, Track] = defaultdict(Track)  # by rank
        # The tests for intermittent stragglers, by role.
        self._delay_tests: dict[int, DelayTest] = defaultdict(lambda: DelayTest(slow_ratio))
        self._steps = 0
        self._with_peers: set[int] = set()  # the ranks that share their role with another rank

    @property
    def undecided(self) -> bool:
        """Whether every step should be timed: a rank has a verdict, or is suspiciously late."""
        threshold = _UNDECIDED_SCORE + math.log(max(2, len(self._tracks)) / 2)
        return any(track.verdict or track.score >= threshold for track in self._tracks.values())

    def step(
        self, rows: Sequence[StepTimes], weight: int, span: int = 0
    ) -> Iterator[Diagnosis | TimeLost]:
        """Judge a step that all ranks have timed, and yield new verdicts and reports of cost.

        Args:
            rows: each rank's times in the step.
            weight: the number of steps that this one stands for in the test.
            span: the number of steps since the previous timed one.  Once a rank has its verdict,
                a sampled step stands for all of these in its cost.
        """
        roles: dict[int, list[StepTimes]] = defaultdict(list)
        for row in rows:
            roles[row.role].append(row)
        expected = self._expected(rows, roles)
        worst_s = max((row.busy_s - expected[row.rank].busy_s for row in rows), default=0.0)
        latenesses = {row.rank: self._lateness(row, expected[row.rank]) for row in rows}
        total_late_rate = sum(self._tracks[row.rank].late_rate for row in rows)
        self._steps += 1

        for row in rows:
            track = self._tracks[row.rank]
            lateness = latenesses[row.rank]
            # A healthy rank may be late somewhat more often than the other ranks are on average.
            others_rate = (total_late_rate - track.late_rate) / max(1, len(rows) - 1)
            chance = min(max(1.5 * others_rate, _LATE_BY_CHANCE_MIN), _LATE_BY_CHANCE_MAX)
            steps = max(weight, span) if track.verdict else weight
            # The step waits only for the slowest rank, so only that one is charged.
            if lateness is not None and lateness.excess_s >= worst_s:
                track.lost_s += lateness.excess_s * steps
            if track.verdict is None:
                yield from self._test_rank(track, row, lateness, chance, weight, len(rows))
            else:
                yield from self._follow_verdict(track, track.verdict, row.total_s * steps, lateness)

        yield from self._test_delays(roles, expected, weight)

    def _test_delays(
        self, roles: dict[int, list[StepTimes]], expected: dict[int, Expected], weight: int
    ) -> Iterator[Diagnosis]:
        """Run the test for intermittent stragglers in each role that has several ranks."""
        for role, peers in roles.items():
            if len(peers) < 2:
                continue
            pattern = self._delay_tests[role].step(peers, expected, weight)
            if pattern:
                rank = pattern.delays[0].rank
                self._delay_tests[role].forget(rank)
                if self._tracks[rank].verdict is None:
                    yield self._intermittent_verdict(rank, pattern, peers[0].without_session)

    def close(self) -> Iterator[TimeLost]:
        """Yield the last report of cost for each open verdict, when the generation ends."""
        for track in self._tracks.values():
            if track.verdict is not None:
                yield TimeLost(track.verdict, track.lost_s, ended=True)

    def _expected(
        self, rows: Sequence[StepTimes], roles: Mapping[int, list[StepTimes]]
    ) -> dict[int, Expected]:
        """Return each rank's expected times: its peers' median, or else its own earlier times."""
        expected = {}
        for peers in roles.values():
            if len(peers) < 2:
                continue
            usual = sorted(peers, key=lambda row: row.busy_s)[(len(peers) - 1) // 2]
            for row in peers:
                scale = max(1.0, row.batch_size / usual.batch_size) if usual.batch_size else 1.0
                # A larger batch brings more load too, which must not be allowed for twice.
                load = max(1.0, _load_ratio(row, usual.received_bytes) / scale)
                if row.without_session and load == 1:
                    scale *= self._share_of_work(row.rank, usual.rank)
                expected[row.rank] = Expected(usual.busy_s * scale * load, usual.loading_s, load)
        self._with_peers = set(expected)

        if len(expected) < len(rows):
            earlier = {row.rank: self._expected_from_baseline(row) for row in rows}
            # What slows all ranks alike, such as longer sequences, is not one rank's fault.
            ratios = [r.busy_s / earlier[r.rank].busy_s for r in rows if earlier[r.rank].busy_s]
            scale = max(1.0, median_low(ratios or [1.0]))
            for rank in earlier.keys() - self._with_peers:
                expected[rank] = earlier[rank]._replace(busy_s=earlier[rank].busy_s * scale)
        return expected

    def _share_of_work(self, rank: int, peer: int) -> float:
        """Return the usual ratio of the two ranks' busy times if ``rank`` is clearly faster, or 1.

        Without a Session, peers are only known to have parameters of equal shapes, and those don't
        prove equal work.  So a rank that has always been faster is expected to stay so.
        """
        own_s = sorted(row.busy_s for row in self._tracks[rank].baseline)
        peer_s = sorted(row.busy_s for row in self._tracks[peer].baseline)
        if min(len(own_s), len(peer_s)) < _BASELINE_STEPS_MIN:
            return 1.0
        longest_s = own_s[-1 - len(own_s) // _OUTLIERS_ONE_IN]
        shortest_s = peer_s[len(peer_s) // _OUTLIERS_ONE_IN]
        is_faster = longest_s * (1 + self._margin) < shortest_s
        return median(own_s) / median(peer_s) if is_faster else 1.0

    def _expected_from_baseline(self, row: StepTimes) -> Expected:
        """Return the rank's earlier median times, or this step's own while there are too few."""
        baseline = self._tracks[row.rank].baseline
        if len(baseline) < _BASELINE_STEPS_MIN:
            return Expected(row.busy_s, row.loading_s)
        load = 1.0
        if row.received_bytes:
            load = _load_ratio(row, median(times.received_bytes for times in baseline))
        busy_s = median(times.busy_s for times in baseline)
        return Expected(busy_s * load, median(times.loading_s for times in baseline), load)

    def _lateness(self, row: StepTimes, expected: Expected) -> Late | None:
        """Return by how much the step was late for this rank; None if it was on time."""
        excess_s = row.busy_s - expected.busy_s
        threshold_s = max(_EXCESS_S_MIN, self._margin * (row.total_s - excess_s))
        if excess_s <= threshold_s:
            return None
        starved_s = row.cpu_wait_s if excess_s - row.cpu_wait_s <= threshold_s / 2 else 0.0
        ratio = row.busy_s / max(expected.busy_s, 1e-6)
        return Late(excess_s, ratio, row.loading_s - expected.loading_s, starved_s, expected.load)

    def _test_rank(
        self,
        track: Track,
        row: StepTimes,
        lateness: Late | None,
        chance: float,
        weight: int,
        ranks: int,
    ) -> Iterator[Diagnosis]:
        """Add a step to the CUSUM test of a rank without a verdict, and yield one if it is due.

        ``chance`` is the probability that a healthy rank's step is late.  ``ranks`` is the number
        of ranks in the job.
        """
        track.late_rate += ((lateness is not None) - track.late_rate) / min(self._steps + 4, 100)
        if lateness is None:
            track.baseline.append(row)
            track.score += math.log((1 - _LATE_WHEN_SLOW) / (1 - chance))
        else:
            if not track.recent:
                track.since_step = row.step
            track.recent.append(lateness)
            track.score += math.log(_LATE_WHEN_SLOW / chance)

        # With more ranks under test, the threshold rises, so that false alarms stay as rare.
        needed = _VERDICT_SCORE + math.log(ranks / 2)
        track.score = min(track.score, needed + 5)  # a short burst must not linger
        track.duration_s += row.total_s * weight
        if track.score <= 0:
            _reset(track)
        elif lateness is not None and track.score >= needed and track.duration_s >= _DURATION_S:
            starved = median(late.cpu_wait_s for late in track.recent) > 0
            if not starved or track.duration_s >= _CPU_WAIT_DURATION_S:
                track.verdicts += 1
                track.verdict = self._verdict(track, row, starved)
                # Its late steps were no chance, so they must not excuse the other ranks' late
                # steps.
                track.late_rate = 0.0
                yield track.verdict

    def _follow_verdict(
        self, track: Track, verdict: Diagnosis, seconds: float, lateness: Late | None
    ) -> Iterator[TimeLost]:
        """Follow a named straggler for another ``seconds``: report its cost, and notice its end."""
        track.unreported_s += seconds
        track.on_time_steps = 0 if lateness else track.on_time_steps + 1
        track.on_time_s = 0.0 if lateness else track.on_time_s + seconds
        ended = track.on_time_steps >= track.recovered_steps and track.on_time_s >= _DURATION_S
        if ended or track.unreported_s >= REPORT_LOSS_EVERY_S:
            yield TimeLost(verdict, track.lost_s, ended)
            track.lost_s = 0.0
            track.unreported_s = 0.0
        if ended:
            _reset(track)
            for test in self._delay_tests.values():
                test.forget(verdict.ranks[0])

    def _verdict(self, track: Track, row: StepTimes, starved: bool) -> Diagnosis:
        """Return the verdict on a straggler.  ``starved`` means that it only lacks a CPU core."""
        excess_s = median(late.excess_s for late in track.recent)
        ratio = median(late.ratio for late in track.recent)
        loading = median(late.loading_s for late in track.recent) > excess_s / 2
        section, where = _section(loading, row.without_session)
        why = ", because it waits for a CPU core" if starved else ""
        text = (
            f"{name_ranks([row.rank], self._node_of)} has been {ratio:.1f}× slower than "
            f"{self._reference(row)}{where} since step {track.since_step}{why}"
        )
        return Diagnosis(
            syndrome=Syndrome.NONCOMMUNICATION_SLOW,
            text=text,
            ranks=(row.rank,),
            nodes=nodes_of([row.rank], self._node_of),
            step=track.since_step,
            evidence={
                "section": section,
                "ratio": round(ratio, 2),
                "excess_s": round(excess_s, 6),
                "steps": row.step - track.since_step + 1,
                "waits_for_cpu": starved,
            },
        )

    def _reference(self, row: StepTimes) -> str:
        """Name, for a message, what the rank is compared with."""
        return "its peers" if row.rank in self._with_peers else "before"

    def _intermittent_verdict(
        self, rank: int, pattern: Pattern, without_session: bool
    ) -> Diagnosis:
        """Give ``rank`` the verdict for a pattern of delays, and return it."""
        track = self._tracks[rank]
        since_step = pattern.delays[0].step
        lost_s = pattern.lost_s
        section, where = _section(pattern.in_loading, without_session)
        steps = pattern.steps
        late_steps = min(steps, sum(delay.weight for delay in pattern.delays))
        ratio = pattern.duration_s / max(pattern.duration_s - lost_s, 1e-6)

        track.lost_s = lost_s
        track.late_rate = 0.0
        gaps = (b.steps_before - a.steps_before for a, b in pairwise(pattern.delays))
        track.recovered_steps = max(_RECOVERED_STEPS, _RECOVERED_GAPS * max(gaps))
        track.verdict = Diagnosis(
            syndrome=Syndrome.NONCOMMUNICATION_SLOW,
            text=f"{name_ranks([rank], self._node_of)} has been slow{where} in {late_steps} "
            f"of {steps} steps since step {since_step}, which has cost {lost_s:.1f} s and made "
            f"training {ratio:.1f}× slower",
            ranks=(rank,),
            nodes=nodes_of([rank], self._node_of),
            step=since_step,
            evidence={
                "section": section,
                "ratio": round(ratio, 2),
                "excess_s": round(lost_s / steps, 6),
                "steps": steps,
                "late_steps": late_steps,
                "waits_for_cpu": False,
            },
        )
        return track.verdict


def _load_ratio(row: StepTimes, usual_bytes: float) -> float:
    """Return how many times the usual all-to-all data a step has received; at least 1."""
    return max(1.0, row.received_bytes / max(1.0, usual_bytes))


def _section(in_loading: bool, without_session: bool) -> tuple[str, str]:
    """Return where a rank loses its time: the name for the evidence, and the message's words."""
    if without_session:  # nothing tells its loading from its compute
        return "script", ""
    section = "data loading" if in_loading else "compute"
    return section, f" in {section}"


def _reset(track: Track) -> None:
    """End a rank's run of late steps and its verdict.  Its baseline and late rate stay."""
    track.score = 0.0
    track.duration_s = 0.0
    track.lost_s = 0.0
    track.unreported_s = 0.0
    track.on_time_s = 0.0
    track.on_time_steps = 0
    track.recovered_steps = _RECOVERED_STEPS
    track.verdict = None
    track.recent.clear()
