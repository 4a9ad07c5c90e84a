"""Finds ranks that keep taking longer than their peers, outside collectives.

A step is late for a rank if its own time exceeds the expected time by enough to lengthen the step
by ``slow_ratio``.  Uneven work makes some steps late on every rank, so a CUSUM test decides whether
a run of late steps is more than the other ranks' rate of late steps explains.  ``intermittent.py``
adds the test for ranks that are late in fewer steps.

Slow means slower for the same work.  A rank with a larger batch, or with more data from
all-to-alls, is expected to take longer in proportion.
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

REPORT_LOSS_EVERY_S = 10.0
_EXCESS_S_MIN = 0.002
_LATE_WHEN_SLOW = 0.9  # share of a slow rank's steps that are late
_LATE_BY_CHANCE = (0.1, 0.7)  # bounds on that share for a healthy rank
_SCORE = 15.0  # log-likelihood ratio for a verdict: 7 late steps in a row if no other rank has any
_UNDECIDED_SCORE = 6.0  # three of them; from here on a sample of the steps is too slow
_DURATION_S = 1.5  # of the run of late steps
_CPU_WAIT_DURATION_S = 15.0  # the same if the rank only lacks a core, as happens on a busy host
_RECOVERED_STEPS = 10  # on time, and for `_DURATION_S`
_RECOVERED_GAPS = 3  # times the longest run of steps on time before an intermittent verdict
_BASELINE_STEPS = (8, 64)
_RECENT_STEPS = 32
_OUTLIERS_ONE_IN = 8  # of a baseline's steps, at each end


class Expected(NamedTuple):
    """How long a step should take a rank."""

    busy_s: float
    loading_s: float
    load: float = 1.0  # the factor in `busy_s` that is for more data from all-to-alls


@dataclass(frozen=True, slots=True)
class Late:
    """By how much one step of a rank was late."""

    excess_s: float
    ratio: float  # of its own time to the expected time
    loading_s: float  # of the excess
    cpu_wait_s: float
    load: float


@dataclass(slots=True)
class Track:
    """The test's state for one rank."""

    late_rate: float = 0.0
    score: float = 0.0
    since_step: int = 0
    duration_s: float = 0.0
    lost_s: float = 0.0  # not yet reported
    unreported_s: float = 0.0
    on_time_steps: int = 0
    on_time_s: float = 0.0
    recovered_steps: int = _RECOVERED_STEPS
    verdict: Diagnosis | None = None
    verdicts: int = 0  # so far
    recent: deque[Late] = field(default_factory=lambda: deque(maxlen=_RECENT_STEPS))
    baseline: deque[StepTimes] = field(default_factory=lambda: deque(maxlen=_BASELINE_STEPS[1]))


