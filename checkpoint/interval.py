"""How often to save, given what it costs and how often things break."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from math import sqrt

import msgspec

from ftrain.comms.errors import UsageError
from ftrain.comms.files.handoff import launch_handoff
from ftrain.configs.schema import CheckpointConfig, FtrainConfig

_HANDOFF_FILE = "checkpoint-interval"
_STRETCHED_S_MAX = 3600.0
_BACKGROUND_WRITES, _PAUSING_WRITES = 4, 10  # an interval, in write times
_CHANGE_MIN = 1.25


@dataclass(frozen=True, slots=True)
class Interval:
    """The time between checkpoints, and the newest write time; 0: none was measured."""

    every_s: float
    write_s: float = 0.0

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
        return (
            f"checkpoints are now written every {self.every_s:.0f} s (the last one took "
            f"{self.write_s:.0f} s): set checkpoint.every_s to choose the interval yourself"
        )


def follows_writes(config: CheckpointConfig) -> bool:
    """Whether there are checkpoints, and the user has left their interval to ftrain."""
    return config.enabled and config.durable_every_s is None and not config.every_steps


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
