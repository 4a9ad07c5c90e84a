"""Notices that a value is no longer what it was, in every step and without waiting for a GPU."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from ftrain.runtime.script.budget import Budget
from ftrain.runtime.state.values.samples import sample_digest
from ftrain.runtime.state.values.walker import Change, Holds, Reading, Walker

_QUICK, _THOROUGH = Budget(items=512, nbytes=1 << 19), Budget(items=1 << 15, nbytes=1 << 25)


class Tensors(dict[str, torch.Tensor]):
    """A module's tensors by name.  All of them are looked at."""


class ChangeWatch:
    """Compares a value with the one that it was created with, which may wait for a GPU.

    On a GPU a write through ``.data`` shows one call later.  The arguments are :class:`Walker`'s.
    """

    def __init__(
        self, value: Any, ignored: Callable[[torch.Tensor], bool], *, by_identity: bool
    ) -> None:
        budgets = [Budget(items=1 << 20, nbytes=0)] if type(value) is Tensors else [_QUICK]
        self._walkers = [
            Walker((), budget, ignored=ignored, by_identity=by_identity)
            for budget in (*budgets, _THOROUGH)
        ]
        self._first = [self._walkers[0].of(value)]
        if self._first[0].holds & Holds.UNREAD:
            self._first.append(self._walkers[1].of(value))
        self.sample = _joined(self._first[0])
        """A sample of the newest value; it may be on a GPU."""
        self.first_digest = sample_digest(self.sample)
        self._pending: Reading | None = None

    def changed(self, value: Any, *, thorough: bool) -> bool:
        """``thorough``: look at much more of a large value."""
        pairs = zip(self._first, self._walkers[: 1 + thorough], strict=False)
        readings = [(first, walker.of(value)) for first, walker in pairs]
        first, now = readings[0]
        if any(old.left_out or new.left_out for old, new in readings):
            return True  # a value that can't be watched has to be saved
        self.sample = _joined(now)
        if self._pending is None or self._pending.ready:
            readings += [(first, self._pending)] if self._pending is not None else []
            self._pending = now
        return any(old.compare(new, wait=False) is Change.CHANGED for old, new in readings)


def _joined(reading: Reading) -> list[torch.Tensor]:
    return reading.sample.joined if reading.sample is not None else []
