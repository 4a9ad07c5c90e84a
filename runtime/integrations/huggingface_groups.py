"""Makes Hugging Face's ``Trainer`` a replica group: its data, its files and its early stops."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.integrations.groups import TrainerGroup, refusal, unshardable

_Call = Callable[..., Any]
_WRITERS = ("save_model", "save_state", "save_metrics", "create_model_card", "push_to_hub")
_LOADER_SETTINGS = (
    *("collate_fn", "num_workers", "pin_memory", "persistent_workers", "prefetch_factor"),
    *("multiprocessing_context", "worker_init_fn", "timeout"),
)


def require_supported_in_group(trainer: Any) -> None:
    """Raise SessionError for settings that a replica group can't have."""
    if trainer.args.load_best_model_at_end:
        raise refusal(
            "load_best_model_at_end",
            "only one group has the checkpoints, so load trainer.state.best_model_checkpoint "
            "after training where it exists",
        )
    if trainer.is_deepspeed_enabled:
        raise refusal("DeepSpeed", "use DDP")
    if trainer.is_fsdp_enabled and trainer.accelerator.state.fsdp_plugin.fsdp_version == 1:
        raise refusal("FSDP version 1", "use DDP")


def join_trainer(trainer: Any, group: TrainerGroup, patches: Patches) -> None:
    """Wrap the trainer's methods for one call of ``train()``."""
    handler, args = trainer.callback_handler, trainer.args

    def initial_values(compute: _Call, given: Any, loader: Any, *more: Any, **named: Any) -> Any:
        loader = _shardable(loader, args) if group.shards_data else loader
        epoch = group.use(loader, args.gradient_accumulation_steps, args.max_steps)
        return compute(given, epoch, *more, **named)

    def call_event(call: _Call, *arguments: Any, **named: Any) -> Any:
        control = call(*arguments, **named)
        if control.should_training_stop and group.defers_stop():
            control.should_training_stop = False
        return control

    def on_save(hook: _Call, given: Any, state: Any, control: Any, **named: Any) -> Any:
        control.should_save = False
        return hook(given, state, control, **named) if group.writes else control

    def finalize(call: _Call, *arguments: Any, **named: Any) -> Any:
        best = trainer.state.best_model_checkpoint
        if best is not None and not os.path.isdir(best):  # it is on another group's host
            trainer.state.best_model_checkpoint = None
        return call(*arguments, **named)

    group.stop = lambda: setattr(trainer.control, "should_training_stop", True)
    patches.wrap(trainer, "set_initial_training_values", initial_values)
    patches.wrap(handler, "call_event", call_event)
    patches.wrap(handler, "on_save", on_save)
    patches.wrap(trainer, "_save_checkpoint", group.if_writing)
    patches.wrap(trainer, "_finalize_training", finalize)
    for name in _WRITERS:  # scripts call these after train()
        Patches().wrap(trainer, name, group.if_writing)


def _shardable(prepared: Any, args: Any) -> Any:
    """A plain loader with the order and the batches of one that Accelerate has prepared."""
    loader = getattr(prepared, "base_dataloader", None)
    if loader is None:  # a subclass has made its own
        return prepared
    shard = loader.batch_sampler
    batches = getattr(shard, "batch_sampler", shard)
    if isinstance(loader.dataset, IterableDataset):
        raise unshardable(loader.dataset)
    if type(batches) is not BatchSampler or type(prepared).__name__ != "DataLoaderShard":
        raise unshardable(batches if type(batches) is not BatchSampler else prepared)
    order: Any = batches.sampler
    seedable = type(order).__name__ == "SeedableRandomSampler"
    shuffle = seedable or type(order) is RandomSampler
    if not (shuffle or type(order) is SequentialSampler) or (
        shuffle and (order.replacement or len(order) != len(loader.dataset))
    ):
        raise unshardable(order)
    ranks, rank = getattr(shard, "num_processes", 1), getattr(shard, "process_index", 0)
    seed = order.initial_seed if seedable else args.data_seed or args.seed
    return DataLoader(
        loader.dataset,
        batches.batch_size // (ranks if getattr(shard, "split_batches", False) else 1),
        sampler=DistributedSampler(loader.dataset, ranks, rank, shuffle, seed, batches.drop_last),
        drop_last=batches.drop_last,
        **{name: getattr(loader, name) for name in _LOADER_SETTINGS},
    )
