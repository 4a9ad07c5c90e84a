"""The counters, log and callback state of a Hugging Face ``Trainer``."""

from __future__ import annotations

import os
import re
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

import torch

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.comms.errors import StateError
from ftrain.runtime.integrations.kept_checkpoints import KEEP_BEST_ADVICE, CheckpointFinder
from ftrain.runtime.state.data.parts import has_state

# The other fields of TrainerState follow from the arguments and the rank.
_STATE_FIELDS = (
    "epoch",
    "global_step",
    "num_input_tokens_seen",
    "total_flos",
    "best_metric",
    "best_global_step",
    "best_model_checkpoint",
)
_TRAINER_FIELDS = (
    "_tr_loss",
    "_total_loss_scalar",
    "_globalstep_last_logged",
    "_initial_global_step",
    "_initial_num_input_tokens_seen",
    "current_flos",
)
_LENGTH_BYTES = 4


class TrainerProgress:
    """Saves and loads what the trainer holds besides the model, optimizer and scheduler."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.epoch = 0
        self.skipped = 0  # batches of this epoch that Trainer skipped for a checkpoint of its own
        self.random_from: str | None = None  # that checkpoint, until its RNG state is loaded
        self.steps_left_out = 0
        self.constant_batch = False  # the accumulation follows the world size
        self.earlier_output = ""  # where a trainer that had finished has left its checkpoints
        self._saved_output: str | None = None
        self._best: str | None = None  # where the best checkpoint is after a restore
        self._log = _EncodedLog()
        self._earlier_s = 0.0  # that earlier processes trained for
        self._start_time: float | None = None
        self._evaluation_workers: list[str] = []

    def start_time(self, of_this_process: float) -> float:
        """The start time that makes Trainer's speed metrics cover the whole run."""
        if self._start_time is None:
            self._start_time = of_this_process - self._earlier_s
        return self._start_time

    def save(self) -> dict[str, Any]:
        """The state at a step boundary."""
        trainer = self._trainer
        return {
            "state": _state_values(trainer.state),
            # A subclass may compare such a reference with the state, to notice a new run.
            "state_names": [name for name, one in vars(trainer).items() if one is trainer.state],
            "trainer": {k: getattr(trainer, k) for k in _TRAINER_FIELDS if hasattr(trainer, k)},
            "log": self._log.encode(trainer.state.log_history),
            "callbacks": {name: _state_of(one) for name, one in _stateful_callbacks(trainer)},
            "position": [self.epoch, self.skipped, self.random_from],
            "output_dir": str(trainer.args.output_dir),
            "steps_left_out": self.steps_left_out,
            "accumulation": trainer.args.gradient_accumulation_steps,
            "global_batch": global_batch(trainer.args),
            "seconds": time.time() - (self._start_time or time.time()),
            "evaluation_workers": list(getattr(trainer, "_eval_dataloaders", ())),
        }

    def load(self, saved: dict[str, Any]) -> None:
        """Load what :meth:`save` returned."""
        trainer = self._trainer
        vars(trainer.state).update(saved["state"])
        trainer.state.log_history = list(_EncodedLog.decode(saved["log"]))
        vars(trainer).update(saved["trainer"])
        vars(trainer).update(dict.fromkeys(saved.get("state_names", ()), trainer.state))
        trainer._tr_loss = trainer._tr_loss.to(trainer.args.device)
        for name, callback in _stateful_callbacks(trainer):
            if name in saved["callbacks"]:
                _load_into(callback, saved["callbacks"][name])
        self.epoch, self.skipped, self.random_from = saved["position"]
        if self.constant_batch:
            self.skipped //= saved["accumulation"]
            self.skipped *= trainer.args.gradient_accumulation_steps
        self.steps_left_out = saved.get("steps_left_out", 0)
        self._saved_output = saved.get("output_dir")
        self._earlier_s, self._evaluation_workers = saved["seconds"], saved["evaluation_workers"]

    def find_checkpoints(self, finder: CheckpointFinder | None) -> list[str]:
        """Look for the best checkpoint, and return warnings.  A collective.

        A missing one keeps its path and its score until training ends (``huggingface_best.py``).
        """
        trainer = self._trainer
        args, state = trainer.args, trainer.state
        self._best = best = state.best_model_checkpoint
        if finder is None:
            return []
        if selects := args.metric_for_best_model is not None:
            trainer.accelerator.wait_for_everyone()  # until rank 0 has undone the lost steps
        if self._saved_output is not None and args.should_save:
            finder.link_all(self._saved_output, str(args.output_dir), self._is_checkpoint)
        if not selects:
            return []
        found = best and self._find(finder, best)
        self._best = found or best
        # Rank 0 can send the model to the others, unless that is sharded.
        is_sharded = trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled
        needs_it = best and (args.process_index == 0 or is_sharded) and not finder.has_copy(best)
        misses = torch.tensor(int(bool(needs_it and not found)), device=args.device)
        if not trainer.accelerator.reduce(misses, "sum").item():
            return []
        text = f"warning: the best checkpoint {best} is missing, and ftrain's checkpoints don't "
        text += "contain it. "
        if args.load_best_model_at_end:
            text += "Training ends with the last model, unless a later one has a better "
            text += f"{args.metric_for_best_model} than {state.best_metric:g}. "
        return [text + KEEP_BEST_ADVICE]

    def use_found_checkpoints(self) -> None:
        """Point the state to what :meth:`find_checkpoints` has found."""
        self._trainer.state.best_model_checkpoint = self._best

    def _is_checkpoint(self, name: str) -> bool:
        """Whether it is of a step that is done, or ms-swift's link to the newest."""
        if found := re.fullmatch(r"checkpoint-(\d+)", name):
            return bool(int(found[1]) <= self._trainer.state.global_step)
        return name == "last-checkpoint"

    def _find(self, finder: CheckpointFinder, best: str) -> str:
        now = str(self._trainer.args.output_dir)
        found = finder.find(best, self._saved_output or os.path.dirname(best), now)
        if not found and (folder := self.earlier_output):
            return finder.find(os.path.join(folder, os.path.basename(best)), folder, now)
        return found

    def objects(self) -> list[Any]:
        """The objects whose attributes the script's hooks may use."""
        return [self._trainer, *self._trainer.callback_handler.callbacks]

    def stop_criteria(self) -> list[bool]:
        """For each ``EarlyStoppingCallback``, whether its patience is used up."""
        return [
            one.early_stopping_patience_counter >= one.early_stopping_patience
            for one in self._trainer.callback_handler.callbacks
            if {"early_stopping_patience_counter", "early_stopping_patience"} <= {*dir(one)}
        ]

    def rewound(self, saved: dict[str, Any], before: dict[str, Any]) -> dict[str, Any]:
        """``saved`` as it was ``before`` a pause, except for the log and the best checkpoint."""
        return saved | {k: before[k] for k in ("callbacks", "evaluation_workers") if k in before}

    def leave_out_step(self) -> None:
        """Keep the newest step out of the means that Trainer reports as its loss."""
        self._trainer._globalstep_last_logged += 1
        self.steps_left_out += 1

    def correct_total_loss(self) -> None:
        """Training has ended, and Trainer will divide the sum of the losses by all steps."""
        trainer = self._trainer
        steps = trainer.state.global_step - getattr(trainer, "_initial_global_step", 0)
        if 0 < self.steps_left_out < steps:
            total = trainer._total_loss_scalar + trainer._tr_loss.item()
            trainer._total_loss_scalar += (
                total / (steps - self.steps_left_out) * self.steps_left_out
            )

    def start_evaluation_workers(self) -> None:
        """Start the persistent workers now: they draw a seed, as the saved run already has."""
        trainer = self._trainer
        several = trainer.eval_dataset if isinstance(trainer.eval_dataset, dict) else {}
        for key in self._evaluation_workers:
            if key in several or (trainer.eval_dataset is not None and not several):
                loader = trainer.get_eval_dataloader(key if several else None)
                iter(getattr(loader, "base_dataloader", loader))


