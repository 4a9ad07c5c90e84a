"""What identifies a learning-rate schedule besides its state, and where its curve is at a step."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from functools import partial
from types import FunctionType
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

_Groups = list[dict[str, Any]]


class Schedule:
    """A registered scheduler, and the name of the one of ``optimizers`` that it controls."""

    def __init__(self, scheduler: Any, optimizers: Mapping[str, Optimizer]) -> None:
        inner = getattr(scheduler, "scheduler", None)  # Accelerate's wrapper has no state itself
        wraps = isinstance(inner, LRScheduler) and not isinstance(scheduler, LRScheduler)
        if wraps and inner is not None and inner.state_dict().keys() == _keys(scheduler):
            scheduler = inner
        self._scheduler = scheduler
        groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", None)
        names = [name for name, one in optimizers.items() if one.param_groups is groups]
        only = list(optimizers) if len(optimizers) == 1 else []
        self.optimizer_name = next(iter(names or only), "")

    def classes(self) -> str:
        """The scheduler's class names, such as ``SequentialLR(LinearLR, CosineAnnealingLR)``."""
        outer, *inner = (type(one).__name__ for one in _nested(self._scheduler))
        return f"{outer}({', '.join(inner)})" if inner else outer

    def arguments(self) -> dict[str, float]:
        """The numbers that LambdaLR's functions refer to, which are in no ``state_dict``."""
        return {
            name: value
            for one in _nested(self._scheduler)
            for function in getattr(one, "lr_lambdas", ())
            for name, value in _variables(function).items()
            if type(value) in (int, float)
        }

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


def _variables(function: Any) -> dict[str, Any]:
    if isinstance(function, partial):
        return _variables(function.func) | function.keywords
    if not isinstance(function, FunctionType):
        return {}
    code, scope = function.__code__, function.__globals__
    found = {name: scope[name] for name in code.co_names if name in scope}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # it is assigned later
            found[name] = cell.cell_contents
    return found