class StragglerRules:
    """Follows the steps of one generation of ranks."""

    def __init__(self, slow_ratio: float, node_of: Mapping[int, int]) -> None:
        self._margin = slow_ratio - 1
        self._node_of = node_of
        self._tracks: dict[int, Track] = defaultdict(Track)
        self._delay_tests: dict[int, DelayTest] = defaultdict(lambda: DelayTest(slow_ratio))
        self._steps = 0
        self._with_peers: set[int] = set()  # ranks that share their role

    @property
    def undecided(self) -> bool:
        """Whether a rank has a verdict, or has been late too often for chance."""
        least = _UNDECIDED_SCORE + math.log(max(2, len(self._tracks)) / 2)
        return any(track.verdict or track.score >= least for track in self._tracks.values())

    def step(
        self, rows: Sequence[StepTimes], weight: int, span: int = 0
    ) -> Iterator[Diagnosis | TimeLost]:
        """Take one step of all ranks, which stands for ``weight`` steps.

        For the cost of a rank that has its verdict, a sampled step stands for the ``span`` steps
        since the previous one.
        """
        roles: dict[int, list[StepTimes]] = defaultdict(list)
        for row in rows:
            roles[row.role].append(row)
        expected = self._expected(rows, roles)
        worst_s = max((row.busy_s - expected[row.rank].busy_s for row in rows), default=0.0)
        late = {row.rank: self._lateness(row, expected[row.rank]) for row in rows}
        rates = sum(self._tracks[row.rank].late_rate for row in rows)
        self._steps += 1
        for row in rows:
            track, by = self._tracks[row.rank], late[row.rank]
            chance = (rates - track.late_rate) / max(1, len(rows) - 1)
            chance = min(max(1.5 * chance, _LATE_BY_CHANCE[0]), _LATE_BY_CHANCE[1])
            steps = max(weight, span) if track.verdict else weight
            if by is not None and by.excess_s >= worst_s:  # the step waits for the slowest only
                track.lost_s += by.excess_s * steps
            if track.verdict is None:
                yield from self._test(track, row, by, chance, weight, len(rows))
            else:
                yield from self._follow(track, track.verdict, row.total_s * steps, by)
        yield from self._test_delays(roles, expected, weight)

    def _test_delays(
        self, roles: dict[int, list[StepTimes]], expected: dict[int, Expected], weight: int
    ) -> Iterator[Diagnosis]:
        for role, peers in roles.items():
            if len(peers) > 1 and (
                pattern := self._delay_tests[role].step(peers, expected, weight)
            ):
                self._delay_tests[role].forget(rank := pattern.delays[0].rank)
                if self._tracks[rank].verdict is None:
                    yield self._intermittent_verdict(rank, pattern, peers[0].without_session)

    def close(self) -> Iterator[TimeLost]:
        """The generation has ended, and its verdicts with it."""
        for track in self._tracks.values():
            if track.verdict is not None:
                yield TimeLost(track.verdict, track.lost_s, ended=True)

    def _expected(
        self, rows: Sequence[StepTimes], roles: Mapping[int, list[StepTimes]]
    ) -> dict[int, Expected]:
        """Each rank's expected own time and loading time: its role's, else its earlier ones."""
        expected = {}
        for peers in roles.values():
            usual = sorted(peers, key=lambda row: row.busy_s)[(len(peers) - 1) // 2]
            for row in peers if len(peers) > 1 else ():
                scale = max(1.0, row.batch_size / usual.batch_size) if usual.batch_size else 1.0
                load = max(1.0, _load(row, usual.received_bytes) / scale)
                if row.without_session and load == 1:
                    scale *= self._share_of_work(row.rank, usual.rank)
                expected[row.rank] = Expected(usual.busy_s * scale * load, usual.loading_s, load)
        self._with_peers = set(expected)
        if len(expected) < len(rows):
            earlier = {row.rank: self._usual(row) for row in rows}
            # What slows all ranks alike, such as longer sequences, is not one rank's fault.
            ratios = [row.busy_s / own_s for row in rows if (own_s := earlier[row.rank].busy_s)]
            scale = max(1.0, median_low(ratios or [1.0]))
            for rank in earlier.keys() - self._with_peers:
                expected[rank] = earlier[rank]._replace(busy_s=earlier[rank].busy_s * scale)
        return expected

    def _share_of_work(self, rank: int, peer: int) -> float:
        """Under 1 if ``rank`` has always been clearly faster.  Equal shapes may differ in work."""
        own_s = sorted(row.busy_s for row in self._tracks[rank].baseline)
        peer_s = sorted(row.busy_s for row in self._tracks[peer].baseline)
        if min(len(own_s), len(peer_s)) < _BASELINE_STEPS[0]:
            return 1.0
        longest_s = own_s[-1 - len(own_s) // _OUTLIERS_ONE_IN]
        shortest_s = peer_s[len(peer_s) // _OUTLIERS_ONE_IN]
        is_faster = longest_s * (1 + self._margin) < shortest_s
        return median(own_s) / median(peer_s) if is_faster else 1.0

    def _usual(self, row: StepTimes) -> Expected:
        baseline = self._tracks[row.rank].baseline
        if len(baseline) < _BASELINE_STEPS[0]:
            return Expected(row.busy_s, row.loading_s)
        load = _load(row, median(r.received_bytes for r in baseline)) if row.received_bytes else 1.0
        busy_s = median(r.busy_s for r in baseline)
        return Expected(busy_s * load, median(r.loading_s for r in baseline), load)

    def _lateness(self, row: StepTimes, expected: Expected) -> Late | None:
        excess_s = row.busy_s - expected.busy_s
        threshold_s = max(_EXCESS_S_MIN, self._margin * (row.total_s - excess_s))
        if excess_s <= threshold_s:
            return None
        starved_s = row.cpu_wait_s if excess_s - row.cpu_wait_s <= threshold_s / 2 else 0.0
        ratio = row.busy_s / max(expected.busy_s, 1e-6)
        return Late(excess_s, ratio, row.loading_s - expected.loading_s, starved_s, expected.load)

    def _test(
        self,
        track: Track,
        row: StepTimes,
        by: Late | None,
        chance: float,
        weight: int,
        ranks: int,
    ) -> Iterator[Diagnosis]:
        track.late_rate += ((by is not None) - track.late_rate) / min(self._steps + 4, 100)
        if by is None:
            track.baseline.append(row)
            track.score += math.log((1 - _LATE_WHEN_SLOW) / (1 - chance))
        else:
            if not track.recent:
                track.since_step = row.step
            track.recent.append(by)
            track.score += math.log(_LATE_WHEN_SLOW / chance)
        needed = _SCORE + math.log(ranks / 2)
        track.score = min(track.score, needed + 5)  # a short burst must not linger
        track.duration_s += row.total_s * weight
        if track.score <= 0:
            _reset(track)
        elif by is not None and track.score >= needed and track.duration_s >= _DURATION_S:
            starved = median(one.cpu_wait_s for one in track.recent) > 0
            if not starved or track.duration_s >= _CPU_WAIT_DURATION_S:
                track.verdicts += 1
                track.verdict = self._verdict(track, row, starved)
                track.late_rate = 0.0  # its late steps were no chance
                yield track.verdict

    def _follow(
        self, track: Track, verdict: Diagnosis, seconds: float, by: Late | None
    ) -> Iterator[TimeLost]:
        track.unreported_s += seconds
        track.on_time_steps = 0 if by else track.on_time_steps + 1
        track.on_time_s = 0.0 if by else track.on_time_s + seconds
        ended = track.on_time_steps >= track.recovered_steps and track.on_time_s >= _DURATION_S
        if ended or track.unreported_s >= REPORT_LOSS_EVERY_S:
            yield TimeLost(verdict, track.lost_s, ended)
            track.lost_s = track.unreported_s = 0.0
        if ended:
            _reset(track)
            for test in self._delay_tests.values():
                test.forget(verdict.ranks[0])

    def _verdict(self, track: Track, row: StepTimes, starved: bool) -> Diagnosis:
        excess_s = median(one.excess_s for one in track.recent)
        ratio = median(one.ratio for one in track.recent)
        loading = median(one.loading_s for one in track.recent) > excess_s / 2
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
        return "its peers" if row.rank in self._with_peers else "before"

    def _intermittent_verdict(
        self, rank: int, pattern: Pattern, without_session: bool
    ) -> Diagnosis:
        track, since_step, lost_s = self._tracks[rank], pattern.delays[0].step, pattern.lost_s
        section, where = _section(pattern.in_loading, without_session)
        steps = pattern.steps
        late_steps = min(steps, sum(one.weight for one in pattern.delays))
        ratio = pattern.duration_s / max(pattern.duration_s - lost_s, 1e-6)
        track.lost_s, track.late_rate = lost_s, 0.0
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


def _load(row: StepTimes, usual_bytes: float) -> float:
    """How many times the usual work a step has received; at least 1."""
    return max(1.0, row.received_bytes / max(1.0, usual_bytes))


def _section(in_loading: bool, without_session: bool) -> tuple[str, str]:
    """Where a rank loses its time, for the evidence and for the message."""
    if without_session:  # nothing tells its loading from its compute
        return "script", ""
    section = "data loading" if in_loading else "compute"
    return section, f" in {section}"


def _reset(track: Track) -> None:
    track.score = track.duration_s = track.lost_s = track.unreported_s = track.on_time_s = 0.0
    track.on_time_steps, track.recovered_steps, track.verdict = 0, _RECOVERED_STEPS, None
    track.recent.clear()
