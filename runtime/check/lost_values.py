"""Compares a resumed process with the inventory of its snapshot, and decides what is lost.

What differs is observed.  The source only excuses: timers, values that are only logged, and values
that a step sets before it reads them.
"""

from __future__ import annotations

import ast
import re
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from types import FunctionType
from typing import Any

import torch

from ftrain.runtime.check.inventory import (
    Entry,
    Role,
    Stored,
    Taken,
    label_digest,
    short_digest,
)
from ftrain.runtime.state.resume_notes import Note, Severity
from ftrain.runtime.unsaved.advice import advice_for, name_of
from ftrain.runtime.unsaved.analysis import ScriptAnalysis
from ftrain.runtime.unsaved.findings import Finding
from ftrain.runtime.unsaved.program import Name, words
from ftrain.runtime.unsaved.values import Key, Owner, is_plain, own_classes
from ftrain.runtime.values.objects import class_name, is_scripts, module_of
from ftrain.runtime.values.walker import Holds, Reading, closure_scope

_TIMES = {"time", "times", "timer", "clock", "elapsed", "duration", "seconds", "secs", "sec", "ms"}
_TIMES |= {"ns", "dt", "latency", "speed", "throughput", "deadline", "timestamp"}
_ADAPTED = {"torchtitan"}  # its adapter saves its state; the other trainers are not looked into
_CLOCK_DISTANCE_S = 30 * 24 * 3600
_SCALARS = Holds.INTEGERS | Holds.FLOATS | Holds.TEXT
_PARTLY_READ = Holds.SAMPLED | Holds.UNREAD
_GENERATOR_REMEDY = (
    "register an object whose state_dict() and load_state_dict() save and set that generator"
)
_STATE_REMEDY = "don't overwrite it after the Session is made: use session.state.setdefault()"
_STRUCTURE_REMEDY = "set it up in the same way in every process, or from session.step"


@dataclass(frozen=True, slots=True)
class Suspect:
    """A difference before the first step.  What that step does to the value may still excuse it."""

    note: Note
    label: str = ""
    then: int = 0  # the stored digest
    now: int = 0
    if_rebuilt: Severity | None = None  # what it is if the step brings the stored value back
    if_written: Severity | None = Severity.LOST  # at most, if the step changes it otherwise
    if_unused: Severity = Severity.LOST  # at most, if the step leaves it as it is

    def after_step(self, digest: int | None) -> Note | None:
        """None: it is harmless."""
        limit = self.if_written
        if digest is None or digest == self.now:
            limit = self.if_unused
        elif digest == self.then:
            limit = self.if_rebuilt
        note = self.note
        return Note(min(limit, note.severity), note.subject, note.remedy) if limit else None


