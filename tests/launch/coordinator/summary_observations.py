"""Stands for the coordinator's ObservationTracker in tests that edit a summary directly."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from ftrain.launch.coordinator.observations import Observations
from ftrain.launch.reporting.summary import LaunchSummary, RunSummary


class SummaryObservations:
    """Observations that follow a summary which the caller keeps up to date."""

    def __init__(self, summary: RunSummary | LaunchSummary) -> None:
        self._summary = summary
        self._troubles: dict[str, int] = {}

    @property
    def current(self) -> Observations:
        """What the summary says about its latest launch."""
        summary = self._summary
        if isinstance(summary, LaunchSummary):
            found = Observations.of_launch(summary)
        else:
            latest = (name for name, one in summary.launches.items() if one is summary.latest)
            found = Observations.of(summary, next(latest, ""))
        return replace(found, troubles=self._troubles)

    def count_troubles(self, counts: Mapping[str, int]) -> None:
        """Keep the counts in memory."""
        self._troubles = dict(counts)
