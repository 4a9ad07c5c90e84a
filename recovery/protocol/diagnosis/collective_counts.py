"""Finds the step in which the ranks began to call different numbers of collectives.

After a skipped collective, later ones may pair up across steps, so the hang or the difference
between replicas can come many steps after its cause.  The agents therefore report how many
collectives each rank had enqueued in the default group at the step boundaries.  Boundary N is the
point after N steps, so it ends step N - 1.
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

_OPEN_STEPS_MAX = 256  # boundaries that are kept while some node's counts for them are missing


def deviating(counts: Mapping[int, int]) -> tuple[tuple[int, ...], int]:
    """Return the ranks that lack the most common count, and that count.

    In a tie the higher count wins, so between two ranks the one that has made fewer calls is named.
    """
    votes = Counter(counts.values())
    usual = max(votes, key=lambda count: (votes[count], count))
    return tuple(sorted(rank for rank, count in counts.items() if count != usual)), usual


def unequal_counts(
    counts: Mapping[int, int], equal_at: int | None, boundary: int, node_of: Mapping[int, int]
) -> Diagnosis:
    """Return the verdict on ranks whose numbers of collectives differ, which restarts them.

    Args:
        counts: each rank's number of collectives at ``boundary``.
        equal_at: the last boundary at which the numbers were equal; None if it is not known.
    """
    ranks, usual = deviating(counts)
    own = counts[ranks[0]]
    step = boundary - 1
    when = f"in step {step}"
    if equal_at != step:
        when = f"{when} or earlier" if equal_at is None else f"in steps {equal_at} to {step}"

    odd_counts = sorted({counts[rank] for rank in ranks})
    how = " or ".join(dict.fromkeys("fewer" if n < usual else "more" for n in odd_counts))
    numbers = " or ".join(map(str, odd_counts))
    text = (
        f"{name_ranks(ranks, node_of)} called {how} collectives than the other ranks {when} "
        f"({numbers} collectives up to step {boundary}, not {usual})"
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
    """Compares the counts of one generation of ranks.

    It gives no verdict by itself.  ``rules.py`` passes other rules' verdicts through
    :meth:`traced`.
    """

    def __init__(self, world_size: int, node_of: Mapping[int, int]) -> None:
        self._world_size = world_size
        self._node_of = node_of
        self.newest = 0  # the newest boundary that any node has reported
        # By boundary and rank: the counts that not all nodes have reported yet.
        self._open_boundaries: dict[int, dict[int, int]] = {}
        self._equal_at: int | None = None  # the newest boundary with equal counts
        self._origin: Diagnosis | None = None  # describes the first unequal counts since then

    def add(self, report: TelemetryReport) -> None:
        """Store a node's counts, and compare each boundary that all nodes have reported."""
        ranks = range(report.first_rank, report.first_rank + report.local_world)
        for boundary, node_counts in report.counts:
            self.newest = max(self.newest, boundary)
            counts = self._open_boundaries.setdefault(boundary, {})
            # A node whose ranks all agree sends a single count.
            rank_counts = node_counts if node_counts[1:] else node_counts * len(ranks)
            counts.update(zip(ranks, rank_counts, strict=False))
            if len(counts) == self._world_size:
                self._compare(boundary, self._open_boundaries.pop(boundary))
            elif len(self._open_boundaries) > _OPEN_STEPS_MAX:
                del self._open_boundaries[min(self._open_boundaries)]

    def _compare(self, boundary: int, counts: dict[int, int]) -> None:
        if len(set(counts.values())) == 1:
            self._equal_at = boundary
            self._origin = None
        elif self._origin is None:
            self._origin = unequal_counts(counts, self._equal_at, boundary, self._node_of)

    def traced(self, found: Diagnosis) -> Diagnosis:
        """Trace a verdict on a mismatch back to the ranks and the step in which it began.

        Returns ``found`` unchanged if it has another syndrome, or if no unequal counts are known.
        """
        origin = self._origin
        if origin is None or found.syndrome is not Syndrome.MISMATCH:
            return found
        origin = replace(origin, evidence=found.evidence | origin.evidence)
        # Without a stalled operation, the ranks have run on, so their stacks would show nothing.
        if "operation" not in found.evidence:
            return origin
        text = f"{origin.text}; then {found.text}"
        failures = failures_of(FailureKind.DESYNC, origin.ranks, text, self._node_of)
        return replace(origin, text=text, failures=failures, stacks_of=found.stacks_of)