class _EncodedLog:
    """``log_history`` grows for the whole run, so each entry is encoded only once."""

    def __init__(self) -> None:
        self._entries: list[Any] = []
        self._count = 0
        self._encoded = b""

    def encode(self, entries: list[Any]) -> bytes:
        if entries is not self._entries or len(entries) < self._count:
            self._entries, self._count, self._encoded = entries, 0, b""
        if new := [_encoded_entry(entry) for entry in entries[self._count :]]:
            self._encoded += b"".join(len(one).to_bytes(_LENGTH_BYTES) + one for one in new)
            self._count = len(entries)
        return self._encoded

    @staticmethod
    def decode(encoded: bytes) -> Iterator[Any]:
        end = 0
        while end < len(encoded):
            start = end + _LENGTH_BYTES
            end = start + int.from_bytes(encoded[end:start])
            yield decode_tree(encoded[start:end])


def global_batch(args: Any) -> int:
    """The samples of one step."""
    per_rank = args.per_device_train_batch_size * args.gradient_accumulation_steps
    return int(per_rank * args.world_size)


def _state_values(state: Any) -> dict[str, Any]:
    """The state's fields, and the numbers and strings that a subclass or a callback has added."""
    added = {
        name: value
        for name, value in vars(state).items()
        if name not in state.__dataclass_fields__ and type(value) in (bool, int, float, str)
    }
    return added | {name: getattr(state, name) for name in _STATE_FIELDS}


def _encoded_entry(entry: dict[str, Any]) -> bytes:
    try:
        return encode_tree(entry)
    except StateError:  # such as a logging service's table, which is no reason to end training
        return encode_tree({k: v for k, v in entry.items() if isinstance(v, int | float | str)})


def stateless_callbacks(trainer: Any) -> list[Any]:
    """The script's own callbacks that have no way to save state."""
    return [
        callback
        for callback in trainer.callback_handler.callbacks
        if not _is_stateful(callback) and not type(callback).__module__.startswith("transformers.")
    ]


def _stateful_callbacks(trainer: Any) -> Iterator[tuple[str, Any]]:
    seen: Counter[str] = Counter()
    for callback in filter(_is_stateful, trainer.callback_handler.callbacks):
        name = type(callback).__name__
        seen[name] += 1
        yield f"{name}.{seen[name]}", callback


def _is_stateful(callback: Any) -> bool:
    exportable = any(kind.__name__ == "ExportableState" for kind in type(callback).__mro__)
    return exportable or has_state(callback)


def _state_of(callback: Any) -> Any:
    return callback.state_dict() if has_state(callback) else callback.state()


def _load_into(callback: Any, state: Any) -> None:
    """Load ``state`` in place, unlike Trainer's own resume: the script may hold the callback."""
    if has_state(callback):
        callback.load_state_dict(state)
        return
    arguments = {k: v for k, v in state.get("args", {}).items() if k in vars(callback)}
    for name, value in (arguments | state.get("attributes", {})).items():
        setattr(callback, name, value)
