"""Recommends a checkpoint interval from the cost of a checkpoint and the failure rate."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from ftrain.checkpoint.interval import best_interval_s, lost_share
from ftrain.checkpoint.storage.retention import VersionKey
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.common.events import (
    parse_event,
)
from ftrain.launch.reporting.summary import RunSummary

_INCIDENTS_MIN = 3  # fewer say little about how often things break
_SECONDS_MIN = 1.0  # failures this frequent need a fix, not more checkpoints
_GAIN_MIN = 1.1  # the configured interval loses at least so much more than the best


@dataclass(frozen=True, slots=True)
class History:
    """The figures of a run that the recommendation is based on."""

    cost_s: float = 0.0  # training time that the newest checkpoint cost; 0: none was written
    incidents: int = 0
    elapsed_s: float = 0.0  # over all launches
    published: VersionKey | None = None  # the last checkpoint, which no sweep removes

    @classmethod
    def read(cls, events: Iterable[Mapping[str, Any]]) -> History:
        """From the JSON objects of an event log."""
        return cls.of(RunSummary.of(map(parse_event, events)))

    @classmethod
    def of(cls, summary: RunSummary) -> History:
        """From the summary of the run."""
        launches = summary.launches.values()
        return cls(
            cost_s=summary.written.data.cost_s if summary.written else 0.0,
            incidents=sum(len(launch.incidents) for launch in launches),
            elapsed_s=sum(launch.elapsed_s for launch in launches),
            published=summary.published_key,
        )


def advise(config: CheckpointConfig, history: History) -> str:
    """A message for the user; "" when nothing is known, or there is nothing to gain."""
    mtbf_s, source = config.mtbf_s, "checkpoint.mtbf_s"
    if not mtbf_s and history.incidents >= _INCIDENTS_MIN:
        mtbf_s, source = history.elapsed_s / history.incidents, f"{history.incidents} incidents"
    if not (mtbf_s and history.cost_s and config.enabled) or config.durable_every_steps:
        return ""
    best_s = best_interval_s(history.cost_s, mtbf_s)
    now_s = config.durable_every_s
    best, now = (lost_share(s, history.cost_s, mtbf_s) for s in (best_s, now_s))
    if now < best * _GAIN_MIN or best_s < _SECONDS_MIN:
        return ""
    return (
        f"a checkpoint costs {history.cost_s:.2g} s and something breaks every {mtbf_s:.0f} s "
        f"({source}): checkpoint.every_s={best_s:.0f} would lose {best:.1%} of the time if "
        f"memory did not survive, {now_s:g} loses {min(now, 1.0):.1%} (Young and Daly)"
    )
