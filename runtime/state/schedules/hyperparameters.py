"""Hyperparameters that the user changed between two launches of a run.

A snapshot holds the values that the script had set when it created the Session.  Comparing those
with this launch's tells an edit from the work of a scheduler.  A value that follows the number of
ranks is no edit.

A *nested* scheduler or optimizer is not registered itself, but held by an object that is.  Its
settings are saved and compared too, and that object restores it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from copy import deepcopy
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.comms.errors import StateError
from ftrain.runtime.state.resize.history import rates_of
from ftrain.runtime.state.resize.ratios import SizeChange
from ftrain.runtime.state.schedules.copies import Edits, nested_in
from ftrain.runtime.state.schedules.curves import Curve, Schedule
from ftrain.runtime.state.schedules.stretching import Settings, is_on_curve, stretch, value_at

_PROGRESS = frozenset({"last_epoch", "_step_count", "_last_lr", "param_names"})
# A change of these applies from the current rate on.  A scheduler's other settings shape its curve.
_NOT_CURVE = frozenset({"base_lrs", "gamma", "step_size", "milestones"})
_OVERRIDE = "pass Session(override_hyperparameters=True)"
_OVERRIDE_KEY = "set checkpoint.override_hyperparameters=true"
_OF_SCHEDULERS = ("objects", "functions")
_SHOWN = 4
NESTED_KEY = "nested_settings"
_Path = tuple[Any, ...]
_Change = tuple[_Path, Any, Any]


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
        self._optimizers = optimizers
        own = {
            n: o
            for n, o in objects.items()
            if isinstance(o, LRScheduler) or n.startswith("scheduler")
        }
        registered = [Schedule(one, optimizers) for one in own.values()]

        def is_registered(value: Any) -> bool:
            is_listed = any(value is one for one in (*optimizers.values(), *own.values()))
            return is_listed or any(one.holds(value) for one in registered)

        self.nested = dict(nested_in(objects, is_registered))
        self._nested_optimizers = {n: o for n, o in self.nested.items() if isinstance(o, Optimizer)}
        self._nested_schedulers = {
            n: o for n, o in self.nested.items() if isinstance(o, LRScheduler)
        }
        self._all_optimizers = {**optimizers, **self._nested_optimizers}
        self._schedulers = own | self._nested_schedulers
        schedules = {n: Schedule(o, self._all_optimizers) for n, o in self._schedulers.items()}
        for name, part in self._nested_schedulers.items():  # the script may hold a phase as well
            if any(one.holds(part) for other, one in schedules.items() if other != name):
                del schedules[name], self._schedulers[name], self.nested[name]
        self._nested_schedulers = {n: o for n, o in self._schedulers.items() if n not in own}
        self._all_schedules = schedules
        self._schedules = schedules  # without nested ones that the restored state lacks
        self._edits: Edits | None = None  # of the newest restore, until the loop starts
        self._script = encode_tree(
            {
                "groups": groups_of(self._all_optimizers),
                "objects": {name: one.state_dict() for name, one in self._schedulers.items()},
                "classes": {name: one.classes() for name, one in schedules.items()},
                "functions": {name: one.arguments() for name, one in schedules.items()},
                "curves": {},  # those that a scheduler keeps following after a resize
                "scaled": {},  # the script's values that follow the ranks, and were not applied
            }
        )
        self.in_effect = self._script  # the settings that the run's present values come from
        self.message = ""  # for the user, about the newest restore
        self.overridden = False  # it has taken the script's values
        self.edited: set[_Path] = set()  # the optimizer, group and key of each one that it has set
        self.resize: SizeChange | None = None  # set before a restore on another number of ranks
        self.resize_notices: list[str] = []  # for the user, about the newest restore
        self._continuous: list[Schedule] = []
        self._remedy = _OVERRIDE

    def reconcile(
        self,
        small: Mapping[str, Any],
        *,
        override: bool,
        device: torch.device | None = None,
        by_key: bool = False,
    ) -> None:
        """Compare with a saved small state; ``override``: write what was changed into it.

        ``by_key``: messages name the configuration key for that, and not the Session's argument.
        Raises StateError, without ``override``, for a scheduler that can't take the saved state.
        """
        self._remedy = _OVERRIDE_KEY if by_key else _OVERRIDE
        nested = small.get(NESTED_KEY, {})
        whole: dict[str, Any] = {"hyperparameters": small.get("hyperparameters")}
        for part in ("groups", "objects"):
            held = {n: one for n, one in nested.get(part, {}).items() if n in self.nested}
            whole[part] = small[part] | held
        self._schedules = {
            name: one
            for name, one in self._all_schedules.items()
            if name in whole["objects"] or name not in self.nested
        }
        names = self._schedules.keys() & whole["objects"].keys()
        states = {name: whole["objects"][name] for name in names}
        saved = deepcopy({"groups": whole["groups"], "objects": states})
        live = deepcopy(self.nested_state())
        self._reconcile(whole, override, device)
        for name in self._schedules.keys() & whole["objects"].keys() - self.nested.keys():
            small["objects"][name] = whole["objects"][name]
        self._edits = Edits(self._all_optimizers, self._schedulers, saved, whole)
        self.edited = {
            (name, number, key)
            for name, groups in saved["groups"].items()
            for number, group in enumerate(groups)
            for key, value in group.items()
            if type(value) is float and value != whole["groups"][name][number][key]
        }
        # Moving a scheduler to a new curve has stepped it, and perhaps nothing restores it.
        for name, state in live["objects"].items() if override else ():
            self._schedulers[name].load_state_dict(state)

    def nested_state(self) -> dict[str, Any]:
        """The nested optimizers' groups and schedulers' states, for the small tree."""
        states = {name: one.state_dict() for name, one in self._nested_schedulers.items()}
        return {"groups": groups_of(self._nested_optimizers), "objects": states}

    def keep_edits(self, *, last: bool = False) -> None:
        """Objects have loaded their states: undo what their copies of the settings have reverted.

        ``last``: the loop starts, so nothing else will be loaded.
        """
        if self._edits is not None:
            self._edits.put_back()
            if last:
                self._edits.rebase_others()
                self._edits = None

    def _reconcile(
        self, small: dict[str, Any], override: bool, device: torch.device | None
    ) -> None:
        new = decode_tree(self._script, device)
        recorded = small.get("hyperparameters")
        old = decode_tree(recorded, device) if recorded else _inferred(small, new, override)
        for name in self.nested:  # an earlier release, or another script, has not recorded it
            part = "objects" if name in self._schedulers else "groups"
            if name not in small[part] or name not in old[part]:
                for key in _OF_SCHEDULERS if part == "objects" else [part]:
                    old.setdefault(key, {})[name] = deepcopy(new[key][name])
        replaced = self._replaced(small, old, new, override)
        changes = [
            (path, before, after)
            for path, before, after in _differences(old, new, ())
            if path[0] == "groups" or (path[0] in _OF_SCHEDULERS and path[1] not in replaced)
        ]
        resize = self.resize
        self.resize = None
        self.resize_notices = []
        changes = self._stretch(small, old, new, changes, resize, replaced)
        scaled = _scaled_with_ranks(changes, old.get("scaled", {}), resize)
        self.overridden = override
        for path, before, after in changes if override else ():
            if path[0] != "functions":
                _apply(small, path, before, after)
        for name in self._schedules if override else ():
            self._continue(name, small, new, replaced.get(name), changes)
        # Code is not saved, so the script's classes and functions apply in any case.
        code = {key: new[key] for key in ("classes", "functions")}
        in_effect = new if override else old | code
        in_effect["curves"] = {n: list(s.curve) for n, s in self._schedules.items() if s.curve}
        in_effect["scaled"] = {_label(path): after for path, _, after in scaled if not override}
        self.in_effect = encode_tree(in_effect)
        edits = [one for one in changes if one[0] not in [path for path, _, _ in scaled]]
        self.message = _message(edits, replaced, small["groups"], override, self._remedy)
        if resize and (notice := _scaled_notice(scaled, override, self._remedy)):
            self.resize_notices.append(notice)
        self._continuous = [
            one
            for name, one in self._schedules.items()
            if resize and name in small["objects"] and name not in replaced
            if one.is_torchs or (one.functions and is_on_curve(one, small["objects"][name]))
        ]

    def live_groups(self) -> list[list[dict[str, Any]]]:
        """Each optimizer's parameter groups, also of those inside a framework's."""
        return [one.param_groups for one in self._optimizers.values()]

    def follows_schedules(self) -> bool:
        """Whether all rates come from schedulers that have kept their curves over the resize."""
        scheduled = {one.optimizer_name for one in self._continuous if one.has_set_rates()}
        return scheduled >= self._optimizers.keys()

    def is_scheduler(self, value: object) -> bool:
        """Whether ``value`` is a registered scheduler."""
        return any(one.holds(value) for one in self._all_schedules.values())

    def _stretch(
        self,
        small: Mapping[str, Any],
        old: dict[str, Any],
        new: dict[str, Any],
        changes: list[_Change],
        resize: SizeChange | None,
        replaced: Mapping[str, tuple[str, str]],
    ) -> list[_Change]:
        """Continue each schedule at its share of the run; returns the ``changes`` that remain."""
        for name, schedule in self._schedules.items():
            stored = old.get("curves", {}).get(name) if name not in replaced else None
            is_edited = any(path[:2] == ("functions", name) for path, _, _ in changes)
            schedule.follow(Curve(*stored) if stored and (resize or not is_edited) else None)
            if resize is None or name in replaced or name not in small["objects"]:
                continue
            before, after = (
                Settings(one["objects"][name], one.get("functions", {}).get(name, {}))
                for one in (old, new)
            )
            result = stretch(schedule, before, after, small["objects"][name], resize)
            schedule.follow(result.curve)
            if result.fixed_end:
                self.resize_notices.append(
                    f"warning: the run has another number of updates at this size, but "
                    f"{name}.{result.fixed_end} is the same, so the schedule will not end where it "
                    "did: compute it from the run's length, or set launch.global_accumulation"
                )
            followed = [("objects", name, *path) for path in result.followed]
            followed += [("functions", name, argument) for argument in result.arguments]
            remaining = []
            for path, saved, now in changes:
                if any(one[: len(path)] == path for one in followed):
                    value_at(old, path[:-1])[path[-1]] = now  # so that no later restore finds it
                else:
                    remaining.append((path, saved, now))
            changes = remaining
        return changes

    def _replaced(
        self, small: Mapping[str, Any], old: dict[str, Any], new: dict[str, Any], override: bool
    ) -> dict[str, tuple[str, str]]:
        """The saved classes and the script's, of each scheduler for which they differ."""
        found = {}
        for name, after in new["classes"].items():
            if name not in small["objects"]:
                if override and name not in self.nested:
                    found[name] = "none", after
                continue
            saved, own = _settings(small["objects"][name]), _settings(new["objects"][name])
            # Older checkpoints have no class names.  A new version of a class adds or drops keys.
            unnamed = "another class" if saved - own and own - saved else after
            if (before := old.get("classes", {}).get(name, unnamed)) == after:
                continue
            found[name] = before, after
            if not override and (saved != own or "(" in before + after):
                raise StateError(
                    f"the script changed {name} from {before} to {after}, which can't take the "
                    f"saved state: {self._remedy} to train with the new schedule, or put the old "
                    f"one back to continue at {_rates(small['groups'])}"
                )
        return found

    def _continue(
        self,
        name: str,
        small: Mapping[str, Any],
        new: dict[str, Any],
        classes: tuple[str, str] | None,
        changes: list[tuple[_Path, Any, Any]],
    ) -> None:
        """Start a scheduler of another class anew, or move one with another curve onto that."""
        schedule, saved = self._schedules[name], small["objects"].get(name)
        optimizer, state = schedule.optimizer_name, new["objects"][name]
        groups = new["groups"].get(optimizer, [])
        saved_groups = small["groups"].get(optimizer, ())
        own = (path for path, _, _ in changes if path[0] != "groups" and path[1] == name)
        reshaped = any(path[-1] not in _NOT_CURVE for path in own)
        if classes is not None:  # SequentialLR with other phases keeps its position
            reshaped = classes[0].partition("(")[0] == classes[1].partition("(")[0]
        alone = [one.optimizer_name for one in self._schedules.values()].count(optimizer) == 1
        if reshaped and alone and (moved := schedule.advanced(state, groups, saved)):
            state, groups = moved
        elif classes is None:
            return
        else:
            groups = [
                {key: value for key, value in values.items() if key == "lr" or key not in group}
                for group, values in zip(saved_groups, groups, strict=False)
            ]
        small["objects"][name] = state
        for group, values in zip(saved_groups, groups, strict=False):
            group.update(values)


