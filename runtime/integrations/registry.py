"""Finds the adapter for a trainer, among the built-in ones and those of installed packages."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable
from functools import cache
from typing import TYPE_CHECKING

from ftrain.runtime.base.notices import notice
from ftrain.runtime.integrations import megatron
from ftrain.runtime.integrations.interface import (
    AnyAdapter,
    FunctionAdapter,
    TrainerAdapter,
    trainer_classes,
)
from ftrain.runtime.integrations.versions import requirement

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

GROUP = "ftrain.adapters"

# Not entry points: those are missing from a checkout until it is installed again.
BUILT_IN: tuple[AnyAdapter, ...] = (
    TrainerAdapter(
        trainer="transformers.trainer:Trainer",
        method="train",
        connect="ftrain.runtime.integrations.huggingface:HuggingFaceAdapter",
        versions=[requirement("transformers")],
    ),
    *(
        TrainerAdapter(
            trainer=f"{package}.trainer.trainer:Trainer",
            method="fit",
            connect="ftrain.runtime.integrations.lightning:LightningAdapter",
            versions=[requirement(package.partition(".")[0])],
        )
        for package in ("lightning.pytorch", "pytorch_lightning")
    ),
    TrainerAdapter(
        trainer="torchtitan.trainer:Trainer",
        method="train",
        connect="ftrain.runtime.integrations.torchtitan:TitanAdapter",
        versions=[requirement("torchtitan")],
    ),
    megatron.ADAPTER,
    megatron.BRIDGE_ADAPTER,
)


@cache
def all_adapters() -> tuple[AnyAdapter, ...]:
    """The entry points' adapters, then the built-in ones.  Warns of broken entry points."""
    found = []
    for point in _entry_points():
        try:
            adapter = point.load()
            problem = f"it is a {type(adapter).__name__}, not a ftrain.adapters.TrainerAdapter"
        except (Exception, SystemExit) as error:  # an import runs anybody's code
            adapter, problem = None, f"{type(error).__name__}: {error}"
        if isinstance(adapter, AnyAdapter):
            found.append(adapter)
        else:
            package = point.dist.name if point.dist else "its package"
            notice(
                f"the adapter {point.name} ({point.value}) can't be loaded, and is not used: "
                f"{problem}. Repair or uninstall {package}"
            )
    return (*found, *BUILT_IN)


def _entry_points() -> list[EntryPoint]:
    from importlib.metadata import distributions  # slow to import

    points: dict[tuple[str, str], EntryPoint] = {}
    for package in distributions():
        try:
            if GROUP in (package.read_text("entry_points.txt") or ""):
                for point in package.entry_points.select(group=GROUP):
                    points.setdefault((point.name, point.value), point)
        except (OSError, TypeError, ValueError) as error:
            notice(f"the entry points of {package.name} can't be read ({error}): reinstall it")
    return [points[key] for key in sorted(points)]


def adapter_for(kind: type, adapters: Iterable[AnyAdapter]) -> TrainerAdapter | None:
    """The first adapter for the nearest of this class's bases that has one."""
    trainers = (one for one in adapters if isinstance(one, TrainerAdapter))
    classes = [(base, adapter) for adapter in trainers for base in trainer_classes(adapter)]
    return next((adapter for one in kind.__mro__ for base, adapter in classes if base is one), None)


def function_adapter(function: object, adapters: Iterable[AnyAdapter]) -> FunctionAdapter | None:
    """The first adapter for this function, which may have decorators."""
    for adapter in adapters:
        if isinstance(adapter, FunctionAdapter) and inspect.isfunction(function):
            module, _, name = adapter.function.partition(":")
            known = getattr(sys.modules.get(module), "__dict__", {}).get(name)
            if known is not None and inspect.unwrap(known) is inspect.unwrap(function):
                return adapter
    return None
