"""Decides which of the script's values carry over between steps, from its code and its first steps.

A value is named if a step reads it before setting it, if it changes, and if it can influence
training.  A change is seen in the first steps, or is one that the code makes every so often.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
import torch

from ftrain.runtime.state.summaries import class_members, classes, defines, is_scripts, module_of
from ftrain.runtime.unsaved.influence import Influence
from ftrain.runtime.unsaved.liveness import Accesses, Liveness
from ftrain.runtime.unsaved.program import Name, Program, Scope, last_name, paired, words
from ftrain.runtime.unsaved.values import Look, Owner, is_plain, own_classes

# The hooks of Hugging Face's and Lightning's trainers, in the order of their calls.
_STEP_HOOKS = (
    "get_batch_samples on_before_batch_transfer transfer_batch_to_device on_after_batch_transfer",
    "on_step_begin on_train_batch_start",
    "training_step _prepare_inputs compute_loss forward",
    "on_before_zero_grad on_before_backward backward on_after_backward on_substep_end",
    "on_pre_optimizer_step on_before_optimizer_step configure_gradient_clipping optimizer_step",
    "on_optimizer_step lr_scheduler_step on_step_end on_train_batch_end",
)
_PERIODIC_HOOKS = (
    "log on_log",
    "evaluate on_validation_start on_validation_epoch_start",
    "prediction_step on_prediction_step validation_step on_validation_batch_end",
    "on_validation_epoch_end on_validation_end on_evaluate on_save",
)
_EPOCH_HOOKS = ("on_epoch_begin on_train_epoch_start", "on_epoch_end on_train_epoch_end")
_SAVING = ("state_dict", "state", "get_extra_state", "on_save_checkpoint", "_save_to_state_dict")
_LOADING = ("load_state_dict", "set_extra_state", "on_load_checkpoint")
_RESTORED = {"step", "updates", "state", "epoch", "batch_index", "steps", "epochs"}  # of a Session
_COUNTERS = {"global_step", "current_epoch", "last_epoch"}  # of trainers and schedulers


@dataclass(frozen=True, slots=True)
class Sample:
    """The summaries of the values at the start of a step."""

    epoch: int
    summaries: Mapping[tuple[Any, str], object]


@dataclass(frozen=True, slots=True)
class Finding:
    """A variable of ``scope``, or an attribute of ``owner``."""

    name: str
    value: Any
    scope: str = ""
    owner: Owner | None = None
    counts_loop: bool = False  # the loop's own counter, which starts again
    derived: bool = False  # the script computes it again, unless other findings are restored


class Findings:
    """``look`` is the newest of ``samples``; the first of them precedes the first step."""

    def __init__(self, look: Look, samples: Sequence[Sample], *, has_trainer: bool) -> None:
        self._look, self._samples = look, samples
        self._program = program = Program(look.modules.values())
        self._influence, self._liveness = Influence(program), Liveness(program, look.models)
        scopes = {scope.key: scope for scope in program.scopes}
        self._loops = [
            (loop, scopes[one.scope])
            for one in look.loops
            if one.scope in scopes and not has_trainer
            for loop in _loops_around(one.line, scopes[one.scope])
        ]
        self._levels = self._trainer_levels() if has_trainer else self._loop_levels()
        self._derived = self._find_derived()

    def __iter__(self) -> Iterator[Finding]:
        found = [*self._loop_counters(), *self._variables(), *self._attributes()]
        owners = {id(one.owner) for one in found if one.owner is not None and not one.derived}
        return (one for one in found if not one.derived or id(one.owner) in owners)

    # ---- what runs in a step, then what runs in an epoch

    def _loop_levels(self) -> list[Accesses]:
        levels = [self._liveness.of_loop(*one) for one in self._loops]
        for inner, outer in pairwise(levels):
            outer.periodic |= outer.written - inner.written
        if levels:  # in case the call of the model was not recognized
            levels[0].then(self._liveness.of_forward())
        return levels

    def _trainer_levels(self) -> list[Accesses]:
        step, of_methods = Accesses(), self._liveness.of_methods
        self._liveness.of_forward()
        for hooks in _STEP_HOOKS:
            step.then(of_methods(hooks.split()))
        step.periodic -= of_methods(["forward"]).periodic
        periodic, epoch = Accesses(), Accesses()
        for hooks in _PERIODIC_HOOKS:
            periodic.then(of_methods(hooks.split()))
        periodic.periodic |= periodic.written
        step.then(periodic, always=False)
        start, end = (of_methods(hooks.split()) for hooks in _EPOCH_HOOKS)
        for part in (start, step, end):
            epoch.then(part)
        epoch.periodic |= start.written | end.written
        return [step, epoch]

    # ---- the rules

    def _carries_over(self, key: tuple[Any, str], name: Name, *, own_code: bool = True) -> bool:
        value, samples = self._look.values[key], self._samples
        if name not in self._influence.relevant or "cache" in name[1].lower():
            return False
        if key not in samples[0].summaries and isinstance(key[0], str):
            return False  # a restart would fail at a read before the first assignment
        is_number = issubclass(type(value), int | float | np.generic) or value is None
        if name in self._influence.timers and (is_number or module_of(type(value)) == "datetime"):
            return False
        changes = [
            before.summaries.get(key) != after.summaries.get(key)
            for before, after in pairwise(samples)
            if before.epoch == after.epoch or before is samples[0] or len(self._levels) == 1
        ]
        if id(value) in self._look.saved and not is_number and not any(changes):
            return False
        for number, level in enumerate(self._levels):
            if name not in level.may_read:
                continue
            if name in level.advanced and defines(type(value), "__next__"):
                return True
            sets_first = name not in level.reads_first and name not in level.updated
            if sets_first and len(changes) > 1 and all(changes[1:]):
                continue  # it is set under a condition, which has held in every step
            seen = not number and any(changes[1:])  # the first step also fills caches
            if seen or (name in level.periodic and (any(changes) or own_code) and _is_data(value)):
                return True
        return False

    def _is_replaced(self, name: Name) -> bool:
        return any(name in level.may_set for level in self._levels[:1])

    def _variables(self) -> Iterator[Finding]:
        for (scope, name), value in self._look.values.items():
            if not isinstance(scope, str) or (scope, name) in self._derived:
                continue
            by_attribute = id(value) in self._look.owners and not self._is_replaced((scope, name))
            if not by_attribute and self._carries_over((scope, name), (scope, name)):
                yield Finding(name, value, scope)

    def _attributes(self) -> Iterator[Finding]:
        look, skipped = self._look, set[tuple[int, str]]()
        for key, owner in look.owners.items():
            variable = owner.variable if key not in look.saved else None
            if owner.parent in skipped or (variable is not None and self._is_private(variable)):
                skipped.update((key, name) for home, name in look.values if home == key)
                continue
            kind = type(owner.value)
            family = self._program.family(next(iter(own_classes(kind)), kind).__name__)
            saved = self._saved_attributes(owner, family)
            for attribute in [name for home, name in look.values if home == key]:
                value, name = (
                    look.values[key, attribute],
                    self._program.attribute(family, attribute),
                )
                inherited = name not in self._program.bindings and not is_plain(owner.value)
                if saved is None or attribute in saved or inherited:
                    skipped.add((key, attribute))
                elif id(value) not in look.owners or self._is_replaced(name):
                    skipped.add((key, attribute))
                    own_code = is_scripts(module_of(kind)) or not family
                    if self._carries_over((key, attribute), name, own_code=own_code):
                        yield Finding(attribute, value, "", owner, derived=name in self._derived)

    def _is_private(self, variable: Name) -> bool:
        """Whether the object in this variable is made in each step, restored, or only logged."""
        unused = variable[1] != "self" and variable not in self._influence.relevant
        return unused or self._is_replaced(variable) or variable in self._derived

    def _saved_attributes(self, owner: Owner, family: str) -> set[str] | None:
        """Those that its methods for saving and loading mention; None: it may be all of them."""
        if not owner.saved:
            return set()
        kind = type(owner.value)
        saver = next((one for one in classes(kind) if "state_dict" in class_members(one)), object)
        if saver.__name__ in ("LRScheduler", "ReduceLROnPlateau", "LambdaLR"):
            return None
        found = [f for name in (*_SAVING, *_LOADING) for f in self._program.functions.get(name, ())]
        found = [one for one in found if one.family == family]
        mentioned: set[str] = set()
        for function in found:
            for node in function.nodes:
                text = node.value if isinstance(node, ast.Constant) else last_name(node)
                if isinstance(text, str) and text not in mentioned:
                    mentioned.add(text)
                    found += [
                        f for f in self._program.functions.get(text, ()) if f.family == family
                    ]
        everything = {"__dict__", "vars", "getattr", "setattr", "asdict"} & mentioned
        return None if everything else mentioned

    def _loop_counters(self) -> Iterator[Finding]:
        """``i`` of ``enumerate(session.steps())``, or of a ``range`` around ``begin_step()``."""
        for loop, scope in self._loops[:1]:
            if isinstance(loop, ast.For) and isinstance(call := loop.iter, ast.Call):
                name = last_name(call.func)
                start = [*call.args[1:], *call.keywords] if name == "enumerate" else call.args
                if name in ("enumerate", "range") and not any(
                    self._reads_restored(one, scope, self._derived) for one in start
                ):
                    counter = next(paired(loop.target, None))[0]
                    if self._influence.relevant.intersection(self._program.names(counter, scope)):
                        yield Finding(last_name(counter), None, scope.key, counts_loop=True)

    # ---- what the script sets from restored values

    def _find_derived(self) -> set[Name]:
        in_loop = {id(node) for loop, _ in self._loops[:1] for node in ast.walk(loop)}
        derived: set[Name] = set()
        for scope in self._program.scopes:
            on_stack = any(scope.key == one.scope for one in self._look.loops)
            starts = words(scope.name) & {"init", "setup", "load", "resume", "restore"} or (
                words(scope.name) & {"start", "begin"}
                and words(scope.name) & {"train", "fit"}
                and not words(scope.name) & {"batch"}
            )
            end = min((loop.lineno for loop, home in self._loops[:1] if home is scope), default=0)
            nodes = scope.nodes if on_stack or starts else _when_unset(scope)
            assignments = [n for n in nodes if isinstance(n, ast.Assign | ast.AnnAssign)]
            for node in sorted(assignments, key=lambda one: one.lineno):
                if id(node) in in_loop or 0 < end < node.lineno:
                    continue
                for targets in node.targets if isinstance(node, ast.Assign) else [node.target]:
                    for target, value in paired(targets, node.value):
                        if value is not None and self._reads_restored(value, scope, derived):
                            derived.update(self._program.names(target, scope))
        return derived

    def _reads_restored(self, value: ast.AST, scope: Scope, derived: set[Name]) -> bool:
        for node in ast.walk(value):
            if derived.intersection(self._program.names(node, scope)):
                return True
            if isinstance(node, ast.Attribute):
                holder = last_name(node.value)
                of_session = holder in self._look.sessions or "session" in words(holder)
                if node.attr in _COUNTERS or (of_session and node.attr in _RESTORED):
                    return True
        return False


def _loops_around(line: int, scope: Scope) -> list[ast.For | ast.While]:
    """Innermost first."""
    loops = [node for node in scope.nodes if isinstance(node, ast.For | ast.While)]
    around = [loop for loop in loops if loop.lineno <= line <= (loop.end_lineno or line)]
    return sorted(around, key=lambda loop: -loop.lineno)


def _when_unset(scope: Scope) -> Iterator[ast.AST]:
    """The statements that run if something ``is None``, as in a new process."""
    for node in scope.nodes:
        if isinstance(node, ast.If):
            test = node.test
            parts = (
                test.values
                if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And)
                else [test]
            )
            if any(isinstance(p, ast.Compare) and isinstance(p.ops[0], ast.Is) for p in parts):
                yield from node.body


def _is_data(value: object) -> bool:
    """As opposed to a model, a file or another library's object."""
    data = (int, float, str, tuple, list, dict, set, torch.Tensor, np.ndarray, np.generic)
    return value is None or issubclass(type(value), data) or module_of(type(value)) == "collections"
