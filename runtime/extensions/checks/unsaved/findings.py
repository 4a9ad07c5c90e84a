"""Decides which of the script's values carry over between steps, from its code and its first steps.

A value is named if a step reads it before setting it, if it changes, and if it can influence
training.  A change is seen in the first steps, or is one that the code makes every so often.

A value is *reset* if steps write to its tensors, and leave them as they were before the first step.
A restarted process has that value too, so such writes are no change.

A value is *dormant* if the code may change it, but the first steps have shown no such change, as
with an episode's end.  A small one is saved too, but never named, because it may stay as it is.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.formats.value_types import DICTS
from ftrain.runtime.script.flow.analysis import STATE_METHODS, ScriptAnalysis
from ftrain.runtime.script.flow.bookkeeping import Bookkeeping
from ftrain.runtime.script.flow.by_name import names_time
from ftrain.runtime.script.flow.liveness import reads_own_writes
from ftrain.runtime.script.flow.program import Name
from ftrain.runtime.script.handles import is_handle, is_queue
from ftrain.runtime.script.look import HeldObject, Key, Owner, is_plain, own_classes
from ftrain.runtime.script.modules import is_scripts
from ftrain.runtime.script.objects import class_members, classes, defines, is_atom, items, module_of
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.values.walker import Change, Holds, Reading


@dataclass(frozen=True, slots=True)
class Sample:
    """The values at the start of a step."""

    epoch: int
    summaries: Mapping[tuple[Any, str], Reading]
    identities: Mapping[Key, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Finding:
    """A variable of ``scope``, or an attribute of ``owner`` or of ``held``."""

    name: str
    value: Any
    scope: str = ""
    owner: Owner | None = None
    counts_loop: bool = False  # the loop's own counter, which starts again
    derived: bool = False  # the script computes it again, unless other findings are restored
    elsewhere: bool = False  # its scope is a module or a function that is not on the stack
    held: HeldObject | None = None
    is_new: bool = False  # an attribute that did not exist before the first step
    unstorable: bool = False  # the saved run had a value there that no snapshot can hold
    held_label: str = ""  # the label of ``held``

    @property
    def key(self) -> Key:
        """Its key in the look."""
        return self.held_label or (id(self.owner.value) if self.owner else self.scope), self.name

    @property
    def kind(self) -> type | None:
        """The class of the object that has this attribute; None for a variable."""
        holder = self.held or self.owner
        return type(holder.value) if holder else None


class Findings:
    """The unsaved values.  ``samples`` start before the first step, and ``script`` follows them.

    The values in ``reset`` are named only if the code also changes them every so often.
    With ``dormant``, the dormant values are included.
    """

    def __init__(
        self,
        script: ScriptAnalysis,
        samples: Sequence[Sample],
        reset: Container[Key] = (),
        *,
        dormant: bool = False,
    ) -> None:
        self._with_dormant = dormant
        self._script, self._look, self._samples = script, script.look, samples
        self._reset = reset
        self._kept = KEPT.in_parts()
        self._bookkeeping = Bookkeeping(script)
        self._program, self._influence = script.program, script.influence
        self._levels, self._derived = script.levels, script.derived

    def __iter__(self) -> Iterator[Finding]:
        found = [
            Finding(name, None, scope, counts_loop=True)
            for scope, name in self._script.loop_counters()
        ]
        found += [*self._variables(), *self._attributes(), *self._of_libraries()]
        owners = {id(one.owner) for one in found if one.owner is not None and not one.derived}
        found = [one for one in found if not one.derived or id(one.owner) in owners]
        return (one for one in found if not self._is_bookkeeping(one))

    def _is_bookkeeping(self, finding: Finding) -> bool:
        """Whether that is true of the attribute, or of all that has changed in its object."""
        if finding.kind and self._bookkeeping.covers(finding.kind, finding.name):
            return True
        objects = self._look.held_objects
        inside = (key for key in self._look.held if objects[key[0]].value is finding.value)
        changed = [name for label, name in inside if any(self._changes((label, name)))]
        kind = type(finding.value)
        return bool(changed) and all(self._bookkeeping.covers(kind, name) for name in changed)

    def _carries_over(self, key: tuple[Any, str], name: Name, *, own_code: bool = True) -> bool:
        value, samples = self._look.values[key], self._samples
        if name not in self._influence.relevant or key in self._kept:
            return False
        if key not in samples[0].summaries and isinstance(key[0], str):
            return False  # a restart would fail at a read before the first assignment
        is_number = issubclass(type(value), int | float | np.generic) or value is None
        if name in self._influence.timers and (is_number or module_of(type(value)) == "datetime"):
            return False
        if is_handle(value):  # but what a step takes from a queue was made ahead of it
            return is_queue(value) and self._script.takes_from(name)
        if type(value) is bool and self._is_of_launch(name):
            return False
        changes = self._changes(key)
        if self._look.is_restored(value) and not is_number and not any(changes):
            return False
        for number, level in enumerate(self._levels):
            if name not in level.may_read:
                continue
            if name in level.advanced and defines(type(value), "__next__"):
                return True
            sets_first = name not in level.reads_first and name not in level.updated
            if sets_first and len(changes) > 1 and all(changes[1:]):
                continue  # it is set under a condition, which has held in every step
            # The first step also fills caches.
            seen = not number and any(changes[1:]) and key not in self._reset
            if seen or (name in level.periodic and (any(changes) or own_code) and _is_data(value)):
                return True
            # An option may have turned a write off, and only a number is cheap to save in vain.
            writes = level.touched if is_atom(value) else level.written
            if self._with_dormant and name in writes and self._is_dormant(key, changes):
                return type(value) is not bool and _is_data(value)  # a flag may mean a stop
        return False

    def _is_of_launch(self, flag: Name) -> bool:
        """Whether restoring the flag could stop the next launch."""
        return self._script.follows_process(flag) or self._influence.may_stop(flag)

    def _is_dormant(self, key: Key, changes: list[bool]) -> bool:
        first, last = (self._samples[at].summaries.get(key) for at in (0, -1))
        if first is None or last is None or last.left_out:
            return False
        value = self._look.values[key]
        if not last.holds and (issubclass(type(value), torch.Tensor) or items(value, 0)[0]):
            return False  # a reading leaves out what is saved already, such as a parameter's view
        is_small = not last.holds & (Holds.SAMPLED | Holds.UNREAD)
        # What else only the first step changes may be a process's own set-up.
        is_filled_once = bool(first.holds & Holds.ARRAYS) and not any(changes[1:])
        return is_small and (not any(changes) or is_filled_once or key in self._reset)

    def _changes(self, key: Key) -> list[bool]:
        return [
            differs(key, before, after)
            for before, after in pairwise(self._samples)
            if before.epoch == after.epoch or before is self._samples[0] or len(self._levels) == 1
        ]

    def _of_libraries(self) -> Iterator[Finding]:
        for (label, name), value in self._look.held.items():
            held = self._look.held_objects[label]
            now = self._samples[-1].summaries.get((label, name))
            if now is None or (label, name) in self._reset or is_handle(value):
                continue
            if (id(held.value), name) in self._kept or not any(self._changes((label, name))[1:]):
                continue
            is_timer = names_time(name) and not now.holds & Holds.ARRAYS
            if (
                not is_timer
                and self._script.may_use(held)
                and reads_own_writes(type(held.value), name)
            ):
                yield Finding(name, value, held=held, held_label=label)

    def _is_replaced(self, name: Name) -> bool:
        return any(name in level.may_set for level in self._levels[:1])

    def _variables(self) -> Iterator[Finding]:
        with_kept = {home for home, _ in KEPT.names}
        for (scope, name), value in self._look.values.items():
            if not isinstance(scope, str) or (scope, name) in self._derived:
                continue
            stays = id(value) in with_kept or not self._is_replaced((scope, name))
            by_attribute = id(value) in self._look.owners and stays
            if not by_attribute and self._carries_over((scope, name), (scope, name)):
                yield Finding(name, value, scope)

    def _attributes(self) -> Iterator[Finding]:
        look, skipped = self._look, set[tuple[int, str]]()
        for key, owner in look.owners.items():
            variable = owner.variable if key not in look.saved else None
            private = variable is not None and self._is_private(variable)
            if owner.parent in skipped or private or self._script.is_only_logged(owner):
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
                        is_new = (key, attribute) not in self._samples[0].summaries
                        derived = name in self._derived
                        yield Finding(attribute, value, "", owner, derived=derived, is_new=is_new)

    def _is_private(self, variable: Name) -> bool:
        """Whether the object in this variable is made in each step, or restored."""
        return self._is_replaced(variable) or variable in self._derived

    def _saved_attributes(self, owner: Owner, family: str) -> set[str] | None:
        """The attributes that the owner's save and load methods mention; None: possibly all."""
        if not owner.saved:
            return set()
        kind = type(owner.value)
        saver = next((one for one in classes(kind) if "state_dict" in class_members(one)), object)
        if saver.__name__ in ("LRScheduler", "ReduceLROnPlateau", "LambdaLR"):
            return None
        mentioned = self._program.mentioned_in(family, STATE_METHODS)
        everything = {"__dict__", "vars", "getattr", "setattr", "asdict"} & mentioned
        return None if everything else mentioned