def _settings(state: Any) -> set[str]:
    keys = map(str, state) if isinstance(state, Mapping) else ()
    return {key for key in keys if key == "_schedulers" or not key.startswith("_")} - {"verbose"}


def _inferred(small: Mapping[str, Any], new: dict[str, Any], override: bool) -> dict[str, Any]:
    """The settings of a checkpoint that does not record them, as far as no schedule moves them."""
    old: dict[str, Any] = deepcopy(new) | {"classes": {}}
    keys = ("initial_lr", "max_lr", "min_lr", "eps", *(("lr", "weight_decay") if override else ()))
    for name, groups in old["groups"].items():
        for group, saved in zip(groups, small["groups"].get(name, ()), strict=False):
            group.update({key: saved[key] for key in keys if key in saved})
    for name, scheduler in old["objects"].items():
        for path, saved, _ in _differences(
            small["objects"].get(name, {}), new["objects"][name], ()
        ):
            if path[-1:] == ("base_lrs",):
                value_at(scheduler, path[:-1])["base_lrs"] = saved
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


def _apply(small: Mapping[str, Any], path: _Path, before: Any, after: Any) -> None:
    """Set a new value.  A learning rate keeps the factor that its schedule has reached."""
    holder, key = value_at(small, path[:-1]), path[-1]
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


