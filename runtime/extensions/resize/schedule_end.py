"""Keeps OneCycleLR from raising an error in the steps that a resize adds by repeating samples."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.optim.lr_scheduler import OneCycleLR

from ftrain.runtime.base.patching.catalog import RESIZE_CHECK
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.step.observers.base import Order, StepObserver, observer


@observer(Order.CHECKS + 9, RESIZE_CHECK)
class ScheduleEnd(StepObserver):
    """In a run that was resized, the scheduler keeps its last rate beyond its end."""

    _patches: Patches | None = None

    def loop_started(self) -> None:
        """Patch the class: an instance's attributes would be saved with its state."""
        if self._run.sizes.size.resized and self._patches is None:
            self._patches = Patches(RESIZE_CHECK)
            self._patches.wrap(OneCycleLR, "get_lr", _get_lr)

    def close(self) -> None:
        """Undo the patch."""
        if self._patches is not None:
            self._patches.close()


def _get_lr(compute: Callable[[Any], Any], scheduler: Any) -> Any:
    if scheduler.last_epoch < scheduler.total_steps:
        return compute(scheduler)
    return [group["lr"] for group in scheduler.optimizer.param_groups]