def differs(key: Key, earlier: Sample, later: Sample) -> bool:
    """Whether the value is known to have changed."""
    before, after = earlier.summaries.get(key), later.summaries.get(key)
    if before is None or after is None:
        return before is not after
    return before.compare(after, wait=False) is Change.CHANGED


def reset_values(samples: Sequence[Sample]) -> tuple[set[Key], set[Key]]:
    """The keys of the values that each step has reset, and of those whose GPU has yet to tell."""
    found = set[Key]()
    undecided = set[Key]()
    for key, first in samples[0].summaries.items():
        later = [one.summaries[key] for one in samples[1:] if key in one.summaries]
        if len(later) < len(samples) - 1 or all(one.writes == first.writes for one in later):
            continue
        is_ready = first.ready and all(one.ready for one in later)
        changes = {first.compare(one, wait=False, by_value=True) for one in later}
        if changes == {Change.SAME}:
            found.add(key)
        elif not is_ready and Change.CHANGED not in changes:
            undecided.add(key)
    return found, undecided


def _is_data(value: object) -> bool:
    """Whether ``value`` is plain data, and not a model, a file or another library's object."""
    data = (int, float, str, tuple, list, *DICTS, set, torch.Tensor, np.ndarray, np.generic)
    return value is None or issubclass(type(value), data) or module_of(type(value)) == "collections"
