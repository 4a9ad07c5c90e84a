"""Notices that collectives have become slow, and names the link once a probe has located it.

The rank that enters a collective last waits for nobody, so the shortest wait of any rank in a step
is the time that the transfers took.  A straggler does not change it; a slow link does.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterator, Mapping, Sequence

from ftrain.comms.protocol.diagnosis_messages import StepTimes
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis, Location, Syndrome, TimeLost
from ftrain.recovery.protocol.diagnosis.links import LinkFault
from ftrain.recovery.protocol.diagnosis.stragglers import REPORT_LOSS_EVERY_S

_BASELINE_STEPS = (8, 128)
_EXCESS_S_MIN = 0.004
_SUSPECT_S = 0.5  # of slow steps, before a probe is worth its cost
_UNLOCATED = (30.0, 20)  # seconds and steps after which it is reported without a link
_RECOVERED = (3.0, 10)  # seconds and steps without a slow one
_BOUND_SHARE = 0.5  # of the first steps: if transfers take more, a link may have always been slow


class _Recent:
    """The newest values, also kept in order, since their median is needed at every step."""

    def __init__(self) -> None:
        self._values: deque[float] = deque()
        self._ordered: list[float] = []

    def __len__(self) -> int:
        return len(self._values)

    def add(self, value: float) -> None:
        if len(self._values) == _BASELINE_STEPS[1]:
            del self._ordered[bisect_left(self._ordered, self._values.popleft())]
        self._values.append(value)
        insort(self._ordered, value)

    @property
    def median(self) -> float:
        middle = len(self._ordered) // 2
        return (self._ordered[middle] + self._ordered[~middle]) / 2


class TransferRules:
    """Follows the steps of one generation of ranks."""

    def __init__(self, slow_ratio: float, node_of: Mapping[int, int]) -> None:
        self._margin = slow_ratio - 1
        self._node_of = node_of
        self._transfers_s, self._totals_s = _Recent(), _Recent()  # of the steps that were not slow
        self._verdict: Diagnosis | None = None
        self._step = 0
        self._checked_start = False
        self._reset()

    def _reset(self) -> None:
        self._verdict = None
        self._since_step = -1
        self._slow_steps = self._normal_steps = 0
        self._slow_s = self._normal_s = self._span_s = self._excess_s = self._starved_s = 0.0
        self._lost_s = self._unreported_s = 0.0

    @property
    def suspect(self) -> bool:
        """Whether transfers have been slow lately, for no known reason."""
        costly = self._excess_s > self._margin * (self._span_s - self._excess_s)
        return self._verdict is None and self._slow_s >= _SUSPECT_S and costly

    @property
    def wants_probe(self) -> bool:
        """Whether the links should be measured."""
        return self.suspect or self._slow_from_start

    @property
    def _slow_from_start(self) -> bool:
        if self._checked_start or len(self._totals_s) < _BASELINE_STEPS[0]:
            return False
        return self._transfers_s.median > max(
            _BOUND_SHARE * self._totals_s.median, 10 * _EXCESS_S_MIN
        )

    @property
    def undecided(self) -> bool:
        """Whether a link has a verdict, or transfers have been slow more than once."""
        return self._verdict is not None or (self.suspect and self._slow_steps > 1)

    def step(
        self, rows: Sequence[StepTimes], weight: int, span: int = 0
    ) -> Iterator[Diagnosis | TimeLost]:
        """Take one step of all ranks; ``weight`` and ``span`` are as for the stragglers."""
        if self._verdict is not None:
            weight = max(weight, span)
        transfer_s = min(row.waiting_s for row in rows)
        total_s = min(row.total_s for row in rows)
        self._step = rows[0].step
        excess_s, slow = 0.0, False
        if len(self._totals_s) >= _BASELINE_STEPS[0]:
            excess_s = transfer_s - self._transfers_s.median
            slow = excess_s > max(_EXCESS_S_MIN, self._margin * (total_s - excess_s))
        if slow:
            self._since_step = self._since_step if self._since_step >= 0 else self._step
            self._slow_steps, self._normal_steps, self._normal_s = self._slow_steps + 1, 0, 0.0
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
            yield from self._follow()

    def probed(self, fault: LinkFault | None, stalled: bool) -> Iterator[Diagnosis]:
        """A probe has ended; ``stalled``: the ranks are waiting for a transfer right now."""
        # Steps that have become slower than the first ones have those to be compared with.
        from_start = self._slow_from_start and not self.suspect
        self._checked_start |= self._slow_from_start
        if fault is None or self._verdict is not None:
            return
        # A link that is cut while the ranks wait becomes a hang, unless it comes back.
        if not (self.suspect or from_start or (stalled and not fault.cut)):
            return
        since = self._since_step if self._since_step >= 0 else 0 if from_start else self._step + 1
        how = "loses its connection at times" if fault.cut else _rate(fault.bytes_per_s)
        ranks = tuple(sorted(rank for rank, node in self._node_of.items() if node in fault.nodes))
        self._since_step, self._normal_steps, self._normal_s = since, 0, 0.0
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
        if from_start:  # without a healthy step, neither its cost nor its end can be told
            self._reset()
        else:
            self._verdict = verdict
        yield verdict

    def close(self) -> Iterator[TimeLost]:
        """The generation has ended, and its verdict with it."""
        if self._verdict is not None:
            yield TimeLost(self._verdict, self._lost_s, ended=True)

    def _follow(self) -> Iterator[Diagnosis | TimeLost]:
        ended = self._normal_s >= _RECOVERED[0] and self._normal_steps >= _RECOVERED[1]
        if self._verdict is not None:
            if ended or self._unreported_s >= REPORT_LOSS_EVERY_S:
                yield TimeLost(self._verdict, self._lost_s, ended)
                self._lost_s = self._unreported_s = 0.0
        elif self._excess_s <= self._margin / 2 * (self._span_s - self._excess_s):
            ended = True  # scattered slow steps must not dilute a later slowdown
        elif self._lasts_unexplained():
            share = self._span_s / (self._span_s - self._excess_s)
            self._verdict = Diagnosis(
                syndrome=Syndrome.COMMUNICATION_SLOW,
                text=f"collectives have made the steps {share:.1f}× longer since step "
                f"{self._since_step}, and no single rank or link is slow",
                location=Location.UNKNOWN,
                step=self._since_step,
                evidence=self._evidence(),
            )
            yield self._verdict
        if ended:
            self._reset()

    def _lasts_unexplained(self) -> bool:
        lasting = self._slow_s >= _UNLOCATED[0] and self._slow_steps >= _UNLOCATED[1]
        steady = self._slow_s >= 0.9 * self._span_s
        return lasting and steady and self._starved_s < self._excess_s / 2

    def _evidence(self) -> dict[str, object]:
        return {"slow_steps": self._slow_steps, "excess_s": round(self._excess_s, 6)}


def _rate(bytes_per_s: float) -> str:
    return f"carries only {bytes_per_s / 1e6:.2g} MB/s"
