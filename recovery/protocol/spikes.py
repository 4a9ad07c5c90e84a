"""Finds spikes in a rank's loss and gradient norm.

Each value is compared with the recent accepted values of its series.  The first high one is the
*onset* of a spike.  The spike is over after ``CALM_UPDATES`` updates without a high value, and it
is *lasting* if the loss is still mostly high after ``LASTING_UPDATES``.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass
from typing import Any

LOSS, BACKWARD_LOSS, GRADIENT_NORM = "loss", "loss given to backward", "gradient norm"
WINDOW, WINDOW_MIN = 128, 32  # accepted values
CALM_UPDATES, LASTING_UPDATES = 5, 20
_RATIOS = {LOSS: 2.0, BACKWARD_LOSS: 2.0, GRADIENT_NORM: 10.0}  # to the median
_DEVIATIONS = 6 * 1.4826  # six standard deviations, in median deviations
_DECILE_RATIO = 1.5  # to the ninth decile: batches from a harder source that is mixed in
_FLOOR_RATIO = 0.01  # to the first median: the noise of a loss that has converged to zero


@dataclass(frozen=True, slots=True)
class Spike:
    """The onset of a spike: the first step of its update, and the value that was high."""

    step: int
    series: str
    value: float
    median: float

    def __str__(self) -> str:
        return f"the {self.series} is {self.value:.4g}, against a median of {self.median:.4g}"


def is_high(value: float, ordered: Sequence[float], ratio: float) -> bool:
    """Whether ``value`` stands out above the ``ordered`` values."""
    count = len(ordered)
    median, decile = ordered[count // 2], ordered[count * 9 // 10]
    if value <= median + (ratio - 1) * abs(median):
        return False
    if value <= median or value <= decile + (_DECILE_RATIO - 1) * abs(decile):
        return False
    if ordered[0] > 0:
        center = math.log(median)
        deviation = sorted(abs(math.log(one) - center) for one in ordered)[count // 2]
        return math.log(value) - center > _DEVIATIONS * deviation
    # There is no logarithm.  Such losses have long tails, so the whole range is the deviation.
    spread = ordered[-1] - ordered[0]
    return spread > 0 and value > ordered[-1] + 3 * spread


def _calm_range(ordered: Sequence[float], ratio: float) -> tuple[float, int]:
    """A value up to which none is high, and the number of accepted values for which that holds.

    It saves sorting the window for most values.  Each one lowers the median by one place at most.
    """
    count = len(ordered) // 4
    lowest_median = ordered[len(ordered) // 2 - count]
    if lowest_median <= 0:
        return 0.0, 0
    return lowest_median + (ratio - 1) * lowest_median, count


def _pack(values: Sequence[float]) -> bytes:
    return struct.pack(f"<{len(values)}d", *values)


def _unpack(data: bytes) -> list[float]:
    return list(struct.unpack(f"<{len(data) // 8}d", data))


class SpikeDetector:
    """Depends only on the values that it was given, so a replay makes the same findings."""

    def __init__(self, state: Mapping[str, Any] | None = None) -> None:
        """``state``: from :meth:`state`."""
        state = state or {}
        self._windows = {name: _unpack(data) for name, data in state.get("windows", {}).items()}
        self._floors: dict[str, float] = dict(state.get("floors", {}))
        self._held: list[dict[str, float]] = list(state.get("held", ()))  # high values, by update
        self._losses: list[bool | None] = list(state.get("losses", ()))  # whether each was high
        # By series: a value up to which none is high, and for how many more accepted values.
        self._calm: dict[str, tuple[float, int]] = {}
        self.open = Spike(*state["open"]) if state.get("open") else None
        self.lasting = Spike(*state["lasting"]) if state.get("lasting") else None

    def state(self) -> dict[str, Any]:
        """Plain values for a snapshot, of 1 KiB per series."""
        return {
            "windows": {name: _pack(window) for name, window in self._windows.items()},
            "floors": dict(self._floors),
            "held": list(self._held),
            "losses": list(self._losses),
            "open": self.open and astuple(self.open),
            "lasting": self.lasting and astuple(self.lasting),
        }

    def see(self, step: int, values: Mapping[str, float]) -> Spike | None:
        """Take the values of the update that began at ``step``; returns a spike that begins.

        Non-finite values are ignored: a scaler's overflows are normal, and bad state is found by
        another check.
        """
        began, high = None, {}
        values = {name: value for name, value in values.items() if math.isfinite(value)}
        for name, value in values.items():
            calm, count = self._calm.get(name, (0.0, 0))
            ordered = [] if count > 0 and value <= calm else sorted(self._windows.get(name, ()))
            if len(ordered) >= WINDOW_MIN:
                median = ordered[len(ordered) // 2]
                self._calm[name] = _calm_range(ordered, _RATIOS[name])
                floor = self._floors.setdefault(name, _FLOOR_RATIO * median)
                if is_high(value, ordered, _RATIOS[name]) and not 0 <= value < floor:
                    high[name] = value
                    if self.open is None:
                        self.open = began = Spike(step, name, value, median)
                    continue
            self._accept(name, value)
        if self.open is not None:
            self._held.append(high)
            has_loss = bool(values.keys() - {GRADIENT_NORM})
            self._losses.append(bool(high.keys() - {GRADIENT_NORM}) if has_loss else None)
            self._follow()
        return began

    def end(self) -> None:
        """No update follows: take an open spike for lasting if the loss is still mostly high."""
        if self.open is not None and self._is_mostly_high():
            self.lasting = self.lasting or self.open

    def _is_mostly_high(self) -> bool:
        losses = [one for one in self._losses[-LASTING_UPDATES // 2 :] if one is not None]
        return 2 * sum(losses) > len(losses)

    def _accept(self, name: str, value: float) -> None:
        window = self._windows.setdefault(name, [])
        window.append(value)
        del window[:-WINDOW]
        if (calm := self._calm.get(name)) is not None:
            self._calm[name] = calm[0], calm[1] - 1

    def _follow(self) -> None:
        calm = not any(self._held[-CALM_UPDATES:])
        if not calm and len(self._held) < LASTING_UPDATES:
            return
        if not calm and self._is_mostly_high():
            self.lasting = self.lasting or self.open
            self._windows.clear()  # if training goes on, this is the new level
            self._calm.clear()
        elif not calm:  # high values that keep coming are part of the data
            for name, value in (item for high in self._held for item in high.items()):
                self._accept(name, value)
        self.open, self._held, self._losses = None, [], []
