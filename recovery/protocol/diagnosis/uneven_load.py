"""Finds a rank that is late because all-to-alls bring it more work, as a popular expert's is.

``stragglers.py`` expects such a rank to take longer in proportion, so it calls no machine slow for
that.  The same test runs here on the steps that are late only without that allowance.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import median

from ftrain.comms.protocol.diagnosis_messages import StepTimes
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis, Syndrome, name_ranks
from ftrain.recovery.protocol.diagnosis.stragglers import Expected, Late, StragglerRules, Track


class UnevenLoadRules(StragglerRules):
    """Follows the steps of one generation of ranks.  Each rank's load is notified only once."""

    def _lateness(self, row: StepTimes, expected: Expected) -> Late | None:
        if super()._lateness(row, expected) is not None:  # the load does not explain it
            return None
        usual_s = expected.busy_s / expected.load
        late = super()._lateness(row, expected._replace(busy_s=usual_s))
        if late is None or expected.busy_s - usual_s < late.excess_s / 2:
            return None
        return replace(late, cpu_wait_s=0.0)

    def _test_delays(
        self, roles: dict[int, list[StepTimes]], expected: dict[int, Expected], weight: int
    ) -> Iterator[Diagnosis]:
        """A load that is uneven in only some steps is what routing does."""
        return iter(())

    def _verdict(self, track: Track, row: StepTimes, starved: bool) -> Diagnosis:
        slow = super()._verdict(track, row, starved)
        load = median(one.load for one in track.recent)
        text = (
            f"uneven load: {name_ranks([row.rank], self._node_of)} has received {load:.1f}× as "
            f"much all-to-all data as {self._reference(row)} since step {track.since_step}, and "
            f"takes {slow.evidence['ratio']:.1f}× as long"
        )
        evidence = {key: slow.evidence[key] for key in ("ratio", "excess_s", "steps")}
        return replace(
            slow,
            syndrome=Syndrome.UNEVEN_LOAD,
            text=text,
            evidence=evidence | {"load_ratio": round(load, 2)},
            notify=track.verdicts == 1,
        )


def has_load(rows: Sequence[StepTimes]) -> bool:
    """Whether a step has all-to-alls that may be uneven."""
    return any(row.received_bytes for row in rows)
