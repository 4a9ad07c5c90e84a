"""``launch.global_accumulation`` for the trainers: their accumulation and epoch length."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from ftrain.comms.errors import SessionError
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.step.accumulation import KEY, steps_per_epoch, too_few

_Call = Callable[..., Any]


def set_up_huggingface(trainer: Any, count: int, patches: Patches) -> None:
    """Before ``train()``: every step gets ``count`` batches."""
    args = trainer.args
    _refuse(
        {
            "DeepSpeed, which has its own accumulation": trainer.is_deepspeed_enabled,
            "split_batches, which keeps the batch size already": trainer.accelerator.split_batches,
            "a trainer that generates its batches": hasattr(args, "steps_per_generation"),
        }
    )
    args.gradient_accumulation_steps = count

    def initial_values(compute: _Call, args: Any, loader: Any, *more: Any) -> Any:
        if steps := _epoch_steps(loader, count, args.world_size):
            loader = _Shortened(loader, steps * count)
        return compute(args, loader, *more)

    patches.wrap(trainer, "set_initial_training_values", initial_values)


class _Shortened:
    """A loader with another length."""

    def __init__(self, loader: Any, length: int) -> None:
        self.dataset, self._length = loader.dataset, length

    def __len__(self) -> int:
        return self._length


def set_up_lightning(trainer: Any, package: str, count: int, patches: Patches) -> None:
    """Before ``fit()``: every step gets ``count`` batches.

    Settings that count batches keep the number of steps that they have with the script's own
    accumulation.
    """
    scheduled = any(hasattr(one, "get_accumulate_grad_batches") for one in trainer.callbacks)
    _refuse({"GradientAccumulationScheduler": scheduled})
    own, loop = trainer.accumulate_grad_batches, trainer.fit_loop
    trainer.accumulate_grad_batches = count
    for name in ("limit_train_batches", "val_check_interval"):
        if isinstance(batches := getattr(trainer, name), int) and batches:
            setattr(trainer, name, max(1, batches // own) * count)

    def run(run_trainer: _Call, model: Any, *more: Any, **named: Any) -> Any:
        _refuse({"manual optimization": not model.automatic_optimization})
        return run_trainer(model, *more, **named)

    def limit_epoch(select: _Call, *arguments: Any) -> Any:
        combined, share = loop._combined_loader, trainer.limit_train_batches
        limits = list(combined.limits)
        for at, loader in enumerate(combined.flattened):
            if steps := _epoch_steps(loader, count, trainer.world_size):
                whole = max(1, int(steps * share)) if isinstance(share, float) else share // count
                limits[at] = min(steps, whole) * count
        combined.limits = limits
        return select(*arguments)

    def setup_data(setup: _Call) -> None:
        setup()
        if isinstance(batches := getattr(trainer, "val_check_batch", None), int):
            trainer.val_check_batch = max(1, batches // count) * count

    patches.wrap(sys.modules[f"{package}.loops.fit_loop"], "_select_data_fetcher", limit_epoch)
    patches.wrap(loop, "setup_data", setup_data)
    patches.wrap(trainer, "_run", run)


def _epoch_steps(loader: Any, count: int, world_size: int) -> int | None:
    """The steps in an epoch, at ``count`` batches each; None for a stream."""
    if (steps := steps_per_epoch(loader, count, world_size)) is not None:
        return steps
    try:
        batches = len(loader)
    except TypeError:
        return None
    if batches < count:
        raise too_few(f"{batches} batches, and a step needs {count}")
    return batches // count


def _refuse(cases: dict[str, bool]) -> None:
    for what, used in cases.items():
        if used:
            raise SessionError(f"{KEY} can't be used with {what}: leave one of them out")
