"""How a Session sees through the objects that a framework wraps around torch's."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from torch.nn import Module

from ftrain.runtime.base.patching.catalog import Feature
from ftrain.runtime.state.data.position import DataPosition
from ftrain.runtime.state.training_state import TrainingState

# A framework's package, and the module that registers its adapter when it is imported.
BUILT_IN = {
    "accelerate": "ftrain.runtime.integrations.accelerate",
    "deepspeed": "ftrain.runtime.integrations.deepspeed.state",
    "lightning.fabric": "ftrain.runtime.integrations.fabric",
    "lightning_fabric": "ftrain.runtime.integrations.fabric",
    "megatron": "ftrain.runtime.integrations.megatron.state",
}
_registered: list[Adapter] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class Adapter:
    """A framework's unwrappers.  Each returns None, or its argument, for objects of others.

    Args:
        features: the private interfaces that these models need.
        optimizer_types: what ``Session(optimizer=)`` may be besides a torch optimizer.
        scaler_of: the GradScaler that these optimizers step through.
        unwrap_model: the module behind a wrapper.
        unwrap_optimizer: the optimizer behind a wrapper.
        unwrap_object: an object with ``state_dict``, for one of the framework's without.
        state_type: the class that saves these models and optimizers, given ``replicas``.
        open_data: the position in this data, given the seed, the rank and the world size.
        resumed: called once a Session has restored its run, with the Unix time of that run's start.
    """

    features: Callable[[Collection[Module]], Iterable[Feature]] = lambda models: ()
    optimizer_types: Callable[[], Iterable[type]] = tuple
    scaler_of: Callable[[Iterable[Any]], Any] = lambda optimizers: None
    unwrap_model: Callable[[Module], Module] = lambda model: model
    unwrap_optimizer: Callable[[Any], Any] = lambda optimizer: optimizer
    unwrap_object: Callable[[Any], Any] = lambda value: value
    state_type: Callable[
        [Mapping[str, Module], Mapping[str, Any], str | None], type[TrainingState] | None
    ] = lambda *_: None
    open_data: Callable[[Any, int | None, int, int], DataPosition | None] = lambda *_: None
    resumed: Callable[[float], None] = lambda began_s: None


def register(adapter: Adapter) -> None:
    """Use ``adapter`` in every later Session."""
    _registered.append(adapter)


def adapters() -> tuple[Adapter, ...]:
    """The registered adapters, with the built-in ones of all frameworks that are imported."""
    for framework, module in BUILT_IN.items():
        if framework in sys.modules:
            importlib.import_module(module)
    return tuple(_registered)


def first(answers: Iterable[Any]) -> Any:
    """The first of the adapters' answers that is not None."""
    return next((answer for answer in answers if answer is not None), None)
