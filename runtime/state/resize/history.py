"""What a run remembers of its sizes, and where it ends after a resize.

A limit such as ``epochs * len(loader)`` counts steps as if all had the present size.  Step numbers
never go back, because files and trackers use them.  So the limit moves instead, by a *shift*: the
steps done, minus the number that the same share of the run would have taken at this size.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace as changed
from numbers import Real
from typing import Any

import msgspec
import torch
from msgspec.structs import replace

from ftrain.runtime.state.resize.ratios import SizeChange

STATE_KEY = "size"


class Update(msgspec.Struct, frozen=True):
    """What one optimizer update is made of, on all ranks together."""

    steps: int = 0  # 0: none was observed
    size: int = 0
    in_samples: bool = False  # else ``size`` counts batches


class Check(msgspec.Struct, frozen=True):
    """A resize whose first updates are being compared with those before it."""

    step: int
    ranks_before: int
    update_before: Update
    rates: tuple[tuple[float, ...], ...]  # of all groups: the saved ones, and then each update's
    in_launch: bool
    returns: bool  # to the size before a resize that was not fully checked


class Size(msgspec.Struct, frozen=True):
    """What a snapshot records.  Each pair is for steps and for updates."""

    resized: bool = False  # at any time
    limits: tuple[float | None, float | None] = None, None  # as the script gives them
    shifts: tuple[int, int] = 0, 0
    epoch_steps: int = 0  # of a trainer whose limit is in epochs
    epoch_batches: int = 0  # of a Session's loader; 0: unknown
    epochs: tuple[int, int] = 0, 0  # that the script gives to ``epochs()``, and that it gets
    update: Update = Update()
    check: Check | None = None
    pinned: tuple[tuple[int, int], ...] = ()  # the checkpoints that were kept for a jump

    def moved_limits(self) -> dict[str, tuple[int, int]]:
        """For "step" and "update", if that limit has moved: the script's, and where it is now."""
        found = zip(("step", "update"), self.limits, self.shifts, strict=True)
        return {
            unit: (int(limit), int(limit) + shift)
            for unit, limit, shift in found
            if limit is not None and shift
        }


class SizeHistory:
    """Created before the restore, with the script's ``total_steps`` and ``total_updates``."""

    def __init__(self, ranks: int, limits: Sequence[float | None]) -> None:
        steps, updates = (None if one in (None, math.inf) else float(one or 0) for one in limits)
        self.size = Size(limits=(steps, updates))
        self.resize: SizeChange | None = None  # of the newest restore
        self.measure: Callable[[int], Update | None] = lambda step: None
        self._ranks = ranks
        self._encoded: tuple[Size, bytes] | None = None

    def change(self, **fields: Any) -> None:
        """Change what the next snapshots record."""
        self.size = replace(self.size, **fields)

    def state(self, step: int, *, quick: bool) -> bytes:
        """The encoded record at boundary ``step``; ``quick``: without a new look at the updates."""
        if not quick and (update := self.measure(step)) and update != self.size.update:
            self.change(update=update)
        if self._encoded is None or self._encoded[0] is not self.size:
            self._encoded = self.size, msgspec.msgpack.encode(self.size)
        return self._encoded[1]

    def load(self, small: Mapping[str, Any], own_step: int, *, in_launch: bool) -> None:
        """Continue from a saved state, in which this Session had taken ``own_step`` steps."""
        saved = msgspec.msgpack.decode(small[STATE_KEY], type=Size) if STATE_KEY in small else None
        before = saved or Size()
        ranks_before = small["world"][1]
        shifts = before.shifts
        if self.size.limits[0] is None or (before.epoch_steps and not self.size.epoch_steps):
            shifts = 0, shifts[1]  # the user has replaced the limit that followed the ranks
        check = before.check and replace(
            before.check, in_launch=before.check.in_launch and in_launch
        )
        self.resize = None
        if ranks_before != self._ranks:
            done = own_step, small.get("updates") or 0
            resize = SizeChange(self._ranks / ranks_before, in_launch, updates=done[1])
            if before.epoch_batches and self.size.epoch_batches:
                resize = changed(resize, batches=self.size.epoch_batches / before.epoch_batches)
            shifts, stretch = self._shifted(replace(before, shifts=shifts), done, resize)
            self.resize = changed(resize, stretch=stretch)
            check = Check(
                step=small["step"],
                ranks_before=ranks_before,
                update_before=before.update,
                rates=(rates_of(small["state"]["groups"].values()),),
                in_launch=in_launch,
                returns=check is not None and check.ranks_before == self._ranks,
            )
        self.change(shifts=shifts, update=before.update, check=check, pinned=before.pinned)
        self.change(resized=before.resized or self.resize is not None, epochs=before.epochs)

    def epochs(self, count: int) -> int:
        """The epochs for a run that has a limit, and whose script asks for ``count``.

        A script may compute those from the limit, as if all had this size.  After a shrink they
        would then end the run early.
        """
        given, needed = self.size.epochs
        resize = self.resize
        follows = resize is not None and resize.explains(given, count, resize.growth)
        needed = max(needed, count) if count == given or follows else count
        self.change(epochs=(count, needed))
        return needed

    def _shifted(
        self, before: Size, done: tuple[int, int], resize: SizeChange
    ) -> tuple[tuple[int, int], float | None]:
        """The new shifts, and the run's stretch."""
        shifts = list(before.shifts)
        lengths: dict[int, tuple[float, float]] = {}  # by limit: of the run, before and now
        is_edited = False
        for at, (old, new) in enumerate(zip(before.limits, self.size.limits, strict=True)):
            if new is None or old == new:
                continue
            # A run that had ended, and is launched with a higher limit, is meant to go on.
            may_follow = old and (resize.in_launch or done[at] < old + shifts[at])
            ratios = resize.epoch_ratios if may_follow else []
            if old and any(resize.explains(old, new, ratio) for ratio in ratios):
                lengths[at] = old, new
            else:
                is_edited = True
        if before.epoch_steps and self.size.epoch_steps:
            lengths[0] = before.epoch_steps, self.size.epoch_steps
        stretch = 1.0 if is_edited else None
        for at, (old, new) in lengths.items():
            shifts[at] = done[at] - int((done[at] - shifts[at]) * new // old)
            stretch = new / old
        return (shifts[0], shifts[1]), stretch


def rates_of(optimizers: Any) -> tuple[float, ...]:
    """The learning rates in each optimizer's list of parameter groups.  Waits for a GPU's."""
    found = (group.get("lr") for groups in optimizers for group in groups)
    return tuple(float(rate) for rate in found if isinstance(rate, Real | torch.Tensor))
