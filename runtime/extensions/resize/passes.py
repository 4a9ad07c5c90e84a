"""Counts the batches in an update of a loop that fetches its own, by its backward passes."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from ftrain.runtime.base.patching.catalog import RESIZE_CHECK
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.extensions.numerics.backward import add_listener, remove_listener
from ftrain.runtime.step.observers.views import StepView

_UPDATES = 3  # the first may be incomplete


class BackwardPasses:
    """Listens only in a generation's first updates, so that later steps cost nothing."""

    def __init__(self, lifecycle: StepView) -> None:
        self._lifecycle = lifecycle
        self._counts: dict[int, int] = {}  # by the optimizer steps before them
        add_listener(self._count)

    @property
    def most(self) -> int:
        """The passes of the largest update so far; 0 if none was seen."""
        return max(self._counts.values(), default=0)

    def close(self) -> None:
        """Stop listening."""
        remove_listener(self._count)

    @guarded(RESIZE_CHECK)
    def _count(self, roots: Sequence[torch.Tensor]) -> None:
        update = self._lifecycle.optimizer_steps
        # Reentrant activation checkpointing starts further passes, from a layer's outputs.
        if self._lifecycle.skipping or any(root.numel() != 1 for root in roots):
            return
        if update not in self._counts and len(self._counts) == _UPDATES:
            self.close()
            return
        self._counts[update] = self._counts.get(update, 0) + 1
