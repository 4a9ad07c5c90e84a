"""The facts in a run's events that the coordinator's decisions depend on.

The event log drops old events, so these facts are stored by themselves (``state.py``).  To base a
decision on another event, add a field with a default here, and a case to ``Observations.after``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Protocol

from ftrain.checkpoint.interval import Interval
from ftrain.launch.common.run_files.events import (
    AuditEvent,
    CopiedEvent,
    Event,
    IntervalEvent,
    LapseEvent,
    MemoryEvent,
    ParityEvent,
    RunningEvent,
    WrittenEvent,
)
from ftrain.launch.reporting.summary import LaunchSummary, RunSummary
from ftrain.recovery.protocol.lapses import Lapse

# The events that `Observations.after` takes something from.
OBSERVED_EVENTS = (
    AuditEvent,
    CopiedEvent,
    IntervalEvent,
    LapseEvent,
    MemoryEvent,
    ParityEvent,
    RunningEvent,
    WrittenEvent,
)


@dataclass(frozen=True, slots=True)
class Observations:
    """A value that is replaced as a whole.  Only ``written`` and ``copied`` outlast a launch.

    Attributes:
        launch: the launch that the other fields belong to.
        written: the newest write of a node's part of a checkpoint.
        copied: the newest upload.
        copied_step: the step of this launch's newest upload.
        uploads_s: the time of the write and that of the upload, for this launch's two newest ones.
        first_step: the step that the launch began with; None until every rank has done a step.
        audits_ended: whether an audit has turned the later ones off.
        snapshot_bytes: the size of one snapshot, by node rank.
        parity_s: how long the newest round of parity took.
        interval: the checkpoint interval; None while the configured one applies.
        lapses: the open lapses, by tier.
        troubles: how often each sign of trouble was seen, by its name.
    """

    launch: str = ""
    written: WrittenEvent | None = None
    copied: CopiedEvent | None = None
    copied_step: int | None = None
    first_step: int | None = None
    audits_ended: bool = False
    snapshot_bytes: dict[int, int] = field(default_factory=dict)
    parity_s: float = 0.0
    interval: Interval | None = None
    lapses: dict[str, Lapse] = field(default_factory=dict)
    troubles: dict[str, int] = field(default_factory=dict)
    uploads_s: tuple[tuple[float, float], ...] = ()

    @classmethod
    def of(cls, run: RunSummary, launch: str) -> Observations:
        """What an event log still says about the run and about ``launch``."""
        found = cls(launch)
        if (summary := run.launches.get(launch)) is not None:
            found = replace(cls.of_launch(summary), launch=launch)
            if run.copied is not None and run.copied.wall_s >= summary.account.began_s:
                found = replace(found, copied_step=run.copied.step)
        return replace(found, written=run.written, copied=run.copied)

    @classmethod
    def of_launch(cls, summary: LaunchSummary) -> Observations:
        """What the summary of one launch says."""
        account = summary.account
        return cls(
            first_step=account.first_step if account.running_s else None,
            audits_ended=account.diagnosis.audits_ended,
            snapshot_bytes={node: one.snapshot_bytes for node, one in summary.memory.items()},
            parity_s=summary.parity_s,
            interval=summary.interval.data if summary.interval else None,
            lapses=dict(summary.lapses),
        )

    @property
    def node_bytes(self) -> int:
        """The size of the largest node's snapshot; 0 until a node has allocated its memory."""
        return max(self.snapshot_bytes.values(), default=0)

    def after(self, event: Event) -> Observations:
        """The observations with the launch's next event."""
        match event:
            case WrittenEvent():
                return replace(self, written=event)
            case CopiedEvent():
                uploads_s = self.uploads_s
                if event.took_s:
                    write_s = self.written.data.seconds if self.written else 0.0
                    uploads_s = (*uploads_s[-1:], (write_s, event.took_s))
                return replace(self, copied=event, copied_step=event.step, uploads_s=uploads_s)
            case RunningEvent() if self.first_step is None:
                return replace(self, first_step=event.first_step)
            case AuditEvent(data=verdict) if verdict.outcome.ends_audits:
                return replace(self, audits_ended=True)
            case MemoryEvent(data=memory):
                sizes = self.snapshot_bytes | {memory.node: memory.snapshot_bytes}
                return replace(self, snapshot_bytes=sizes)
            case ParityEvent(data=parity):
                return replace(self, parity_s=parity.seconds)
            case IntervalEvent(data=interval):
                return replace(self, interval=interval)
            case LapseEvent(data=lapse) if lapse.ended:
                others = {tier: one for tier, one in self.lapses.items() if tier != lapse.tier}
                return replace(self, lapses=others)
            case LapseEvent(data=lapse):
                return replace(self, lapses=self.lapses | {lapse.tier: lapse})
        return self

    def completed_by(self, logged: Observations) -> Observations:
        """These stored observations for the launch of ``logged``, with what only the log has.

        The log has more if a released coordinator has run, which stored none of this, or if the
        supervisor has uploaded the last checkpoint.
        """
        own = self if self.launch == logged.launch else logged
        return replace(
            own,
            written=_newer(self.written, logged.written),
            copied=_newer(self.copied, logged.copied),
            copied_step=logged.copied_step if own.copied_step is None else own.copied_step,
            first_step=logged.first_step if own.first_step is None else own.first_step,
            audits_ended=own.audits_ended or logged.audits_ended,
            snapshot_bytes=logged.snapshot_bytes | own.snapshot_bytes,
            # Small changes of this time are not stored, so the log's is more exact.
            parity_s=logged.parity_s or own.parity_s,
            interval=own.interval or logged.interval,
        )


class Observed(Protocol):
    """The source of a feature's observations."""

    @property
    def current(self) -> Observations: ...
    def count_troubles(self, counts: Mapping[str, int]) -> None: ...


def _newer[EventT: Event](stored: EventT | None, logged: EventT | None) -> EventT | None:
    if stored is None or logged is None:
        return stored or logged
    return logged if logged.wall_s > stored.wall_s else stored
