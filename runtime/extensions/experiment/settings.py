"""Describes the few live values on which a refusal depends.

These are the settings that a restore replaces, and those that say what the weights mean.  A
*description* maps dotted names to short texts.  Stored runs fix the form of these texts.
"""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from typing import Any

import numpy as np
import torch
import xxhash
from torch.optim.lr_scheduler import LRScheduler

from ftrain.runtime.extensions.experiment.differences import (
    ADAPTER,
    DIGEST,
    MODEL_CONFIG,
    UNKNOWN,
)
from ftrain.runtime.extensions.experiment.program import TrainerCall
from ftrain.runtime.extensions.experiment.records import withheld_setting
from ftrain.runtime.script.functions import local_names_of
from ftrain.runtime.script.generated import job_ids, without_job_ids, without_times
from ftrain.runtime.script.guesses import Rules, is_near_now
from ftrain.runtime.script.modules import globals_of
from ftrain.runtime.script.objects import attributes, classes, packages_of
from ftrain.runtime.state.optimizers.optimizer_state import first_state
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.stages import STAGE
from ftrain.runtime.state.user.kept import KEPT

_ITEMS_MAX = 16  # of a list, and of a dict in a model's configuration
_ATTRIBUTES_MAX = 512
_SHOWN_MAX = 28  # characters
# A parameter group's entries that are no hyperparameters, or that depend on the device.
_NOT_OF_GROUP = ("params", "param_names", "initial_lr", "fused", "foreach", "capturable")
_NOT_SETTINGS = ("scaler", STAGE)  # names of registered objects
_MODEL_CONFIGS = ("PreTrainedConfig", "PretrainedConfig")

_Texts = Iterator[tuple[str, str | None]]  # None: the value is not described


def describe_set_up(run: RunState, call: TrainerCall) -> dict[str, str]:
    """The description of a Session or trainer, before a restore changes any of its values."""
    layers = _layers(run)
    found: dict[str, list[str]] = defaultdict(list)
    for name, text in (*_meaning(layers), *_optimizers(run), *_objects(run, bool(call.name))):
        if text is not None and name.isprintable():
            found[name].append(text)
    texts = {name: withheld_setting(_merged(one)) for name, one in found.items()}
    return call.configuration | texts


def text_of(value: Any) -> str | None:
    """The text for a number, a string or a short list of them; None for any other value."""
    if isinstance(value, Enum):
        value = value.value
    if isinstance(value, str):
        value = without_job_ids(without_times(value), job_ids())
        is_path = value.startswith("/") and value.isprintable() and " " not in value
        return value if is_path else ascii(value) if len(value) <= _SHOWN_MAX else _digest([value])
    if isinstance(value, list | tuple | set | frozenset):
        texts = [text_of(one) for one in value] if len(value) <= _ITEMS_MAX else [None]
        known = [one for one in texts if one is not None and not one.startswith("/")]
        if len(known) < len(texts):
            return None
        # A list of names often comes from a set, whose order differs in each process.
        is_unordered = isinstance(value, set | frozenset) or all(type(s) is str for s in value)
        text = f"[{', '.join(sorted(known) if is_unordered else known)}]"
        is_short = len(text) <= 2 * _SHOWN_MAX and DIGEST not in text
        return text if is_short else _digest([str(len(value)), text])
    if value is None or isinstance(value, bool | np.bool_):
        return str(value)
    if not isinstance(value, int | float | np.integer | np.floating):
        return None
    if 0 < value < 1e12 and value % 1000 and is_near_now(float(value)):  # a round number is a count
        return UNKNOWN
    is_whole = isinstance(value, float) and value.is_integer() and abs(value) < 1e15
    return str(int(value) if is_whole else value)


def libraries_of(run: RunState, call: TrainerCall) -> dict[str, str]:
    """The versions of the packages that define the trainer, the layers and the optimizers."""
    kinds = {type(one) for one in (*_layers(run), *run.training.optimizers.values())}
    names = call.packages.union(*map(packages_of, kinds)) - {"ftrain"}
    modules = {name: sys.modules[name] for name in sorted(names) if name in sys.modules}
    versions = {name: globals_of(one).get("__version__") for name, one in modules.items()}
    return {name: str(one) for name, one in versions.items() if isinstance(one, str)}


def has_stepped(run: RunState) -> bool:
    """Whether an optimizer already has state from an update.

    Before training and any restore, this means that the script has loaded its own checkpoint.
    """
    optimizers = run.training.optimizers.values()
    states = (first_state(one) for one in optimizers if hasattr(one, "state"))
    return any(state and state.get("step", 1) for state in states)


