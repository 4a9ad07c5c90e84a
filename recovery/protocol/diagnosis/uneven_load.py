"""Finds a rank that is late because all-to-alls bring it more work, as a popular expert's rank is.

A rank's *load* is the data that it receives in all-to-alls.  ``stragglers.py`` expects a rank with
more load to take longer in proportion, so it does not call that rank's machine slow.  The same test
runs here on the steps that are late only without that allowance.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import median

from ftrain.comms.protocol.diagnosis_messages import StepTimes
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis, Syndrome, name_ranks
from ftrain.recovery.protocol.diagnosis.stragglers import Expected, Late, StragglerRules, Track


class UnevenLoadRules(StragglerRules):
    """The straggler test, for lateness that the load explains.

    ``rules.py`` runs it beside ``StragglerRules``.  Only a rank's first verdict in a generation is
    sent as a notification.
    """

    def _lateness(self, row: StepTimes, expected: Expected) -> Late | None:
        """Return by how much the load has made this step late; None if it has not."""
        # A step that is late even with the allowance is a matter for the straggler test.
        if super()._lateness(row, expected) is not None:
            return None
        usual_s = expected.busy_s / expected.load
        late = super()._lateness(row, expected._replace(busy_s=usual_s))
        # The load has to explain at least half of the excess.
        if late is None or expected.busy_s - usual_s < late.excess_s / 2:
            return None
        return replace(late, cpu_wait_s=0.0)

    def _test_delays(
        self, roles: dict[int, list[StepTimes]], expected: dict[int, Expected], weight: int
    ) -> Iterator[Diagnosis]:
        """Skip the intermittent test, since routing always makes the load uneven in some steps."""
        return iter(())

    def _verdict(self, track: Track, row: StepTimes, starved: bool) -> Diagnosis:
        """Return the straggler's verdict, reworded as one on its load."""
        straggler = super()._verdict(track, row, starved)
        load = median(late.load for late in track.recent)
        text = (
            f"uneven load: {name_ranks([row.rank], self._node_of)} has received {load:.1f}× as "
            f"much all-to-all data as {self._reference(row)} since step {track.since_step}, and "
            f"takes {straggler.evidence['ratio']:.1f}× as long"
        )
        evidence = {key: straggler.evidence[key] for key in ("ratio", "excess_s", "steps")}
        return replace(
            straggler,
            syndrome=Syndrome.UNEVEN_LOAD,
            text=text,
            evidence=evidence | {"load_ratio": round(load, 2)},
            notify=track.verdicts == 1,
        )


def has_load(rows: Sequence[StepTimes]) -> bool:
    """Whether a step has all-to-alls that may be uneven."""
    return any(row.received_bytes for row in rows)
