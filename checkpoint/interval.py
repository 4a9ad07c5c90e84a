"""How often to save, given what it costs and how often things break."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from math import sqrt

import msgspec

from ftrain.comms.errors import UsageError
from ftrain.comms.files.handoff import launch_handoff
from ftrain.configs.schema import CheckpointConfig, FtrainConfig

_HANDOFF_FILE = "checkpoint-interval"
_STRETCHED_S_MAX = 3600.0
_BACKGROUND_WRITES, _PAUSING_WRITES = 4, 10  # an interval, in write times
_CHANGE_MIN = 1.25

# Rare failures lengthen the default interval up to this time, but only until checkpoints take
# this share of the training time: a longer interval would save next to nothing, and risk more.
COSTLY_S_MAX = 1800.0
_CHEAP_SHARE = 0.0002


class Reason(StrEnum):
    """What has decided the default interval."""

    WRITE_TIME = "write_time"
    FAILURE_RATE = "failure_rate"
    # In these cases the failure rate would allow a longer one.
    PREEMPTIBLE = "preemptible"
    UNSAVED_LAUNCH = "unsaved_launch"
    SETTING = "setting"

    @property
    def text(self) -> str:
        """The words that follow the interval in a line for the user."""
        return {
            Reason.WRITE_TIME: "following their write time",
            Reason.FAILURE_RATE: "following their cost and the failure rate",
            Reason.PREEMPTIBLE: "or more often, because the machines may be preempted",
            Reason.UNSAVED_LAUNCH: "because the previous launch ended without saving",
            Reason.SETTING: "because of the snapshot, upload or retention intervals that are set",
        }[self]


@dataclass(frozen=True, slots=True)
class Interval:
    """The time between checkpoints, and the newest write time; 0: none was measured."""

    every_s: float
    write_s: float = 0.0
    reason: Reason = Reason.WRITE_TIME

    def after_write(self, config: CheckpointConfig, write_s: float, *, pauses: bool) -> Interval:
        """The interval from now on; ``pauses``: training stands still while it is written.

        Only the default interval changes.  The faster of two writes counts, so that one stall of
        the file system does not stretch it.
        """
        if not follows_writes(config):
            return self
        usual_s = min(write_s, self.write_s or write_s)
        wanted_s = usual_s * (_PAUSING_WRITES if pauses else _BACKGROUND_WRITES)
        wanted_s = max(config.every_s, min(round(wanted_s), _STRETCHED_S_MAX))
        steady = 1 / _CHANGE_MIN < wanted_s / self.every_s < _CHANGE_MIN
        return Interval(self.every_s if steady and wanted_s > config.every_s else wanted_s, write_s)

    def text(self) -> str:
        """For the user, once it has changed."""
        if self.reason is not Reason.WRITE_TIME:
            text = f"checkpoints are written every {self.every_s:.0f} s, {self.reason.text}"
            if self.reason is Reason.FAILURE_RATE:
                text += f" (up to {COSTLY_S_MAX:.0f} s)"
            return f"{text}: set checkpoint.every_s to choose the interval yourself"
        return (
            f"checkpoints are now written every {self.every_s:.0f} s (the last one took "
            f"{self.write_s:.0f} s): set checkpoint.every_s to choose the interval yourself"
        )


def follows_writes(config: CheckpointConfig) -> bool:
    """Whether there are checkpoints, and the user has left their interval to ftrain."""
    return config.enabled and config.durable_every_s is None and not config.every_steps


def follows_failures(config: FtrainConfig) -> bool:
    """Whether no setting counts on a checkpoint every five minutes, or asks for more protection."""
    checkpoint = config.checkpoint
    schedules_snapshots = config.snapshot.fixed or config.snapshot.overhead_max is not None
    schedules_uploads = checkpoint.remote_every_s is not None or checkpoint.remote_every_steps
    keeps_some = checkpoint.keep_every or checkpoint.remote_keep_every
    return follows_writes(checkpoint) and not (
        schedules_snapshots or schedules_uploads or keeps_some
    )


def interval_for_rate_s(
    config: CheckpointConfig, cost_s: float, mtbf_s: float, current_s: float = 0.0
) -> float:
    """The default interval for checkpoints that take ``cost_s`` of training time: Young's, bounded.

    ``mtbf_s`` is the time between the failures that go back to a checkpoint.  The ``current_s``
    interval stays if it is close to that, so that noise in the cost does not change it.
    """
    wanted_s = min(sqrt(2 * cost_s * mtbf_s), cost_s / _CHEAP_SHARE)
    if wanted_s <= config.every_s:
        return config.every_s
    if wanted_s >= COSTLY_S_MAX:
        return COSTLY_S_MAX
    is_steady = current_s >= config.every_s and 1 / _CHANGE_MIN < wanted_s / current_s < _CHANGE_MIN
    return current_s if is_steady else float(round(wanted_s))


def store_interval(config: FtrainConfig, interval: Interval) -> bool:
    """Leave rank 0's interval for the coordinator and for restarts; whether that worked."""
    return launch_handoff(config).write(_HANDOFF_FILE, msgspec.json.encode(interval))


def stored_interval(config: FtrainConfig) -> Interval | None:
    """What rank 0 has left in this launch.  Blocks on the file system."""
    if follows_writes(config.checkpoint):
        with suppress(msgspec.DecodeError):
            content = launch_handoff(config).read(_HANDOFF_FILE)
            return msgspec.json.decode(content or b"", type=Interval)
    return None


def best_interval_s(cost_s: float, mtbf_s: float) -> float:
    """The checkpoint interval that loses the least training time in the long run.

    ``cost_s`` is the training time lost per checkpoint, and ``mtbf_s`` the whole job's MTBF;
    UsageError unless both are positive.  After J. T. Daly, "A higher order estimate of the optimum
    checkpoint interval for restart dumps" (FGCS 2006), which refines Young's sqrt(2 x cost x MTBF).
    """
    if not (cost_s > 0 and mtbf_s > 0):  # also of what is no number
        raise UsageError(f"a cost of {cost_s} s and an MTBF of {mtbf_s} s: both have to be above 0")
    ratio = cost_s / (2 * mtbf_s)
    if ratio >= 1:
        return mtbf_s
    return sqrt(2 * cost_s * mtbf_s) * (1 + sqrt(ratio) / 3 + ratio / 9) - cost_s


def lost_share(interval_s: float, cost_s: float, mtbf_s: float) -> float:
    """Which part of the time is lost to saving and to doing again what was lost, to first order."""
    return cost_s / interval_s + interval_s / (2 * mtbf_s)
