"""Hyperparameters that the user changed between two launches of a run.

A snapshot holds the values that the script had set when it created the Session.  Comparing those
with this launch's tells an edit from the work of a scheduler.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from copy import deepcopy
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree

_PROGRESS = frozenset({"last_epoch", "_step_count", "_last_lr", "param_names"})
_SHOWN = 4
_Path = tuple[Any, ...]


def groups_of(optimizers: Mapping[str, Optimizer]) -> dict[str, list[dict[str, Any]]]:
    """The parameter groups of each optimizer, without the parameters."""
    return {
        name: [
            {key: value for key, value in group.items() if key != "params"}
            for group in optimizer.param_groups
        ]
        for name, optimizer in optimizers.items()
    }


class Hyperparameters:
    """The script's settings of its optimizers and learning-rate schedulers."""

    def __init__(self, optimizers: Mapping[str, Optimizer], objects: Mapping[str, Any]) -> None:
        schedulers = {
            n: o.state_dict()
            for n, o in objects.items()
            if isinstance(o, LRScheduler) or n.startswith("scheduler")
        }
        self._script = encode_tree({"groups": groups_of(optimizers), "objects": schedulers})
        self.in_effect = self._script  # the settings that the run's present values come from
        self.message = ""  # for the user, about the newest restore
        self.overridden = False  # it has taken the script's values

    def reconcile(self, small: Mapping[str, Any], *, override: bool) -> None:
        """Compare with a saved small state; ``override``: write what was changed into it."""
        new = decode_tree(self._script)
        recorded = small.get("hyperparameters")
        old = decode_tree(recorded) if recorded else _inferred(small, new, override)
        changes = list(_differences(old, new, ()))
        self.in_effect = self._script if override else encode_tree(old)
        self.overridden = override
        self.message = _message(changes, override) if changes else ""
        for path, before, after in changes if override else ():
            _apply(small, path, before, after)


def _inferred(small: Mapping[str, Any], new: dict[str, Any], override: bool) -> dict[str, Any]:
    """The settings of a checkpoint that does not record them, as far as no schedule moves them."""
    old = deepcopy(new)
    keys = ("initial_lr", "max_lr", "min_lr", "eps", *(("lr", "weight_decay") if override else ()))
    for name, groups in old["groups"].items():
        for group, saved in zip(groups, small["groups"].get(name, ()), strict=False):
            group.update({key: saved[key] for key in keys if key in saved})
    for name, scheduler in old["objects"].items():
        for path, saved, _ in _differences(
            small["objects"].get(name, {}), new["objects"][name], ()
        ):
            if path[-1:] == ("base_lrs",):
                _at(scheduler, path[:-1])["base_lrs"] = saved
    return old


def _differences(old: Any, new: Any, path: _Path) -> Iterator[tuple[_Path, Any, Any]]:
    if type(old) is dict and type(new) is dict:
        for key in new:
            scheduled = key == "lr" and "initial_lr" in new and "initial_lr" in old
            if key in old and key not in _PROGRESS and not scheduled:
                yield from _differences(old[key], new[key], (*path, key))
    elif type(old) is list and type(new) is list and new and type(new[0]) is dict:
        for number, (before, after) in enumerate(zip(old, new, strict=False)):
            yield from _differences(before, after, (*path, number))
    elif old != new if isinstance(new, set | frozenset) else encode_tree(old) != encode_tree(new):
        yield path, old, new


def _at(tree: Any, path: _Path) -> Any:
    for step in path:
        tree = tree[step]
    return tree


def _apply(small: Mapping[str, Any], path: _Path, before: Any, after: Any) -> None:
    """Set a new value.  A learning rate keeps the factor that its schedule has reached."""
    holder, key = _at(small, path[:-1]), path[-1]
    if key in ("lr", "initial_lr") and "lr" in holder:
        holder["lr"] = _scaled(holder["lr"], before, after)
    if key == "base_lrs":
        for number, rates in enumerate(
            zip(holder.get("_last_lr", ()), before, after, strict=False)
        ):
            holder["_last_lr"][number] = _scaled(*rates)
        after = [*after, *holder[key][len(after) :]]  # of groups that were added later
    if key != "lr" or "lr" not in holder:
        holder[key] = after


def _scaled(rate: Any, before: Any, after: Any) -> Any:
    return rate / before * after if before and after else after


def _message(changes: list[tuple[_Path, Any, Any]], override: bool) -> str:
    told = [
        path[1]
        + "".join(f"[{step}]" if type(step) is int else f".{step}" for step in path[2:])
        + f" from {before} to {after}"
        for path, before, after in changes
    ]
    more = f" and {len(told) - _SHOWN} more" if len(told) > _SHOWN else ""
    what = f"the script changed {', '.join(told[:_SHOWN])}{more}"
    if override:
        return f"{what}: training continues with the new values"
    return (
        f"{what}, but the saved values were restored: pass "
        "Session(override_hyperparameters=True) to train with the new ones"
    )