def _scaled_with_ranks(
    changes: list[_Change], earlier: Mapping[str, Any], resize: SizeChange | None
) -> list[_Change]:
    """The changes that are no edits; ``earlier``: the script's values at the saved size."""

    def is_scaled(path: _Path, before: Any, after: Any) -> bool:
        label = _label(path)
        if resize is not None and resize.scales(earlier.get(label, before), after):
            return True
        return label in earlier and earlier[label] == after

    return [one for one in changes if is_scaled(*one)]


def _scaled_notice(scaled: list[_Change], override: bool, remedy: str) -> str:
    shown = [one for one in scaled if one[0][0] == "groups"]
    if not shown:
        return ""
    what = f"the number of ranks scales {_listed(shown)}"
    if override:
        return f"{what}: training continues with the new values"
    return f"{what}, but training continues with the saved values: {remedy} to follow the ranks"


def _label(path: _Path) -> str:
    parts = (f"[{step}]" if type(step) is int else f".{step}" for step in path[2:])
    return f"{path[1]}{''.join(parts)}"


def _listed(changes: list[_Change]) -> str:
    told = [f"{_label(path)} from {before} to {after}" for path, before, after in changes]
    more = f" and {len(told) - _SHOWN} more" if len(told) > _SHOWN else ""
    return f"{', '.join(told[:_SHOWN])}{more}"


def _message(
    changes: list[tuple[_Path, Any, Any]],
    replaced: Mapping[str, tuple[str, str]],
    groups: Mapping[str, Any],
    override: bool,
    remedy: str,
) -> str:
    classes = [(("classes", name), *both) for name, both in replaced.items()]
    if not (classes or changes):
        return ""
    what, rates = f"the script changed {_listed([*classes, *changes])}", _rates(groups)
    if override:
        return f"{what}: training continues with the new values, at {rates}"
    if not replaced and all(path[0] == "functions" for path, _, _ in changes):
        return f"{what}: the new schedule applies after one more step at {rates}"
    return (
        f"{what}, but the saved values were restored, with {rates}: {remedy} to train with the "
        "new ones, unless the loop sets them in each step"
    )


def _rates(groups: Mapping[str, Any]) -> str:
    rates = {f"{rate:.6g}": None for rate in rates_of(groups.values())}
    return f"learning rate {', '.join(list(rates)[:_SHOWN]) or 'None'}"
