"""What identifies a learning-rate schedule besides its state, and where its curve is at a step."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from copy import deepcopy
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from ftrain.runtime.script.functions import (
    closure_of,
    globals_of_function,
    mentioned_names,
    with_variables,
)

_Groups = list[dict[str, Any]]
_Factor = Callable[[int], float]


class Curve(NamedTuple):
    """LambdaLR's functions with an earlier size's numbers, over ``stretch`` times the steps."""

    arguments: dict[str, float]
    stretch: float


class Schedule:
    """A registered scheduler, and the name of the one of ``optimizers`` that it controls."""

    def __init__(self, scheduler: Any, optimizers: Mapping[str, Optimizer]) -> None:
        inner = getattr(scheduler, "scheduler", None)  # Accelerate's wrapper has no state itself
        is_prepared = hasattr(scheduler, "step_with_optimizer")
        self.per_process = is_prepared and _steps_per_process(scheduler)
        wraps = is_prepared or isinstance(inner, LRScheduler)
        wraps &= not isinstance(scheduler, LRScheduler)
        if wraps and inner is not None and inner.state_dict().keys() == _keys(scheduler):
            scheduler = inner
        self._scheduler = scheduler
        groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", None)
        names = [name for name, one in optimizers.items() if one.param_groups is groups]
        only = list(optimizers) if len(optimizers) == 1 else []
        self.optimizer_name = next(iter(names or only), "")
        own = scheduler.lr_lambdas if isinstance(scheduler, LambdaLR) else []
        # A callable object's numbers are in the scheduler's state.
        are_code = all(isinstance(one, FunctionType | partial | MethodType) for one in own)
        self.functions: list[_Factor] = list(own) if are_code else []
        self.curve: Curve | None = None

    def classes(self) -> str:
        """The scheduler's class names, such as ``SequentialLR(LinearLR, CosineAnnealingLR)``."""
        outer, *inner = (type(one).__name__ for one in _nested(self._scheduler))
        return f"{outer}({', '.join(inner)})" if inner else outer

    def arguments(self) -> dict[str, float]:
        """The numbers that are in no ``state_dict``: those that LambdaLR's functions refer to, or
        the attributes of a scheduler that saves only its position, as DeepSpeed's do."""
        scheduler = self._scheduler
        if hasattr(scheduler, "last_batch_iteration"):
            settings = vars(scheduler).keys() - _keys(scheduler)
            return {k: v for k, v in vars(scheduler).items() if k in settings and type(v) is int}
        return {
            name: value
            for one in _nested(self._scheduler)
            for function in getattr(one, "lr_lambdas", ())
            for name, value in variables_of(function).items()
            if type(value) in (int, float)
        }

    def follow(self, curve: Curve | None) -> None:
        """Have the scheduler use ``curve``, or else the script's own functions."""
        if self.functions and (curve or self.curve):
            self.curve = curve
            self._scheduler.lr_lambdas = [_on_curve(one, curve) for one in self.functions]

    def factor_of(self, curve: Curve | None) -> _Factor:
        """The first group's function on ``curve``, or the script's own."""
        return _on_curve(self.functions[0], curve)

    @property
    def is_torchs(self) -> bool:
        """Whether its state alone decides the curve, as for torch's classes without a function."""
        return all(
            type(one).__module__ == LRScheduler.__module__ and not hasattr(one, "lr_lambdas")
            for one in _nested(self._scheduler)
        )

    def has_set_rates(self) -> bool:
        """Whether the optimizer's learning rates are those that this scheduler has set last."""
        rates = [group["lr"] for group in self._scheduler.optimizer.param_groups]
        last = getattr(self._scheduler, "_last_lr", ())
        return list(map(float, rates)) == list(map(float, last))

    def holds(self, value: object) -> bool:
        """Whether ``value`` is the scheduler, or a part of it."""
        return any(one is value for one in _nested(self._scheduler))

    def advanced(self, state: Any, groups: _Groups, saved: Any) -> tuple[Any, _Groups] | None:
        """The initial ``state``, and the scheduled values of ``groups``, after as many steps as the
        ``saved`` state has had; None if unknown.  It steps the live ones, so a load must follow."""
        scheduler = self._scheduler
        if not all(map(_follows_the_step, _nested(scheduler))):
            return None
        live = scheduler.optimizer.param_groups
        added = live[len(groups) :]
        del live[len(groups) :]
        try:
            scheduler.load_state_dict(deepcopy(state))
            for group, values in zip(live, deepcopy(groups), strict=False):
                group.update(values)
            with warnings.catch_warnings(action="ignore"):  # that the optimizer has not stepped
                for _ in range(_position(saved)):
                    scheduler.step()
        except Exception:  # the script's function may need variables that it sets later
            return None
        finally:
            live += added
        moved = deepcopy(scheduler.state_dict())
        if "base_lrs" in moved:  # training may have added groups
            moved["base_lrs"] += saved["base_lrs"][len(groups) :]
        cycles = any(getattr(one, "cycle_momentum", False) for one in _nested(scheduler))
        keys = ("lr", "betas", "momentum") if cycles else ("lr",)
        return moved, [{k: group[k] for k in keys if k in group} for group in live[: len(groups)]]


def _steps_per_process(prepared: Any) -> bool:
    return bool(prepared.step_with_optimizer and not prepared.split_batches)


def _on_curve(function: _Factor, curve: Curve | None) -> _Factor:
    if curve is None:
        return function
    earlier = _with_numbers(function, curve.arguments)
    return lambda step: earlier(int(step / curve.stretch + 1e-9))


def _with_numbers(function: Any, numbers: Mapping[str, float]) -> Any:
    """A copy of ``function`` that refers to other numbers, so the script's stay as they are."""
    own = variables_of(function)
    other = {k: v for k, v in numbers.items() if type(own.get(k)) in (int, float) and own[k] != v}
    if isinstance(function, partial):
        keywords = {name: other.pop(name, value) for name, value in function.keywords.items()}
        return partial(_with_numbers(function.func, other), *function.args, **keywords)
    return with_variables(function, other) if other else function


def _keys(scheduler: Any) -> set[Any]:
    state = scheduler.state_dict()
    return set(state) if isinstance(state, Mapping) else set()


def _nested(scheduler: Any) -> Iterator[Any]:
    yield scheduler
    for inner in getattr(scheduler, "_schedulers", ()):
        yield from _nested(inner)


def _follows_the_step(scheduler: Any) -> bool:
    torchs = type(scheduler).__module__ == LRScheduler.__module__
    return torchs and not isinstance(scheduler, ReduceLROnPlateau)


def _position(state: Mapping[str, Any]) -> int:
    """A scheduler's step count; ChainedScheduler has none, so its first child's is used."""
    return int(state["last_epoch"]) if "last_epoch" in state else _position(state["_schedulers"][0])


def variables_of(function: Any) -> dict[str, Any]:
    """The values that ``function`` refers to, and those of their attributes that it names."""
    if isinstance(function, partial):
        return variables_of(function.func) | function.keywords
    if not isinstance(function, FunctionType):
        return {}
    names = mentioned_names(function)
    module = globals_of_function(function)
    found = {name: module[name] for name in names if name in module} | closure_of(function)
    for name, value in list(found.items()):  # as in ``args.max_steps``
        attributes = {} if isinstance(value, ModuleType) else getattr(value, "__dict__", {})
        found |= {f"{name}.{key}": attributes[key] for key in names if key in attributes}
    return found
