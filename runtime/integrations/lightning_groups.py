"""Makes Lightning's ``Trainer`` a replica group: its data, its files and its early stops."""

from __future__ import annotations

import math
from collections.abc import Callable
from types import ModuleType
from typing import Any

import torch

from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.integrations.groups import TrainerGroup, refusal
from ftrain.runtime.state.tensors.fsdp1 import fsdp1_units

_Call = Callable[..., Any]


def join_trainer(trainer: Any, group: TrainerGroup, patches: Patches, loops: ModuleType) -> None:
    """Wrap the trainer's methods for one call of ``fit()``; ``loops``: the fit loop's module."""
    loop = trainer.fit_loop

    def process_loader(process: _Call, *arguments: Any) -> Any:
        return group.use(process(*arguments), trainer.accumulate_grad_batches, trainer.max_steps)

    def deferring_stop(advance: _Call, *arguments: Any) -> None:
        advance(*arguments)
        if trainer.should_stop and loop._can_stop_early and group.defers_stop():
            trainer.should_stop = False

    group.stop = lambda: setattr(trainer, "should_stop", True)
    patches.wrap(loops, "_process_dataloader", process_loader)
    for name in ("on_advance_start", "on_advance_end"):
        patches.wrap(loop, name, deferring_stop)
    for name in ("advance", "on_advance_end"):
        patches.wrap(loop.epoch_loop, name, deferring_stop)


def prepare_fit(trainer: Any, group: TrainerGroup, patches: Patches) -> int | None:
    """Just before the fit loop runs, with the model and all callbacks.  Returns the run's steps."""
    _require_supported(trainer, group)
    trainer.fit_loop.setup_data()
    group.batches = trainer.num_training_batches  # after limit_train_batches

    def file_exists(exists: _Call, *arguments: Any) -> bool:
        return group.writes and exists(*arguments)  # else its names would avoid the writer's files

    for callback in trainer.checkpoint_callbacks:
        if hasattr(callback, "file_exists"):
            patches.wrap(callback, "file_exists", file_exists)
            patches.wrap(callback, "_link_checkpoint", group.if_writing)
    for logger in trainer.loggers:
        for name in ("log_metrics", "save"):
            patches.wrap(logger, name, group.if_writing)
    for name in ("save_checkpoint", "remove_checkpoint"):  # scripts also save after fit()
        Patches().wrap(trainer.strategy, name, group.if_writing)
    steps = trainer.estimated_stepping_batches
    return int(steps) if 0 < steps < math.inf else None


def _require_supported(trainer: Any, group: TrainerGroup) -> None:
    if fsdp1_units([trainer.strategy.model]):
        raise refusal("FSDPStrategy", "use the strategy ddp")
    callbacks = {kind.__name__ for one in trainer.callbacks for kind in type(one).__mro__}
    optimizer = trainer.optimizers[0]
    # Without a GradScaler, Lightning runs the backward pass inside optimizer.step(closure).
    closure_first = type(optimizer).__module__.startswith("torch.optim.")
    closure_first |= getattr(trainer.precision_plugin, "scaler", None) is not None
    refusals = {
        "manual optimization": (
            not trainer.lightning_module.automatic_optimization,
            "use automatic optimization, or Lightning Fabric with ftrain.Session",
        ),
        "reload_dataloaders_every_n_epochs": (
            trainer.reload_dataloaders_every_n_epochs,
            "leave it out",
        ),
        "diloco.own_pace under Lightning, whose hooks would miss the skipped steps,": (
            group.own_pace,
            "use diloco.mixed_sizes, and balance the groups with their batch sizes",
        ),
        "overfit_batches": (trainer.overfit_batches, "leave it out"),
        "GradientAccumulationScheduler": (
            "GradientAccumulationScheduler" in callbacks,
            "set accumulate_grad_batches",
        ),
        f"averaging gradients for {type(optimizer).__name__} under Lightning": (
            group.replicas == "sync"
            and (isinstance(optimizer, torch.optim.LBFGS) or not closure_first),
            'use an optimizer of torch.optim other than LBFGS, or replicas="diloco"',
        ),
    }
    for what, (used, remedy) in refusals.items():
        if used:
            raise refusal(what, remedy)