class Suspects:
    """Iterates over the differences between ``taken`` and ``stored``.

    Args:
        later_launch: the user may have changed the program or its inputs.
        same_process: it has rolled back in place.
        resized: the number of ranks has changed, and with it what the set-up gives each rank.
    """

    def __init__(
        self,
        taken: Taken,
        stored: Mapping[int, Stored],
        *,
        later_launch: bool,
        same_process: bool,
        resized: bool,
    ) -> None:
        self._taken, self._stored, self._look = taken, stored, taken.look
        self._later_launch, self._same_process = later_launch or resized, same_process
        self._differing: list[tuple[Entry, Reading, Stored]] = []
        self._digests = set(map(short_digest, taken.readings))
        for entry, now in zip(taken.entries, taken.readings, strict=True):
            then = stored.get(label_digest(entry.label))
            unread = now.holds & (_PARTLY_READ | Holds.ITERATORS)
            if then is not None and (then.digest != short_digest(now) or unread):
                self._differing.append((entry, now, then))
        roles = (
            entry.role for entry, now, then in self._differing if then.digest != short_digest(now)
        )
        self._edited = resized or Role.PROGRAM in roles
        homes = {self._module_of(entry.key) for entry, _, _ in self._differing}
        modules = {name: one for name, one in taken.modules.items() if name in homes}
        self._script = ScriptAnalysis(
            taken.look, {**taken.look.modules, **modules}, has_trainer=taken.look.has_trainer
        )

    def __iter__(self) -> Iterator[Suspect]:
        for scope, name in () if self._same_process else self._script.loop_counters():
            counter = Finding(name, None, scope, counts_loop=True)
            yield Suspect(Note(Severity.LOST, name, advice_for(counter, has_trainer=False)))
        for entry, now, then in (*self._differing, *self._missing_attributes()):
            if (suspect := self._judge(entry, now, then)) is None:
                continue
            if not self._is_declared_harmless(entry.key):
                yield suspect
            elif not self._same_process:
                yield replace(suspect, note=replace(suspect.note, severity=Severity.POSSIBLE))

    def _is_declared_harmless(self, key: Key) -> bool:
        """By a leading underscore in one of the loop's variables, as for a rollback in place."""
        scope, name = key
        on_stack = any(
            scope in (one.scope, one.scope.partition(":")[0]) for one in self._look.loops
        )
        return on_stack and name.startswith("_")

    def _missing_attributes(self) -> Iterator[tuple[Entry, Reading, Stored]]:
        """Those that training had added to an object.  Only the source has their names."""
        if all(one.first for one in self._stored.values()):
            return
        assigned: dict[str, list[str]] = {}
        for home, name in self._script.program.bindings:
            assigned.setdefault(home, []).append(name)
        for key, owner in self._look.owners.items():
            for name in {*assigned.get(".", ()), *assigned.get(f".{self._family(owner)}", ())}:
                then = self._stored.get(label_digest(label := f"{owner.label}.{name}"))
                known = (key, name) in self._look.values or (key, name) in self._look.covered
                if then is not None and not known and not then.first:
                    role = Role.DATA if key in self._look.data else Role.VALUE
                    yield Entry(label, role, None, (key, name)), Reading(), then

    def _judge(self, entry: Entry, now: Reading, then: Stored) -> Suspect | None:
        differs, trained = then.digest != short_digest(now), then.digest != then.first
        if entry.role in (Role.VALUE, Role.DATA):
            return self._value(entry, now, then)
        note, limits = None, dict[str, Any]()
        if not differs:
            return None
        if entry.role is Role.PROGRAM:
            note = Note(Severity.CHANGED if self._later_launch else Severity.POSSIBLE, entry.label)
        elif entry.role is Role.STRUCTURE:
            deliberate = self._later_launch and not trained
            severity = Severity.CHANGED if deliberate else Severity.LOST
            note = Note(severity, entry.label, _STRUCTURE_REMEDY)
            limits = {"if_written": Severity.POSSIBLE}
        elif entry.role is Role.STATE and trained and not _is_timer(entry, now):
            note = Note(Severity.LOST, entry.label, _STATE_REMEDY) if entry.item else None
        elif entry.role is Role.SETTING:
            note = self._setting(entry, trained)
        elif entry.role is Role.GENERATOR and trained and then.digest not in self._digests:
            note = Note(Severity.LOST, f"the random generator in {entry.key[1]}", _GENERATOR_REMEDY)
            limits = {"if_unused": Severity.UNKNOWN}  # it may serve only a library's retries
        return (
            Suspect(note, entry.label, then.digest, short_digest(now), **limits) if note else None
        )

    def _setting(self, entry: Entry, trained: bool) -> Note | None:
        name = entry.key[1]
        if not trained:
            changed = self._later_launch and self._edited
            return Note(Severity.CHANGED, entry.label) if changed else None
        remedy = (
            f'set it from session.step, or add for each such module: ftrain.keep(one, "{name}")'
        )
        if name == "training":  # train() and eval() set it, and the next step may call them
            return Note(Severity.POSSIBLE, entry.label, "call train() or eval() in every step")
        levels = self._script.levels
        if (".", name) not in self._script.program.bindings:  # the library's own bookkeeping
            return None
        always_set = levels and (".", name) in levels[0].always_set
        return Note(Severity.POSSIBLE if always_set else Severity.LOST, entry.label, remedy)

    # ---- variables and attributes

    def _value(self, entry: Entry, now: Reading, then: Stored) -> Suspect | None:
        script, name = self._script, self._name(entry.key)
        finding, digest = self._finding(entry), short_digest(now)
        subject = name_of(finding) + entry.item
        if _is_timer(entry, now) or self._is_private(entry.key):
            return None
        if name is None:  # there is no source
            return Suspect(Note(Severity.POSSIBLE, subject)) if then.digest != then.first else None
        if self._is_excused(entry, now, name):
            return None
        severity, limits = None, dict[str, Any]()
        written = any(name in one.touched for one in (*script.levels, *script.callbacks))
        if entry.role is Role.DATA:  # the loader changes the rest, and brings it back itself
            by_loop = any(name in one.touched for one in script.levels)
            differs = then.first != then.digest != digest
            always_set = by_loop and name in script.levels[0].always_set
            if by_loop and differs:
                severity = Severity.POSSIBLE if always_set else Severity.LOST
        elif then.digest == digest and id(entry.value) in self._look.user:
            return None
        elif then.digest == digest:
            if now.holds & Holds.ITERATORS and self._is_read(name):
                parts = (*script.levels[:1], *script.callbacks)
                rarely = any(name in one.advanced - one.always_advanced for one in parts)
                severity = Severity.UNKNOWN if rarely else Severity.POSSIBLE
            elif then.digest == then.first and written and self._is_carried(name)[0]:
                severity = Severity.UNKNOWN  # the change may be in the part that was not read
        elif then.digest == then.first:
            return self._set_up(entry, now, then, name, finding)
        elif self._has_moved(entry.key, now, then):
            return None
        elif not (script.ends_steps_itself and name in script.derived):
            carried, limits["if_written"] = self._is_carried(name)
            reseeded = now.holds & Holds.GENERATORS and digest != then.first
            severity = (Severity.UNKNOWN if reseeded else Severity.LOST) if carried else None
            limits["if_rebuilt"] = _if_rebuilt(entry.value, limits["if_written"])
        if severity is None:
            return None
        note = Note(severity, subject, advice_for(finding, has_trainer=self._look.has_trainer))
        return Suspect(note, entry.label, then.digest, digest, **limits)

    def _set_up(
        self, entry: Entry, now: Reading, then: Stored, name: Name, finding: Finding
    ) -> Suspect | None:
        """Training does not change it, but the set-up has given it another value this time."""
        of_process = name in self._script.influence.of_process and not now.holds & ~_SCALARS
        if of_process or not self._is_read(name):
            return None
        if now.holds & Holds.ARRAYS and not self._edited:
            severity = Severity.LOST
        elif name in self._script.derived and not now.holds & Holds.ARRAYS:
            severity = Severity.POSSIBLE
        elif self._later_launch:
            severity = Severity.CHANGED
        else:  # integers and strings usually describe the process, as a port does
            computed = now.holds & Holds.FLOATS and not now.holds & Holds.TEXT
            severity = Severity.LOST if computed else Severity.POSSIBLE
        advice = advice_for(finding, has_trainer=self._look.has_trainer)
        remedy = (
            f"create it in the same way in every process, before the Session restores; or {advice}"
        )
        note = Note(severity, name_of(finding) + entry.item, remedy)
        return Suspect(note, entry.label, then.digest, short_digest(now))

    def _is_excused(self, entry: Entry, now: Reading, name: Name) -> bool:
        influence, owner = self._script.influence, self._look.owners.get(entry.key[0])
        if name not in influence.relevant or "cache" in (name[1] + entry.item).lower():
            return True
        if name in influence.timers and not entry.item and not now.holds & ~_SCALARS:
            return True
        of_library = owner is not None and name[0].startswith(".") and not is_plain(owner.value)
        return of_library and name not in self._script.program.bindings

    def _is_private(self, key: Key) -> bool:
        """Whether it is a trainer's own, or in a variable that does not last or does not matter."""
        owner, script = self._look.owners.get(key[0]), self._script
        if self._module_of(key).partition(".")[0] in _ADAPTED:
            return True
        variable = key if owner is None else owner.variable
        if variable is None or key[0] in self._look.saved:
            return False
        if variable[0] in script.inside_step:
            return True
        name = self._name(variable)
        if owner is None or name is None or variable[1] == "self" or _is_code(owner):
            return False
        replaced = any(name in level.may_set for level in script.levels[:1])
        return name not in script.influence.relevant or (replaced and not self._is_read(name))

    def _has_moved(self, key: Key, now: Reading, then: Stored) -> bool:
        """Whether the script now has the value under another name, and no longer uses this one.
        That is so for the default in ``session.state.setdefault(key, default)``."""
        owner = self._look.owners.get(key[0])
        variable = key if owner is None else owner.variable
        name = self._name(variable) if variable is not None else None
        found = bool(now.holds & (Holds.ARRAYS | Holds.GENERATORS)) and then.digest in self._digests
        return found and name is not None and not self._is_read(name)

    def _is_read(self, name: Name) -> bool:
        script = self._script
        parts = (*script.levels, *script.callbacks)
        return name in script.read_afterwards or any(name in one.may_read for one in parts)

    def _is_carried(self, name: Name) -> tuple[bool, Severity | None]:
        """Whether later code may read what an earlier step has left in it, and what that means at
        most if a step changes it.  None: that step has set it first."""
        script = self._script
        levels = [one for one in script.levels if name in one.touched]
        if not levels:
            writers = [one for one in script.callbacks if name in one.touched]
            if writers and not any(name in one.may_read for one in writers):
                return self._is_read(name), Severity.POSSIBLE  # the order of the calls is unknown
            return True, Severity.LOST
        if readers := [one for one in script.levels if name in one.may_read]:
            reads_first = any(name in one.reads_first or name in one.updated for one in readers)
            return True, Severity.LOST if reads_first else None
        return name not in levels[0].always_set and self._is_read(name), None

    def _name(self, key: Key) -> Name | None:
        """What the source calls it; None if there is no source."""
        (home, name), script = key, self._script
        if (owner := self._look.owners.get(home)) is not None:
            if type(function := owner.value) is not FunctionType or name in vars(function):
                kinds = [function] if _is_code(owner) else own_classes(type(function))
                readable = all(
                    script.program.family(kind.__name__)
                    for kind in kinds[:1]
                    if kind is not function
                )
                known = readable or not is_scripts(module_of(type(function)))
                return script.program.attribute(self._family(owner), name) if known else None
            own = f"{function.__globals__.get('__name__')}:{function.__code__.co_qualname}"
            home = own if own in script.scopes else closure_scope(function).rstrip(":")
        scope = script.scopes.get(home)
        return script.program.names(ast.Name(name), scope)[0] if scope and scope.body else None

    def _family(self, owner: Owner) -> str:
        kind = owner.value if issubclass(type(owner.value), type) else type(owner.value)
        own = next(iter(own_classes(kind)), kind)
        return self._script.program.family(class_name(own).rpartition(".")[2])

    def _module_of(self, key: Key) -> str:
        if (owner := self._look.owners.get(key[0])) is None:
            return str(key[0])
        if type(owner.value) is FunctionType:
            return str(owner.value.__globals__.get("__name__"))
        return module_of(owner.value if _is_code(owner) else type(owner.value))

    def _finding(self, entry: Entry) -> Finding:
        (home, name), value = entry.key, self._look.values.get(entry.key)
        if (owner := self._look.owners.get(home)) is None:
            return Finding(name, value, home, elsewhere=home in self._taken.modules)
        if type(function := owner.value) is FunctionType and name in function.__code__.co_freevars:
            return Finding(name, value, closure_scope(function), elsewhere=True)
        return Finding(name, value, "", owner)


def _if_rebuilt(initial: object, if_written: Severity | None) -> Severity | None:
    """What it means if the first step brings the stored value back.  A counter may, by chance."""
    if initial is None or if_written is None:  # it is built on first use
        return None
    fills_itself = issubclass(type(initial), bool | dict | torch.nn.Module)
    return Severity.POSSIBLE if fills_itself else if_written


def _is_code(owner: Owner) -> bool:
    return issubclass(type(owner.value), type | FunctionType)


def _is_timer(entry: Entry, now: Reading) -> bool:
    """By its name, or because it is the time of day."""
    value = entry.value
    if type(value) is float and abs(value - time.time()) < _CLOCK_DISTANCE_S:
        return True
    last = re.split(r"[.:\[]", entry.label)[-1]
    return not now.holds & ~_SCALARS and not _TIMES.isdisjoint(words(last))
