"""The records of one launch, and what they say about when its ranks ended or went on."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from operator import attrgetter

from ftrain.launch.common.run_files.events import EndEvent, Event, FormationEvent
from ftrain.launch.reporting.pauses import detected_at
from ftrain.launch.reporting.protection import ProtectionSample
from ftrain.launch.reporting.summary import LaunchSummary, RunSummary
from ftrain.recovery.protocol.membership.records import EXIT_FORCED, EXIT_SAVED, EXIT_STOPPED

_PLANNED_ENDS = (0, EXIT_SAVED, EXIT_STOPPED, EXIT_FORCED)
_WALL_S = attrgetter("wall_s")


@dataclass(frozen=True)
class LaunchLog:
    """One launch.  Points in time are Unix times."""

    number: int  # from 1
    summary: LaunchSummary
    events: Sequence[Event]
    samples: Sequence[ProtectionSample]
    is_live: bool

    @property
    def began_s(self) -> float:
        """When it began."""
        return self.summary.account.began_s

    @property
    def ended_s(self) -> float:
        """When it ended; its last record if it was killed or still runs."""
        sampled_s = self.samples[-1].wall_s if self.samples else 0.0
        return max(self.began_s, self.summary.ended_s or max(self.summary.last_event_s, sampled_s))

    @cached_property
    def has_failed(self) -> bool:
        """Whether it has failed or was killed, and was not stopped."""
        by_user = any(isinstance(one, EndEvent) and one.data.by_user for one in self.events)
        return not (self.is_live or by_user or self.summary.exit_code in _PLANNED_ENDS)

    @property
    def open_incident_s(self) -> float | None:
        """When the failure was noticed that no completed step has followed."""
        if last := self.summary.unrecovered:
            return last.wall_s - last.restart_s
        return self.summary.restarting_since_s or None

    @cached_property
    def _generation_ends(self) -> list[tuple[float, float]]:
        """Pairs of a generation and a time by which it and all earlier ones had ended."""
        ends: list[tuple[float, float]] = [
            (one.epoch, detected_at(one)) for one in self.summary.incidents
        ]
        formations = (one for one in self.events if isinstance(one, FormationEvent))
        ends += [(one.formation.epoch - 1, one.wall_s) for one in formations]
        if (since_s := self.open_incident_s) is not None:
            ends.append((math.inf, since_s))
        return ends

    def ranks_ended_s(self, epoch: int) -> float | None:
        """When a failure ended that generation; None if it lasted as long as the launch."""
        return min((at_s for last, at_s in self._generation_ends if last >= epoch), default=None)

    def has_finished(self, epoch: int) -> bool:
        """Whether the launch ended with that generation, and with exit code 0."""
        return self.summary.exit_code == 0 and self.ranks_ended_s(epoch) is None

    def has_advanced(self, epoch: int, reported_s: float, waited_s: float) -> bool | None:
        """Whether the generation did steps after a wait was reported; None without samples."""
        # The first samples of a wait may not have the steps just before it yet.
        first = bisect_left(self.samples, reported_s - waited_s / 2, key=_WALL_S)
        last = bisect_left(self.samples, self.ranks_ended_s(epoch) or math.inf, key=_WALL_S) - 1
        if last <= first:
            return None
        return self.samples[last].step > self.samples[first].step


def launch_logs(
    summary: RunSummary, events: Iterable[Event], samples: Iterable[ProtectionSample], *, live: bool
) -> list[LaunchLog]:
    """Divide a run's records among its launches; ``live``: the newest one runs."""
    own: dict[str | None, list[Event]] = {}
    name = None
    for event in events:
        name = name if event.launch is None else event.launch
        own.setdefault(name, []).append(event)
    in_order = sorted(samples, key=_WALL_S)
    starts = [launch.account.began_s for launch in summary.launches.values()]
    firsts = [*(bisect_left(in_order, at_s, key=_WALL_S) for at_s in starts), len(in_order)]
    return [
        LaunchLog(
            number=index + 1,
            summary=launch,
            events=own.get(name, ()),
            samples=in_order[firsts[index] : firsts[index + 1]],
            is_live=live and launch is summary.latest and launch.exit_code is None,
        )
        for index, (name, launch) in enumerate(summary.launches.items())
    ]
