"""The actions that ftrain would have taken, and the settings that avoid the false alarms."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from ftrain.launch.common.run_files.events import WouldHaveEvent
from ftrain.launch.reporting.diagnosis import SLOW_SYNDROMES
from ftrain.launch.reporting.watched.launch_log import LaunchLog
from ftrain.recovery.protocol.diagnosis.findings import Syndrome
from ftrain.recovery.protocol.would_have import WouldHave

_NO_WAITS = (*SLOW_SYNDROMES, Syndrome.CORRUPTION, Syndrome.UNEQUAL_RANDOM, "failure")


class Outcome(StrEnum):
    """What became of the job without the action."""

    WENT_ON = "went_on"  # a false alarm
    ENDED = "ended"  # its ranks or its launch ended first
    OPEN = "open"  # the launch still runs
    NO_WAIT = "no_wait"  # the cause is none that ends by itself, so going on proves nothing


@dataclass(frozen=True, slots=True, kw_only=True)
class OmittedAction:
    """One action that a launch has left out.  Points in time are Unix times."""

    launch: int  # from 1
    began_s: float  # its cause
    ended_s: float | None  # when the job went on or ended, or its last record; None: not known
    outcome: Outcome
    report: WouldHave  # the newest
    sufficient_s: int | None = None  # the value of its setting that avoids a false alarm


def omitted_actions(log: LaunchLog) -> list[OmittedAction]:
    """The actions of a launch, each once, oldest first."""
    reports: dict[object, list[WouldHaveEvent]] = {}
    for event in log.events:
        if isinstance(event, WouldHaveEvent):
            reports.setdefault(event.data.key, []).append(event)
    return [_action(log, events) for events in reports.values()]


def overrides(actions: Iterable[OmittedAction]) -> dict[str, int]:
    """The settings that avoid all false alarms of a known length."""
    values: dict[str, int] = {}
    for one in actions:
        if one.sufficient_s is not None:
            key = one.report.setting
            values[key] = max(one.sufficient_s, values.get(key, 0))
    return dict(sorted(values.items()))


def _action(log: LaunchLog, events: list[WouldHaveEvent]) -> OmittedAction:
    first = events[0]
    report = next((one.data for one in events if one.data.went_on), events[-1].data)
    began_s = first.wall_s - first.data.waited_s
    epoch = report.epoch
    ended_s = None
    if report.cause in _NO_WAITS:
        outcome = Outcome.NO_WAIT
    elif report.went_on:
        outcome = Outcome.WENT_ON
        ended_s = began_s + report.waited_s
    elif log.has_finished(epoch) or log.has_advanced(epoch, first.wall_s, first.data.waited_s):
        # A new coordinator has missed the end of the wait.
        outcome = Outcome.WENT_ON
    else:
        failed_s = log.ranks_ended_s(epoch)
        outcome = Outcome.OPEN if log.is_live and failed_s is None else Outcome.ENDED
        ended_s = max(began_s, failed_s or log.ended_s)
    ended_by_itself = outcome is Outcome.WENT_ON and report.went_on
    return OmittedAction(
        launch=log.number,
        began_s=began_s,
        ended_s=ended_s,
        outcome=outcome,
        report=report,
        sufficient_s=report.sufficient_s if ended_by_itself and report.setting else None,
    )
