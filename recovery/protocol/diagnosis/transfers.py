"""Notices that collectives have become slow, and names the link once a probe has located it.

The rank that enters a collective last waits for nobody, so the shortest wait of any rank in a step
is the time that the transfers took.  A straggler does not change it; a slow link does.

1. A step is *slow* if its transfer time exceeds the usual one by enough to lengthen the step by
   ``slow_ratio``.  The first slow step opens a *slowdown*.
2. If the slowdown lasts, ``wants_probe`` makes ``rules.py`` have the agents measure their links.
3. A fault that the probe finds becomes the verdict.  Without one, a long slowdown gets a verdict
   with an unknown location.
4. The verdict's cost is reported regularly, until the steps are normal again.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterator, Mapping, Sequence

from ftrain.comms.protocol.diagnosis_messages import StepTimes
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis, Location, Syndrome, TimeLost
from ftrain.recovery.protocol.diagnosis.links import LinkFault
from ftrain.recovery.protocol.diagnosis.stragglers import REPORT_LOSS_EVERY_S

_BASELINE_STEPS_MIN = 8  # normal steps before any step is judged
_BASELINE_STEPS_MAX = 128  # the newest normal steps, whose median is the usual time
_EXCESS_S_MIN = 0.004  # a smaller excess never makes a step slow
_SUSPECT_S = 0.5  # slow steps must add up to this before a probe is worth its cost
# After this many slow steps and seconds, a slowdown is reported without a link.
_UNLOCATED_STEPS = 20
_UNLOCATED_S = 30.0
# After this many normal steps and seconds in a row, a slowdown is over.
_RECOVERED_STEPS = 10
_RECOVERED_S = 3.0
# If transfers usually take more than this share of a step, a link may have been slow all along.
_SLOW_START_SHARE = 0.5


class _Recent:
    """The newest values, also kept in order, since their median is needed at every step."""

    def __init__(self) -> None:
        self._values: deque[float] = deque()
        self._ordered: list[float] = []

    def __len__(self) -> int:
        return len(self._values)

    def add(self, value: float) -> None:
        if len(self._values) == _BASELINE_STEPS_MAX:
            del self._ordered[bisect_left(self._ordered, self._values.popleft())]
        self._values.append(value)
        insort(self._ordered, value)

    @property
    def median(self) -> float:
        middle = len(self._ordered) // 2
        # `~middle` counts from the other end.  With an odd length, both are the same element.
        return (self._ordered[middle] + self._ordered[~middle]) / 2


class TransferRules:
    """Tests the transfer times of one generation of ranks.  ``rules.py`` owns and feeds it."""

    def __init__(self, slow_ratio: float, node_of: Mapping[int, int]) -> None:
        self._margin = slow_ratio - 1
        self._node_of = node_of
        # The transfer times and the lengths of the newest normal steps.
        self._transfers_s = _Recent()
        self._totals_s = _Recent()
        self._verdict: Diagnosis | None = None
        self._step = 0  # the newest one
        self._checked_start = False  # a probe has looked for a link that was slow all along
        self._reset()

    def _reset(self) -> None:
        """Forget the current slowdown and its verdict."""
        self._verdict = None
        self._since_step = -1  # its first step; -1: there is no slowdown
        self._span_s = 0.0  # the length of all of its steps
        # Its slow steps: their number, their length, their transfer time beyond the usual one, and
        # the time for which a rank has waited for a CPU core in them.
        self._slow_steps = 0
        self._slow_s = 0.0
        self._excess_s = 0.0
        self._starved_s = 0.0
        # The normal steps since the last slow one.
        self._normal_steps = 0
        self._normal_s = 0.0
        # The time lost, and the time trained, since the previous report of its cost.
        self._lost_s = 0.0
        self._unreported_s = 0.0

    @property
    def suspect(self) -> bool:
        """Whether transfers have been slow lately, for no known reason."""
        is_costly = self._excess_s > self._margin * (self._span_s - self._excess_s)
        return self._verdict is None and self._slow_s >= _SUSPECT_S and is_costly

    @property
    def wants_probe(self) -> bool:
        """Whether the links should be measured."""
        return self.suspect or self._slow_from_start

    @property
    def _slow_from_start(self) -> bool:
        """Whether even the normal steps mostly transfer, and no probe has looked into that."""
        if self._checked_start or len(self._totals_s) < _BASELINE_STEPS_MIN:
            return False
        threshold_s = max(_SLOW_START_SHARE * self._totals_s.median, 10 * _EXCESS_S_MIN)
        return self._transfers_s.median > threshold_s

    @property
    def undecided(self) -> bool:
        """Whether every step should be timed: there is a verdict, or a repeated suspicion."""
        return self._verdict is not None or (self.suspect and self._slow_steps > 1)

    def step(
        self, rows: Sequence[StepTimes], weight: int, span: int = 0
    ) -> Iterator[Diagnosis | TimeLost]:
        """Judge a step that all ranks have timed.  The arguments are as in ``StragglerRules``."""
        if self._verdict is not None:
            weight = max(weight, span)
        transfer_s = min(row.waiting_s for row in rows)
        total_s = min(row.total_s for row in rows)
        self._step = rows[0].step
        excess_s = 0.0
        is_slow = False
        if len(self._totals_s) >= _BASELINE_STEPS_MIN:
            excess_s = transfer_s - self._transfers_s.median
            is_slow = excess_s > max(_EXCESS_S_MIN, self._margin * (total_s - excess_s))

        if is_slow:
            if self._since_step < 0:
                self._since_step = self._step
            self._slow_steps += 1
            self._normal_steps = 0
            self._normal_s = 0.0
            self._slow_s += total_s * weight
            self._excess_s += excess_s * weight
            self._lost_s += excess_s * weight
            self._starved_s += max(row.cpu_wait_s for row in rows) * weight
        else:
            self._transfers_s.add(transfer_s)
            self._totals_s.add(total_s)
            self._normal_steps += 1
            self._normal_s += total_s * weight

        if self._since_step >= 0:
            self._span_s += total_s * weight
            self._unreported_s += total_s * weight
            yield from self._follow_slowdown()

    def probed(self, fault: LinkFault | None, stalled: bool) -> Iterator[Diagnosis]:
        """Take the result of a probe, and yield a verdict if its ``fault`` slows the job.

        ``stalled`` says that the ranks are waiting for a transfer right now.
        """
        # If the steps have become slower since the start, the first steps are their reference.
        from_start = self._slow_from_start and not self.suspect
        self._checked_start |= self._slow_from_start
        if fault is None or self._verdict is not None:
            return
        # A link that is cut while the ranks wait becomes a hang, unless it comes back.
        if not (self.suspect or from_start or (stalled and not fault.cut)):
            return

        if self._since_step >= 0:
            since = self._since_step
        elif from_start:
            since = 0
        else:
            since = self._step + 1  # the step in which the ranks are stalled
        how = "loses its connection at times" if fault.cut else _rate_text(fault.bytes_per_s)
        ranks = tuple(sorted(rank for rank, node in self._node_of.items() if node in fault.nodes))
        self._since_step = since
        self._normal_steps = 0
        self._normal_s = 0.0
        verdict = Diagnosis(
            syndrome=Syndrome.COMMUNICATION_SLOW,
            text=f"{fault.name} {how}, which has slowed the collectives since step {since}",
            location=fault.location,
            ranks=ranks,
            nodes=fault.nodes,
            links=fault.links,
            step=since,
            evidence=self._evidence() | {"bytes_per_s": round(fault.bytes_per_s)},
        )
        # Without a healthy step to compare with, neither the fault's cost nor its end can be told.
        if from_start:
            self._reset()
        else:
            self._verdict = verdict
        yield verdict

    def close(self) -> Iterator[TimeLost]:
        """Yield the last report of an open verdict's cost, when the generation ends."""
        if self._verdict is not None:
            yield TimeLost(self._verdict, self._lost_s, ended=True)

    def _follow_slowdown(self) -> Iterator[Diagnosis | TimeLost]:
        """After each step of a slowdown: report its cost, give it a verdict, or end it."""
        ended = self._normal_s >= _RECOVERED_S and self._normal_steps >= _RECOVERED_STEPS
        if self._verdict is not None:
            if ended or self._unreported_s >= REPORT_LOSS_EVERY_S:
                yield TimeLost(self._verdict, self._lost_s, ended)
                self._lost_s = 0.0
                self._unreported_s = 0.0
        elif self._excess_s <= self._margin / 2 * (self._span_s - self._excess_s):
            ended = True  # scattered slow steps must not dilute a later slowdown
        elif self._lasts_unexplained():
            ratio = self._span_s / (self._span_s - self._excess_s)
            self._verdict = Diagnosis(
                syndrome=Syndrome.COMMUNICATION_SLOW,
                text=f"collectives have made the steps {ratio:.1f}× longer since step "
                f"{self._since_step}, and no single rank or link is slow",
                location=Location.UNKNOWN,
                step=self._since_step,
                evidence=self._evidence(),
            )
            yield self._verdict
        if ended:
            self._reset()

    def _lasts_unexplained(self) -> bool:
        """Whether the slowdown is long and steady, and a lack of CPU cores does not explain it."""
        is_long = self._slow_s >= _UNLOCATED_S and self._slow_steps >= _UNLOCATED_STEPS
        is_steady = self._slow_s >= 0.9 * self._span_s
        return is_long and is_steady and self._starved_s < self._excess_s / 2

    def _evidence(self) -> dict[str, object]:
        return {"slow_steps": self._slow_steps, "excess_s": round(self._excess_s, 6)}


def _rate_text(bytes_per_s: float) -> str:
    return f"carries only {bytes_per_s / 1e6:.2g} MB/s"
