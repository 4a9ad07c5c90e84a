"""Keeps the checkpoint interval, stretches it for slow writes, and recommends a better one."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from typing import Self

from ftrain.checkpoint.interval import Interval, Reason, best_interval_s, follows_writes, lost_share
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.protocol.messages import NodeReport, NodeState, Notice, VersionId
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.common.run_files.events import (
    Event,
    IntervalEvent,
    WrittenData,
    WrittenEvent,
)
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.failure_rate import JobFailureRate
from ftrain.launch.reporting.summary import LaunchSummary

# Fewer failures say little about how often things break.
FAILURES_MIN = 3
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
        written = self._job.log.run_summary.written
        cost_s = written.data.cost_s if written else 0.0
        history = self._job.features[JobFailureRate].history
        failures = history.failures.count
        nodes = max(1, len(self._job.machine.members))
        observed_s = history.observed_mtbf_s(nodes) if failures >= FAILURES_MIN else 0.0
        evidence = f"{failures} failures"
        if advice := interval_advice(self._config, self.every_s, cost_s, observed_s, evidence):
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


def interval_advice(
    config: CheckpointConfig, every_s: float, cost_s: float, observed_mtbf_s: float, evidence: str
) -> str:
    """A message that recommends another interval; "" if too little is known or to be gained.

    Args:
        every_s: the interval that applies.
        cost_s: the training time that the newest checkpoint cost; 0 if none was written.
        observed_mtbf_s: the run's time between failures; 0 if unknown.  ``checkpoint.mtbf_s``
            replaces it.
        evidence: what that time was estimated from, for the message.
    """
    mtbf_s = config.mtbf_s or observed_mtbf_s
    if not (mtbf_s and cost_s and config.enabled) or config.durable_every_steps:
        return ""
    best_s = best_interval_s(cost_s, mtbf_s)
    best_loss = lost_share(best_s, cost_s, mtbf_s)
    loss = lost_share(every_s, cost_s, mtbf_s)
    if loss < best_loss * _GAIN_MIN or best_s < _SECONDS_MIN:
        return ""
    # The default interval grows by itself as far as that is safe.
    if follows_writes(config) and (best_s > every_s or loss < _LOSS_MIN):
        return ""
    source = "checkpoint.mtbf_s" if config.mtbf_s else evidence
    return (
        f"a checkpoint costs {cost_s:.2g} s and something breaks every {mtbf_s:.0f} s "
        f"({source}): checkpoint.every_s={best_s:.0f} would lose {best_loss:.1%} of the time if "
        f"memory did not survive, {every_s:g} loses {min(loss, 1.0):.1%} (Young and Daly)"
    )
