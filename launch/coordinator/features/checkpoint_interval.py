"""Keeps the checkpoint interval, stretches it for slow writes, and recommends a better one."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Self

from ftrain.checkpoint.interval import Interval, Reason, best_interval_s, follows_writes, lost_share
from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.protocol.messages import NodeReport, NodeState, Notice, VersionId
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.common.run_files.events import (
    Event,
    IntervalEvent,
    WrittenData,
    WrittenEvent,
    parse_event,
)
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.reporting.summary import LaunchSummary, RunSummary

# Fewer incidents say little about how often things break.
_INCIDENTS_MIN = 3
# Failures that call for a shorter interval need a fix, not more checkpoints.
_SECONDS_MIN = 1.0
# Advice is given only if the present interval loses this much more than the best one.
_GAIN_MIN = 1.1
# The default interval must also lose at least this share of the time.
_LOSS_MIN = 0.001


def interval_of(config: CheckpointConfig, launch: LaunchSummary) -> Interval:
    """The interval that applies, which is the one that was announced last."""
    return launch.interval.data if launch.interval else Interval(config.every_s)


def elapsed_s(launch: str, last_s: float) -> float:
    """What earlier coordinators have used of an interval that began at Unix time ``last_s``.

    It began no earlier than ``launch``, whose identifier is its time.
    """
    return max(0.0, time.time() - max(last_s, int(launch) / 1e9))


class JobInterval(JobFeature):
    """Keeps the checkpoint interval, and announces its changes.

    Attributes:
        current: the interval that the write times call for.
        by_rate: the interval that the failure rate allows; None while that is the configured one.
        upload_every_s: on machines that may vanish, each upload needs a checkpoint.
    """

    def __init__(
        self, config: CheckpointConfig, launch: LaunchSummary, announce: Callable[[Notice], None]
    ) -> None:
        self._config = config
        self._announce = announce
        self._continue_with(interval_of(config, launch))
        self.upload_every_s = math.inf
        # The slowest node's write time, by checkpoint.
        self._write_s: dict[VersionId | None, float] = {}
        self._cost_known = False
        self._uploads_directly = False

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Continue with the interval that an earlier coordinator has stored."""
        config = job.spec.config.checkpoint
        observed = job.state.observed.current
        interval = cls(config, job.log.summary, job.log.announce)
        interval._continue_with(observed.interval or Interval(config.every_s))
        interval._cost_known = bool(observed.written and observed.written.data.cost_s)
        return interval

    def _continue_with(self, announced: Interval) -> None:
        self._announced = announced
        self.current = announced
        self.by_rate: Interval | None = None
        if announced.reason is not Reason.WRITE_TIME:
            self.current = Interval(self._config.every_s, announced.write_s)
            self.by_rate = announced

    @property
    def _longer(self) -> Interval:
        if self.by_rate is None or self.by_rate.every_s < self.current.every_s:
            return self.current
        return replace(self.by_rate, write_s=self.current.write_s)

    @property
    def every_s(self) -> float:
        """The time from one checkpoint to the next."""
        return min(self._longer.every_s, self.upload_every_s)

    def on_notice(self, event: Event, node: int) -> None:
        """Take a write time, and advise if the cost was unknown when the launch began."""
        if isinstance(event, WrittenEvent):
            self.hear(event.data)
            if not self._cost_known:
                self.give_advice()
            self._cost_known = bool(event.data.cost_s)

    def on_direct_uploads(self, store: DurableStore) -> None:
        """A write is an upload from now on, which an outage may stall."""
        self._uploads_directly = True

    def give_advice(self) -> None:
        """Recommend another interval, if that would lose less time."""
        # The advice does not know that the machines may vanish.
        if self._job.spec.config.spot.preemptible or math.isfinite(self.upload_every_s):
            return
        history = History.of(self._job.log.run_summary)
        if advice := advise(self._config, history, self.every_s):
            self._announce(Notice("info", advice, {}))

    def hear(self, written: WrittenData) -> None:
        """A node has written its part of a checkpoint."""
        known_s = self._write_s.get(written.version, 0.0)
        self._write_s[written.version] = max(known_s, written.seconds)

    def published(self, version: VersionId, reports: Sequence[NodeReport]) -> None:
        """A checkpoint is complete; ``reports``: the newest of each node that has ranks."""
        write_s = self._write_s.get(version)
        self._write_s = {}
        if write_s is None or not all(report.state is NodeState.RUNNING for report in reports):
            return
        is_first_upload = self._uploads_directly and not self.current.write_s
        if any(report.protection.snapshot_steps for report in reports) and not is_first_upload:
            self.adopt(self.current.after_write(self._config, write_s, pauses=False))
        else:
            # Snapshots are taken only for checkpoints, and must not become rarer for a slow disk.
            # Nor does one upload show that a bucket is slow.
            self.adopt(Interval(self._config.every_s, write_s))

    def adopt(self, interval: Interval | None) -> None:
        """Use this interval for the write times, if there is one."""
        self.current = interval or self.current
        self._announce_change()

    def allow(self, by_rate: Interval | None) -> None:
        """Use this interval for the failure rate."""
        self.by_rate = by_rate
        self._announce_change()

    def _announce_change(self) -> None:
        before = self._announced
        now = self._longer
        if (now.every_s, now.reason) == (before.every_s, before.reason):
            return
        self._announced = now
        text = replace(now, every_s=self.every_s).text()
        # The interval changes with each change of the rate, so only its first growth is shown.
        begins_to_grow = now.reason is Reason.FAILURE_RATE and before.reason is not now.reason
        if begins_to_grow or now.reason is Reason.WRITE_TIME:
            self._announce(Notice("checkpoint_interval", text, asdict(now)))
        else:
            self._job.log.write(IntervalEvent(text=text, data=now))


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
    mtbf_s = config.mtbf_s
    source = "checkpoint.mtbf_s"
    if not mtbf_s and history.incidents >= _INCIDENTS_MIN:
        mtbf_s = history.elapsed_s / history.incidents
        source = f"{history.incidents} incidents"
    if not (mtbf_s and history.cost_s and config.enabled) or config.durable_every_steps:
        return ""
    best_s = best_interval_s(history.cost_s, mtbf_s)
    now_s = every_s or config.every_s
    best, now = (lost_share(s, history.cost_s, mtbf_s) for s in (best_s, now_s))
    if now < best * _GAIN_MIN or best_s < _SECONDS_MIN:
        return ""
    # The default interval grows by itself as far as that is safe.
    if follows_writes(config) and (best_s > now_s or now < _LOSS_MIN):
        return ""
    return (
        f"a checkpoint costs {history.cost_s:.2g} s and something breaks every {mtbf_s:.0f} s "
        f"({source}): checkpoint.every_s={best_s:.0f} would lose {best:.1%} of the time if "
        f"memory did not survive, {now_s:g} loses {min(now, 1.0):.1%} (Young and Daly)"
    )
