"""Everything that a run's watched launches have found, and what follows from it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from ftrain.launch.common.run_files.events import Event
from ftrain.launch.reporting.protection import read_samples
from ftrain.launch.reporting.summary import RunSummary
from ftrain.launch.reporting.watched.actions import (
    OmittedAction,
    Outcome,
    omitted_actions,
    overrides,
)
from ftrain.launch.reporting.watched.cost import Cost, watch_cost
from ftrain.launch.reporting.watched.launch_log import launch_logs
from ftrain.launch.reporting.watched.lost_time import LostTime, Span, lost_time

# A job without failures should have been through its evaluations and saves.
ENOUGH_WATCHED_S = 86400.0


class Answer(StrEnum):
    """Whether to turn ftrain on."""

    YES = "yes"  # the job has failed after it had trained
    NO_FAILURES = "no_failures"  # in ENOUGH_WATCHED_S or more
    TOO_EARLY = "too_early"


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchFindings:
    """The field ``watched`` of ``ftrain report --json``; docs/reference/reports.md explains it."""

    launches: tuple[int, ...]  # the watched ones, from 1
    watched_s: float
    actions: tuple[OmittedAction, ...]
    overrides: dict[str, int]
    lost: LostTime
    hangs: tuple[Span, ...]
    cost: Cost | None
    without_session: bool  # the newest records show a script that runs no Session loop
    answer: Answer

    @property
    def false_alarms(self) -> list[OmittedAction]:
        """The actions without which the job went on."""
        return [one for one in self.actions if one.outcome is Outcome.WENT_ON]


def watch_findings(
    run_dir: Path, summary: RunSummary, events: Iterable[Event], *, live: bool
) -> WatchFindings | None:
    """The findings, or None if no launch was only watched; ``live``: the newest one runs."""
    if not any(launch.account.watched for launch in summary.launches.values()):
        return None
    logs = launch_logs(summary, events, read_samples(run_dir), live=live)
    watched = [log for log in logs if log.summary.account.watched]
    actions = tuple(one for log in watched for one in omitted_actions(log))
    lost, hangs = lost_time(logs, actions)
    watched_s = sum(log.ended_s - log.began_s for log in watched)
    # A user who sees a hang often stops the launch, which is then not a failed one.
    has_hung = any(one.outcome is Outcome.ENDED and one.report.waited_s for one in actions)
    answer = Answer.NO_FAILURES if watched_s >= ENOUGH_WATCHED_S else Answer.TOO_EARLY
    ended = [log.summary for log in watched if log.summary.rows]
    return WatchFindings(
        launches=tuple(log.number for log in watched),
        watched_s=watched_s,
        actions=actions,
        overrides=overrides(actions),
        lost=lost,
        hangs=tuple(hangs),
        cost=watch_cost(watched),
        without_session=bool(ended) and ended[-1].account.counted_step >= 0,
        answer=Answer.YES if lost.failures or has_hung else answer,
    )
