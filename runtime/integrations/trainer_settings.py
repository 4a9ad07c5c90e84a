"""Finds a trainer's settings, so that a launch can tell whether it is the saved experiment."""

from __future__ import annotations

import inspect
import sys
import weakref
from collections import Counter
from collections.abc import Iterable
from typing import Any

import torch

from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.extensions.experiment.description import Description, Settings
from ftrain.runtime.extensions.experiment.differences import CALLBACK, EVALUATION_DATA
from ftrain.runtime.extensions.experiment.place import output_of
from ftrain.runtime.extensions.experiment.program import TrainerCall
from ftrain.runtime.integrations.lightning_state import callbacks_of
from ftrain.runtime.script.guesses import Rules, words
from ftrain.runtime.script.modules import is_scripts
from ftrain.runtime.state.data.dataset_summary import summarize_datasets

_REPORTING_MODULES = ("transformers.integrations.", "transformers.utils.notebook")
# A record has these arguments apart from the settings, with rules of their own.
_COMPARED_APART = {
    "max_steps",
    "num_train_epochs",
    "max_epochs",
    "seed",
    "per_device_train_batch_size",
}
# Trainer's progress, and what the description has under another name.
_NOT_SETTINGS = ("args", "state", "control", "callback_handler", "hub_model_id", "current_flos")
# Lightning keeps these arguments elsewhere.  `callbacks` and `plugins` become several settings.
_LIGHTNING_APART = ("self", "callbacks", "plugins", "strategy", "precision")


def parts_of(trainer: object) -> dict[str, Any]:
    """The settings of a trainer whose adapter does not name them."""
    if trainer is not None and is_scripts(type(trainer).__module__):
        return {"trainer": trainer}
    held = getattr(trainer, "__dict__", {})
    return {name: held[name] for name in Rules.TRAINER_SETTINGS if name in held}


@guarded(FINGERPRINTS)
def describe_huggingface(call: TrainerCall, trainer: Any) -> None:
    """Before ``train()``, which changes some of its arguments."""
    args = trainer.args
    call.selects = bool(args.load_best_model_at_end or args.metric_for_best_model)
    found = Description(call.output, selects=call.selects, shows_text=True, reads_code=False)
    given = found.settings_of(args)
    found.add_all("", {name: one for name, one in given.items() if name not in _COMPARED_APART})
    if (deepspeed := getattr(args, "hf_deepspeed_config", None)) is not None:
        found.add("deepspeed", deepspeed.config)  # the argument may be a file's name
    call.configuration = found.texts()
    call.parts = {"trainer": Settings(trainer, without=_NOT_SETTINGS, skipped=(args,))}
    call.parts |= _callbacks(trainer.callback_handler.callbacks)
    if call.selects:
        call.parts[EVALUATION_DATA] = summarize_datasets([trainer.eval_dataset])


@guarded(FINGERPRINTS)
def describe_lightning(call: TrainerCall, trainer: Any, model: Any, package: str) -> None:
    """Before ``fit()`` sets the model up."""
    best = [one for one in callbacks_of(trainer, "ModelCheckpoint") if one.monitor]
    call.selects = bool(best or callbacks_of(trainer, "EarlyStopping"))
    found = Description(call.output, selects=call.selects, shows_text=True, reads_code=False)
    found.add_all("", _lightning_arguments(trainer, sys.modules[package].Trainer))
    found.add("the best checkpoint's metric", [f"{one.mode} {one.monitor}" for one in best])
    found.add_all("hparams.", getattr(model, "hparams", {}))
    call.configuration = found.texts()
    reference = weakref.ref(trainer)
    call.folder = lambda: output_of(reference())  # ModelCheckpoint chooses it during the set-up


def _lightning_arguments(trainer: Any, base: type) -> dict[str, Any]:
    """The constructor's arguments, from wherever the trainer keeps them."""
    loop, connector = trainer.fit_loop, trainer._accelerator_connector
    held = vars(loop.epoch_loop) | vars(loop) | vars(connector) | vars(trainer)
    names = inspect.signature(base).parameters
    found = {
        name: next((held[one] for one in (name, f"_{name}", f"_{name}_flag") if one in held), None)
        for name in names
        if name not in _COMPARED_APART and name not in _LIGHTNING_APART
    }
    return found | {
        "strategy": type(trainer.strategy).__name__,
        "strategy.config": vars(trainer.strategy).get("config"),  # DeepSpeed's
        "precision": trainer.precision,
        "plugins": type(trainer.precision_plugin).__name__,
        "deterministic": torch.are_deterministic_algorithms_enabled(),
        "benchmark": torch.backends.cudnn.benchmark,
        "sync_batchnorm": held.get("_layer_sync") is not None,
    }


def parts_of_lightning(trainer: Any) -> dict[str, Any]:
    """What ``fit()`` has been given or has set up, besides the model and its optimizers."""
    source = trainer.fit_loop._data_source.instance
    parts = {"data": source, "data.hparams": getattr(trainer.datamodule, "hparams", None)}
    if any(one.reduce_on_plateau for one in trainer.lr_scheduler_configs):
        parts["the validation period"] = trainer.val_check_interval, trainer.check_val_every_n_epoch
    parts["scheduler.interval"] = [
        f"{one.frequency} {one.interval}" for one in trainer.lr_scheduler_configs
    ]
    return parts | _callbacks(trainer.callbacks)


def _callbacks(callbacks: Iterable[Any]) -> dict[str, Any]:
    """The callbacks that may do more than log and save, by the names of their classes."""
    found: dict[str, Any] = {}
    counts: Counter[str] = Counter()
    for callback in callbacks:
        name, module = type(callback).__name__, type(callback).__module__
        if not (words(name) & Rules.REPORTING_CALLBACKS or module.startswith(_REPORTING_MODULES)):
            counts[name] += 1
            found[CALLBACK + name + f" {counts[name]}" * (counts[name] > 1)] = Settings(callback)
    return found
