"""Ends skipped initialization at the restore."""

from __future__ import annotations

from ftrain.runtime.extensions.fast_restart.initial_weights import skipping
from ftrain.runtime.step.observers.base import Order, StepObserver, observer


@observer(Order.STATE)
class _SkippingObserver(StepObserver):
    def tensors_restored(self) -> None:
        skipping.close(self._run.training.named_parameters().values())
