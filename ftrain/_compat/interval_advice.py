"""The advice on the checkpoint interval, from an event log instead of the failure history."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.common.run_files.events import parse_event
from ftrain.launch.coordinator.features.checkpoint_interval import FAILURES_MIN, interval_advice
from ftrain.launch.reporting.summary import RunSummary


@dataclass(frozen=True, slots=True)
class History:
    """The figures of a run that the recommendation is based on."""

    # The training time that the newest checkpoint cost; 0 if none was written.
    cost_s: float = 0.0
    incidents: int = 0
    # The time of all launches together.
    elapsed_s: float = 0.0
    # The last checkpoint, which no sweep removes.
    published: VersionKey | None = None

    @classmethod
    def read(cls, events: Iterable[Mapping[str, Any]]) -> History:
        """Compute the figures from the JSON objects of an event log."""
        return cls.of(RunSummary.of(map(parse_event, events)))

    @classmethod
    def of(cls, summary: RunSummary) -> History:
        """Compute the figures from the summary of a run."""
        launches = summary.launches.values()
        return cls(
            cost_s=summary.written.data.cost_s if summary.written else 0.0,
            incidents=sum(len(launch.incidents) for launch in launches),
            elapsed_s=sum(launch.elapsed_s for launch in launches),
            published=summary.published_key,
        )


def advise(config: CheckpointConfig, history: History, every_s: float = 0.0) -> str:
    """A message for the user; "" when nothing is known, or there is nothing to gain.

    ``every_s``: the interval that applies, if not the configured one.
    """
    has_enough = history.incidents >= FAILURES_MIN
    observed_s = history.elapsed_s / history.incidents if has_enough else 0.0
    evidence = f"{history.incidents} incidents"
    return interval_advice(config, every_s or config.every_s, history.cost_s, observed_s, evidence)
