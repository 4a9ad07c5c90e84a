"""Has all ranks of a Hugging Face ``Trainer`` end with the same model, the best one if it exists.

Each rank of a Trainer looks for the best checkpoint on its own disk, and silently keeps the last
model if that has none.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.integrations.best_checkpoint import EndOfTraining
from ftrain.runtime.integrations.trainer_files import LAST_FILE

# The files from which Trainer loads a model that is not sharded.
_WEIGHTS = (
    "model.safetensors",
    "model.safetensors.index.json",
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
    "adapter_model.safetensors",
    "adapter_model.bin",
)


class BestModel:
    """Prepares the best checkpoint for the end of ``train()``."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._ddp: Any = None  # if rank 0 has to send the best model to the others
        self._is_loaded = False  # the ranks have it already

    def complete(self, end: EndOfTraining) -> None:
        """On all ranks: agree on the best checkpoint, and write it again if a host needs that."""
        self._trainer.state.best_model_checkpoint = self._find_or_write(end)

    def _find_or_write(self, end: EndOfTraining) -> str | None:
        trainer = self._trainer
        args = trainer.args
        own = trainer.state.best_model_checkpoint or ""
        name = end.first_of(os.path.basename(own) if args.process_index == 0 else "")
        if not name:
            return None
        in_output = os.path.join(args.output_dir, name)
        path = own if os.path.basename(own) == name else in_output
        is_sharded = trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled
        ddp = self._replicas(end) if args.load_best_model_at_end and not is_sharded else None
        # Whether this rank needs the whole checkpoint.  Under DDP, rank 0 can send the model.
        reads_all = args.should_save if ddp is None else args.process_index == 0
        is_missing = (reads_all or is_sharded) and not os.path.isdir(path)
        # A host that has had another node rank may have only the files of other ranks.
        is_whole = not (is_missing or (reads_all and not _is_complete(path)))
        # DeepSpeed and FSDP can load their shards only from a folder that all hosts share.
        loads_shards = is_sharded and args.load_best_model_at_end
        if loads_shards:
            names = "/".join(sorted(os.listdir(path))) if not is_missing else ""
            is_whole &= end.first_of(names) == names
        if end.on_any_rank(not is_whole):
            why_not = end.write_again(path, partial(self._write, in_output), stay=loads_shards)
            if not why_not:
                path = in_output
                self._is_loaded = loads_shards
            elif end.on_any_rank(is_missing):
                end.lifecycle.warn(self._lost_warning(path, why_not))
                return None
        if ddp is not None and end.on_any_rank(not _has_weights(path)):
            self._ddp = ddp
        return path

    def follow_loading(self, patches: Patches) -> None:
        """Until ``patches`` is closed, no rank looks for files of the best model that it lacks."""
        if self._is_loaded:
            patches.wrap(self._trainer, "_load_best_model", lambda *_, **__: None)
        elif self._ddp is not None:
            patches.wrap(self._trainer, "_load_best_model", self._load_and_send)

    def _replicas(self, end: EndOfTraining) -> Any:
        """The DDP module, if each rank has the whole model."""
        modules = list(end.lifecycle.run.ddp.modules)
        is_whole = len(modules) == 1 and modules[0].process_group.size() == dist.get_world_size()
        return modules[0] if is_whole else None

    def _write(self, path: str) -> None:
        trainer = self._trainer
        if trainer.args.should_save:
            with suppress(FileNotFoundError):  # until it is complete again
                os.unlink(os.path.join(path, LAST_FILE))
        with Patches() as patches:
            patches.wrap(trainer, "_push_from_checkpoint", lambda *_, **__: None)
            trainer._save_checkpoint(trainer.model_wrapped, None)

    def _load_and_send(self, load: Callable[..., Any], *arguments: Any, **named: Any) -> None:
        trainer = self._trainer
        model = self._ddp.module
        path = trainer.state.best_model_checkpoint
        tensors = [
            tensor.detach()
            for name, tensor in (*model.named_parameters(), *model.named_buffers())
            if name not in self._ddp.parameters_to_ignore and not _is_quantized(tensor)
        ]
        has_files = trainer.args.process_index == 0 or _has_weights(path)
        if has_files:
            load(*arguments, **named)
        for tensor in tensors:
            dist.broadcast(tensor, 0, self._ddp.process_group)
        if trainer.args.should_save and not has_files:  # Trainer and the script expect the folder
            trainer._save(path)

    def _lost_warning(self, path: str, why: str) -> str:
        trainer = self._trainer
        args = trainer.args
        text = f"warning: the best checkpoint {path} is lost: a host lacks it, and {why}"
        if not args.load_best_model_at_end:
            return text
        return (
            f"{text}. All ranks end with the last model, which does not have the "
            f"{args.metric_for_best_model} of {trainer.state.best_metric:g} that best_metric shows"
        )


def _is_complete(path: str) -> bool:
    return os.path.exists(os.path.join(path, LAST_FILE))


def _has_weights(path: str) -> bool:
    """Even with ``save_on_each_node``, most models are written only on the first node."""
    return any(os.path.exists(os.path.join(path, name)) for name in _WEIGHTS)


def _is_quantized(tensor: torch.Tensor) -> bool:
    """Frozen tensors of a library's own class are equal already, and may have no broadcast."""
    return not tensor.requires_grad and type(tensor) not in (torch.Tensor, torch.nn.Parameter)
