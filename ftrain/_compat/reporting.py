"""Released functions over untyped events, as views of ``RunSummary``.  ftrain does not use them."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from ftrain.comms.protocol.messages import VersionId
from ftrain.launch.common.run_files.events import (
    parse_event,
)
from ftrain.launch.reporting.status import SavedStatus
from ftrain.launch.reporting.summary import RunSummary


@dataclass(slots=True)
class LaunchStory:
    """What one launch went through."""

    began_s: float
    coordinators: int = 0  # processes, so restarts plus one
    incidents: list[Mapping[str, Any]] = field(default_factory=list)
    restarts_s: list[float] = field(default_factory=list)  # also of one that it ended in
    published: list[str] = field(default_factory=list)
    told: list[str] = field(default_factory=list)
    rows: Mapping[str, Any] = field(default_factory=dict)
    exit_code: int | None = None  # None: it runs, or was killed


def tell(events: Iterable[Mapping[str, Any]]) -> tuple[list[LaunchStory], int]:
    """The launches of a run, oldest first, and how many events were dropped before them."""
    summary = RunSummary.of(map(parse_event, events))
    stories = [
        LaunchStory(
            launch.account.began_s,
            launch.coordinators,
            [msgspec.json.decode(msgspec.json.encode(event)) for event in launch.incidents],
            [event.restart_s for event in launch.incidents]
            + ([launch.unrecovered.restart_s] if launch.unrecovered else []),
            [str(step) for step in launch.published_steps],
            [event.text for event in launch.problems],
            launch.rows,
            launch.exit_code,
        )
        for launch in summary.launches.values()
    ]
    return stories, summary.dropped_events


def read_saved(events: Iterable[Mapping[str, Any]], now_s: float | None = None) -> SavedStatus:
    """The newest checkpoints at Unix time ``now_s``; None: now."""
    summary = RunSummary.of(map(parse_event, events))
    return SavedStatus.of(summary, time.time() if now_s is None else now_s)


def withdrawn_in(events: Path) -> set[VersionId]:
    """The withdrawn snapshots that an event log still names."""
    return RunSummary.read(events).withdrawn
