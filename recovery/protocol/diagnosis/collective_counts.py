"""Finds the step in which the ranks began to call different numbers of collectives.

After a skipped collective, later ones may pair up across steps, so the hang or the difference
between replicas can come many steps after its cause.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

from ftrain.comms.protocol.diagnosis_messages import TelemetryReport
from ftrain.comms.protocol.messages import FailureKind
from ftrain.recovery.protocol.diagnosis.findings import (
    Diagnosis,
    Syndrome,
    failures_of,
    name_ranks,
    nodes_of,
)

_OPEN_STEPS_MAX = 256  # while a node's counts are missing


def deviating(counts: Mapping[int, int]) -> tuple[tuple[int, ...], int]:
    """The ranks without the usual count, and that count.  In a tie the higher one is usual."""
    votes = Counter(counts.values())
    usual = max(votes, key=lambda count: (votes[count], count))
    return tuple(sorted(rank for rank, count in counts.items() if count != usual)), usual


def unequal_counts(
    counts: Mapping[int, int], equal_at: int | None, boundary: int, node_of: Mapping[int, int]
) -> Diagnosis:
    """The verdict for the ranks' ``counts`` at ``boundary``; they were last equal ``equal_at``."""
    (ranks, usual), step = deviating(counts), boundary - 1
    own, when = counts[ranks[0]], f"in step {step}"
    if equal_at != step:
        when = f"{when} or earlier" if equal_at is None else f"in steps {equal_at} to {step}"
    text = (
        f"{name_ranks(ranks, node_of)} called {'fewer' if own < usual else 'more'} collectives "
        f"than the other ranks {when} ({own} collectives up to step {boundary}, not {usual})"
    )
    return Diagnosis(
        syndrome=Syndrome.MISMATCH,
        text=text,
        ranks=ranks,
        nodes=nodes_of(ranks, node_of),
        step=step,
        evidence={"collectives": own, "usual_collectives": usual},
        failures=failures_of(FailureKind.DESYNC, ranks, text, node_of),
    )


class CollectiveCounts:
    """Follows one generation of ranks.  It explains other rules' verdicts, and makes none."""

    def __init__(self, world_size: int, node_of: Mapping[int, int]) -> None:
        self._world_size, self._node_of = world_size, node_of
        self.newest = 0  # the newest boundary that any node has reported
        self._open: dict[int, dict[int, int]] = {}  # boundary -> rank -> collectives
        self._equal_at: int | None = None
        self._origin: Diagnosis | None = None

    def add(self, report: TelemetryReport) -> None:
        """Take a node's counts."""
        ranks = range(report.first_rank, report.first_rank + report.local_world)
        for boundary, local in report.counts:
            self.newest = max(self.newest, boundary)
            counts = self._open.setdefault(boundary, {})
            counts.update(zip(ranks, local if local[1:] else local * len(ranks), strict=False))
            if len(counts) == self._world_size:
                self._compare(boundary, self._open.pop(boundary))
            elif len(self._open) > _OPEN_STEPS_MAX:
                del self._open[min(self._open)]

    def _compare(self, boundary: int, counts: dict[int, int]) -> None:
        if len(set(counts.values())) == 1:
            self._equal_at, self._origin = boundary, None
        elif self._origin is None:
            self._origin = unequal_counts(counts, self._equal_at, boundary, self._node_of)

    def traced(self, found: Diagnosis) -> Diagnosis:
        """A mismatch with the ranks and the step in which it began, if those are known."""
        origin = self._origin
        if origin is None or found.syndrome is not Syndrome.MISMATCH:
            return found
        origin = replace(origin, evidence=found.evidence | origin.evidence)
        if "operation" not in found.evidence:  # the ranks have run on, so stacks show nothing
            return origin
        text = f"{origin.text}; then {found.text}"
        failures = failures_of(FailureKind.DESYNC, origin.ranks, text, self._node_of)
        return replace(origin, text=text, failures=failures, stacks_of=found.stacks_of)