def _layers(run: RunState) -> list[torch.nn.Module]:
    models = run.training.models.values()
    return list({id(one): one for model in models for one in model.modules()}.values())


def _is_a(value: object, *names: str) -> bool:
    """Unlike ``isinstance``, this does not need the library that defines the class."""
    return any(one.__name__ in names for one in classes(type(value)))


# ---- what the weights mean


def _meaning(layers: Iterable[torch.nn.Module]) -> _Texts:
    """The fields of Hugging Face's and PEFT's configurations, and the scales of LoRA layers."""
    seen: set[int] = set()
    for layer in layers:
        held, kind = vars(layer), type(layer).__name__.removeprefix("FSDP")
        adapters = held.get("peft_config")
        for config in (held.get("config"), *(adapters.values() if type(adapters) is dict else ())):
            if config is None or id(config) in seen:
                continue
            if _is_a(config, "PeftConfigMixin"):
                yield from _fields(config, ADAPTER, seen)
            elif _is_a(config, *_MODEL_CONFIGS):
                yield from _fields(config, MODEL_CONFIG, seen)
        if Rules.LORA_LAYER.fullmatch(kind):
            scales = (name for name in held if Rules.LORA_SCALE.fullmatch(name))
            yield from ((f"{kind}.{name}", text_of(held[name])) for name in scales)


def _fields(config: Any, prefix: str, seen: set[int]) -> _Texts:
    seen.add(id(config))
    constructors = (vars(one).get("__init__") for one in classes(type(config)))
    declared = {name for one in constructors if one for name in local_names_of(one)}
    declared.update(getattr(config, "__dataclass_fields__", ()))
    for name, value in vars(config).items():
        if _is_a(value, *_MODEL_CONFIGS):
            yield from _fields(value, f"{prefix}{name}.", seen)
        elif name in declared and name not in Rules.MODEL_ORIGIN and not name.startswith("_"):
            yield from _field(prefix + name, value)


def _field(name: str, value: Any) -> _Texts:
    if Rules.TRAINING_FIELD.search(name) or (isinstance(value, str) and os.sep in value):
        return
    if not isinstance(value, dict):
        yield name, text_of(value)
    elif len(value) <= _ITEMS_MAX and all(type(key) is str for key in value):
        for key, item in value.items():
            yield from _field(f"{name}.{key}", item)


# ---- what a restore replaces


def _number_text(value: Any) -> str | None:
    """The text for a number or a list of numbers."""
    if isinstance(value, torch.Tensor) and value.is_cpu and not value.dim():
        value = value.item()
    items = value[:_ITEMS_MAX] if isinstance(value, list | tuple) else [value]
    return (
        text_of(value) if all(isinstance(one, int | float | np.number) for one in items) else None
    )


def _optimizers(run: RunState) -> _Texts:
    is_loaded = has_stepped(run)
    for name, optimizer in run.training.optimizers.items():
        yield f"optimizer ({name})" if name != "optimizer" else name, type(optimizer).__name__
        for group in getattr(optimizer, "param_groups", ()):
            values = {key: one for key, one in group.items() if key not in _NOT_OF_GROUP}
            values["lr"] = group.get("initial_lr", group.get("lr"))
            if is_loaded and "initial_lr" not in group:  # the initial value is lost
                yield "optimizer.lr", UNKNOWN
            yield from ((f"optimizer.{key}", _number_text(one)) for key, one in values.items())


def _objects(run: RunState, is_trainer: bool) -> _Texts:
    """The numbers in the registered objects, unless the script has loaded its own checkpoint."""
    objects: Mapping[str, Any] = {} if has_stepped(run) else run.training.objects
    for name, one in objects.items():
        # An adapter's other objects hold a trainer's progress, perhaps from its own checkpoint.
        if name in _NOT_SETTINGS or (is_trainer and not isinstance(one, LRScheduler)):
            continue
        for key, value in attributes(one, _ATTRIBUTES_MAX).items():
            is_setting = isinstance(key, str) and (id(one), key) not in KEPT.names
            if is_setting and not (key.startswith("_") or isinstance(value, torch.Tensor)):
                yield f"{name}.{key}", _number_text(value)


def _digest(texts: Iterable[str]) -> str:
    """A setting may be a secret, so the hash is too short to prove that a guess of it is right."""
    return DIGEST + xxhash.xxh32_hexdigest(ascii(list(texts)).encode())


def _merged(texts: list[str]) -> str:
    """One text for a name that several parameter groups or layers have."""
    if UNKNOWN in texts:
        return UNKNOWN
    return texts[0] if len(set(texts)) == 1 else _digest(texts)
