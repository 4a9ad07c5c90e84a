"""Divides a model into stages.

A *unit* is a module that a stage holds as a whole: a block, or one of ``first`` and ``last``.
Units are named by their paths in the model, such as ``layers.3``.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Any

from torch import nn

from ftrain.comms.errors import SessionError
from ftrain.recovery.protocol.checkfree import STAGES_MIN

_SWAP_STAGES_MIN = 4  # the first two and the last two must be different stages


class Stage(nn.Module):
    """A stage's modules under their paths in the model."""

    def forward(self, compute: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Return ``compute(...)``.  All work passes through here, so this can be FSDP2's root."""
        return compute(*args, **kwargs)


class Partition:
    """Assigns consecutive blocks to each stage.  It stores only names, so it keeps no tensor alive.

    With ``swap``, the second stage also holds ``first``, and the last but one holds ``last``.

    Attributes:
        blocks: the paths of each stage's blocks.
        units: the paths of all units, in the order in which they run.
        first_name: for each name of a parameter, its name in the earliest unit.  Only a tied
            parameter has several names.
        stages_of: the stages that hold each parameter, by that first name.
    """

    def __init__(
        self,
        model: nn.Module,
        first: Sequence[str],
        blocks: str,
        last: Sequence[str],
        stages: int,
        swap: bool,
    ) -> None:
        self.first = list(first)
        self.last = list(last)
        self.stages = stages
        self.swap = swap
        container = _submodule(model, blocks)
        if not isinstance(container, nn.ModuleList | nn.Sequential | nn.ModuleDict):
            raise SessionError(
                f"Pipeline(blocks={blocks!r}) is a {type(container).__name__}: name the "
                "ModuleList, Sequential or ModuleDict that holds the repeated blocks"
            )
        paths = [f"{blocks}.{name}".removeprefix(".") for name in container._modules]
        if len(paths) < stages:
            raise SessionError(
                f"{stages} stages need at least as many blocks, and {blocks!r} has {len(paths)}: "
                "use fewer stages"
            )
        if swap and stages < _SWAP_STAGES_MIN:
            raise SessionError(
                f"CheckFree+ swaps the first two and the last two stages, so it needs at least "
                f"{_SWAP_STAGES_MIN} stages, and the pipeline has {stages}: launch more nodes"
            )

        self.blocks = [
            paths[len(paths) * stage // stages : len(paths) * (stage + 1) // stages]
            for stage in range(stages)
        ]
        self.units = [*first, *paths, *last]
        self.stages_of: dict[str, set[int]] = {}
        self.first_name: dict[str, str] = {}
        names: dict[int, str] = {}  # each parameter's first name, by its id()
        for unit in self.units:
            holders = [stage for stage in range(stages) if unit in self.units_of(stage)]
            module = _submodule(model, unit)
            for name, tensor in module.named_parameters(unit, remove_duplicate=False):
                self.first_name[name] = names.setdefault(id(tensor), name)
                self.stages_of.setdefault(self.first_name[name], set()).update(holders)
        for name, tensor in model.named_parameters():
            if id(tensor) not in names:
                raise SessionError(
                    f"no stage would hold the parameter {name}: put it into a module that "
                    "Pipeline's first, blocks or last names"
                )

    def warn_of_unused(self, model: nn.Module) -> None:
        """Warn of modules that are part of no stage."""
        used = {module for unit in self.units for module in model.get_submodule(unit).modules()}
        unused = [name for name, m in model.named_modules() if not m._modules and m not in used]
        if unused:
            warnings.warn(
                f"the pipeline never calls {', '.join(unused)}: if the model's forward does, name "
                "it in Pipeline's first or last",
                stacklevel=3,
            )

    def units_of(self, stage: int) -> list[str]:
        """Return the paths of the units that a stage holds."""
        reach = 2 if self.swap else 1  # so many stages at each end hold ``first`` or ``last``
        first = self.first if stage < reach else []
        last = self.last if stage >= self.stages - reach else []
        return [*first, *self.blocks[stage], *last]

    def extract(self, model: nn.Module, stage: int) -> nn.Module:
        """Return a :class:`Stage` with that stage's modules, under their paths in the model.

        A tied parameter also gets the name that it has on earlier stages, and that comes first:
        all ranks have to save it under one name.
        """
        root = Stage()
        own_units = self.units_of(stage)
        for unit in self.units:
            if unit in own_units:
                _insert(root, unit, model.get_submodule(unit))
                continue
            for name, parameter in model.get_submodule(unit).named_parameters(unit):
                if stage in self.stages_of.get(name, ()):
                    _insert(root, name, parameter)
        return root

    def block_parameters(self, model: nn.Module, stage: int) -> dict[str, nn.Parameter]:
        """Return the parameters of a stage's blocks, in the order in which CheckFree pairs them."""
        blocks = (model.get_submodule(path).named_parameters(path) for path in self.blocks[stage])
        return dict(chain(*(sorted(block, key=lambda item: item[0]) for block in blocks)))

    def require_rebuildable(self, model: nn.Module) -> None:
        """Raise SessionError unless each stage's blocks can be averaged from its neighbours'."""
        if self.stages < STAGES_MIN:
            raise SessionError(
                f"CheckFree rebuilds a stage from its two neighbours, so it needs at least "
                f"{STAGES_MIN} stages, and the pipeline has {self.stages}: launch more nodes"
            )
        for stage in range(self.stages - 1):
            left, right = self.blocks[stage : stage + 2]
            if difference := _difference(model, left, right):
                raise SessionError(
                    f"CheckFree can't average stages {stage} and {stage + 1}: {difference}. Give "
                    "every stage the same blocks, or use parity"
                )
        for stage in range(self.stages):
            for name in self.block_parameters(model, stage):
                if self.stages_of[self.first_name[name]] != {stage}:
                    raise SessionError(
                        f"CheckFree can't rebuild {name}, which several stages share: use parity"
                    )


def within(name: str, units: Iterable[str]) -> bool:
    """Whether a tensor or module of this name is one of ``units``, or is inside one."""
    return f"{name}.".startswith(tuple(f"{unit}." for unit in units))


def _difference(model: nn.Module, left: Sequence[str], right: Sequence[str]) -> str:
    """Describe the first difference between two stages' blocks; "" if their parameters match."""

    def describe(paths: Sequence[str]) -> dict[tuple[int, str], tuple[str, str]]:
        """Each parameter's full name and its shape and dtype, by its block's index and its name."""
        return {
            (index, name): (f"{path}.{name}", f"{list(tensor.shape)} {tensor.dtype}")
            for index, path in enumerate(paths)
            for name, tensor in model.get_submodule(path).named_parameters()
        }

    on_left = describe(left)
    on_right = describe(right)
    for key, (name, kind) in (on_left | on_right).items():
        if key not in on_left or key not in on_right:
            return f"{name} has no counterpart (they have {len(left)} and {len(right)} blocks)"
        left_name, left_kind = on_left[key]
        if left_kind != kind:
            return f"{left_name} is {left_kind}, and {name} is {kind}"
    return ""


def _submodule(model: nn.Module, path: str) -> nn.Module:
    """Return the module that the script has named.  Raises SessionError for a wrong name."""
    if not isinstance(path, str):
        raise SessionError(
            f"Pipeline takes the names of modules, such as blocks='layers', and got a "
            f"{type(path).__name__}"
        )
    try:
        return model.get_submodule(path)
    except AttributeError:
        children = [name for name, _ in model.named_children()]
        raise SessionError(f"the model has no module {path!r}: it has {children}") from None


def _insert(root: nn.Module, path: str, value: nn.Module | nn.Parameter) -> None:
    """Put ``value`` at ``path`` below ``root``, and create empty modules on the way."""
    *parents, name = path.split(".")
    for parent in parents:
        if parent not in root._modules:
            root.add_module(parent, nn.Module())
        root = root.get_submodule(parent)
    setattr(root, name, value)
