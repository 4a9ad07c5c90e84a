"""Compares a resumed process with the inventory of its snapshot, and decides what is lost.

What differs is observed.  The source only excuses: timers, values that are only logged, values
that a step sets before it reads them, and a library's bookkeeping.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from types import FunctionType
from typing import Any

import torch

from ftrain.runtime.extensions.checks.restart.inventory import (
    Entry,
    Missing,
    Role,
    Stored,
    Taken,
    digest_of,
    label_digest,
    short_digest,
)
from ftrain.runtime.extensions.checks.restart.reads import Attribute
from ftrain.runtime.extensions.checks.restart.results import UnsavedNote
from ftrain.runtime.extensions.checks.unsaved.advice import Remedy, advice_for, name_of
from ftrain.runtime.extensions.checks.unsaved.findings import Finding
from ftrain.runtime.extensions.checks.unsaved.library_objects import modules_to_read
from ftrain.runtime.script.flow.analysis import ScriptAnalysis, is_code
from ftrain.runtime.script.flow.bookkeeping import Bookkeeping
from ftrain.runtime.script.flow.by_name import names_time
from ftrain.runtime.script.flow.liveness import reads_own_writes
from ftrain.runtime.script.flow.program import Name
from ftrain.runtime.script.functions import closure_cells, closure_scope, module_of_function
from ftrain.runtime.script.guesses import Guesses, is_near_now
from ftrain.runtime.script.handles import is_queue
from ftrain.runtime.script.look import Key, is_plain, own_classes
from ftrain.runtime.script.modules import is_scripts
from ftrain.runtime.script.objects import (
    attributes,
    class_members,
    is_atom,
    items,
    module_of,
    source_of,
)
from ftrain.runtime.state.loading.resume_notes import Note, Severity
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.user.kept_objects import is_kept_in_parts, kept_parts
from ftrain.runtime.state.values.walker import Holds, Reading

_ADAPTED = {"torchtitan"}  # its adapter saves its state; the other trainers are not looked into
_SCALARS = Holds.INTEGERS | Holds.FLOATS | Holds.TEXT
_PARTLY_READ = Holds.SAMPLED | Holds.UNREAD
_OBJECTS_MAX, _ITEMS_MAX = 256, 64  # in which restored numbers are searched
_GENERATOR_REMEDY = (
    "register an object whose state_dict() and load_state_dict() save and set that generator"
)
_SET_UP_REMEDY = "create it in the same way in every process, before the Session restores"
_BUFFER_REMEDY = "no snapshot holds a non-persistent buffer, so fill it alike in every process"
_STATE_REMEDY = "don't overwrite it after the Session is made: use session.state.setdefault()"
_STRUCTURE_REMEDY = "set it up in the same way in every process, or from session.step"
_CHANGED_SINCE_REMEDY = "it was restored, and then changed by the set-up or by a thread"
_FLAG_REMEDY = "ignore this if the flag only guards a process's set-up, which keeping it would skip"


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

    declared: Severity | None = Severity.LOST  # at most, unless the step puts an array into it
    watched: Attribute | None = None  # it matters whether the first update reads this
    if_unread: Severity | None = None  # at most; None: it is a library's bookkeeping
    is_flag: bool = False  # the stored value is True or False

    def before_step(self) -> Note:
        """The note, with the severity that is certain whatever the step does."""
        limits = self.if_rebuilt, self.if_written, self.if_unused, self.declared
        least = min(one or Severity.POSSIBLE for one in limits) if self.label else self.declared
        if self.watched:
            least = min(least or Severity.POSSIBLE, self.if_unread or Severity.POSSIBLE)
        return replace(self.note, severity=min(least or Severity.POSSIBLE, self.note.severity))

    def after_step(self, reading: Reading | None) -> Note | None:
        """The note, given the value's ``reading`` after the step; None if it is harmless."""
        limit, digest = self.if_written, reading and short_digest(reading)
        note = self.note
        if digest is None or digest == self.now:
            limit = self.if_unused
        elif digest == self.then:
            limit = self.if_rebuilt
            if self.is_flag:  # the code under it has run again, and only a repeated step tests that
                note = replace(note, remedy=_FLAG_REMEDY)
        if limit and not (reading and reading.holds & Holds.ARRAYS):
            limit = self.declared and min(limit, self.declared)
        return replace(note, severity=min(limit, note.severity)) if limit else None


class Suspects:
    """Iterates over the differences between ``taken`` and ``stored``.

    Args:
        numbers: of :func:`restored_numbers`.
        later_launch: the user may have changed the program or its inputs.
        same_process: it has rolled back in place.
        resized: the number of ranks has changed, and with it what the set-up gives each rank.
        found: the values that ftrain has saved unasked, each with whether it was restored.
    """

    def __init__(
        self,
        taken: Taken,
        stored: Mapping[int, Stored],
        numbers: Collection[tuple[str, int]],
        *,
        later_launch: bool,
        same_process: bool,
        resized: bool,
        found: Mapping[Key, bool],
    ) -> None:
        self._taken, self._stored, self._look = taken, stored, taken.look
        self._later_launch, self._same_process = later_launch or resized, same_process
        self.logged: list[str] = []  # lost values that reach only logs, once it has iterated
        self._numbers, self._found = set(numbers), found
        self._differing: list[tuple[Entry, Reading, Stored]] = []
        self._digests = set(map(short_digest, taken.readings))
        for entry, now in zip(taken.entries, taken.readings, strict=True):
            then = stored.get(label_digest(entry.label))
            if entry.role is Role.STATE:
                self._numbers.add((_last_name(entry), short_digest(now)))
            unread = now.holds & (_PARTLY_READ | Holds.ITERATORS) and not found.get(entry.key)
            if then is not None and (then.digest != short_digest(now) or unread):
                self._differing.append((entry, now, then))
        roles = (
            entry.role for entry, now, then in self._differing if then.digest != short_digest(now)
        )
        self._edited = resized or Role.PROGRAM in roles
        homes = {self._module_of(entry.key) for entry, _, _ in self._differing}
        modules = {name: one for name, one in taken.modules.items() if name in homes}
        changed = (
            one.key for one, now, then in self._differing if then.digest != short_digest(now)
        )
        modules |= modules_to_read(taken.look, changed)
        self._script = ScriptAnalysis(taken.look, {**taken.look.modules, **modules})
        self._bookkeeping = Bookkeeping(self._script)

    def __iter__(self) -> Iterator[Suspect]:
        for scope, name in () if self._same_process else self._script.loop_counters():
            counter = Finding(name, None, scope, counts_loop=True)
            yield Suspect(self._note(Severity.LOST, counter))
        for key, value in self._look.values.items():
            if is_queue(value) and self._script.takes_from(self._script.name(key)):
                yield Suspect(self._note(Severity.UNKNOWN, self._finding(key)))
        for entry, now, then in (*self._differing, *self._missing_attributes()):
            if (suspect := self._judge(entry, now, then)) is None:
                continue
            if self._found.get(self._look.own_key(entry.key)) is False:  # as was announced
                yield Suspect(Note(Severity.CHANGED, suspect.note.subject))
                continue
            if self._is_declared_harmless(entry.key) and not now.holds & Holds.ARRAYS:
                suspect = replace(
                    suspect, declared=None if self._same_process else Severity.POSSIBLE
                )
            if attribute := self._as_bookkeeping(entry, now, then):
                suspect = replace(suspect, watched=attribute)
            if _is_flag(then) and self._is_optimizers_set_up(entry):
                suspect = replace(suspect, if_rebuilt=None)
            yield replace(suspect, is_flag=_is_flag(then))

    def _is_optimizers_set_up(self, entry: Entry) -> bool:
        """Whether it is a flag that a library's optimizer leaves out of its own way to resume.

        A class that defines ``load_state_dict`` says what a new process needs, as bitsandbytes'
        optimizers do.  One that inherits torch's may just have forgotten its flag.
        """
        home = entry.key[0]
        holder = self._look.held_objects.get(home) or self._look.owners.get(home)
        if holder is None or entry.item or not isinstance(holder.value, torch.optim.Optimizer):
            return False
        kinds = own_classes(type(holder.value))
        if any(is_scripts(module_of(one)) for one in kinds):
            return False
        return any("load_state_dict" in class_members(one) for one in kinds)

    def _as_bookkeeping(self, entry: Entry, now: Reading, then: Stored) -> Attribute | None:
        """The attribute, if training has changed it and the code shows no use of it in training."""
        if entry.role is Role.HELD:
            kind: type | None = type(self._look.held_objects[entry.key[0]].value)
        else:
            kind = self._finding(entry.key).kind if entry.role is Role.VALUE else None
        # Code may reach those in other ways than through the attribute.
        is_shared = now.holds & (Holds.ARRAYS | Holds.GENERATORS | Holds.ITERATORS)
        if kind is None or is_shared or then.digest == then.first:
            return None
        return (kind, entry.key[1]) if self._bookkeeping.covers(kind, entry.key[1]) else None

    def _note(self, severity: Severity, finding: Finding, item: str = "", other: str = "") -> Note:
        saving = advice_for(finding, self._script)
        return UnsavedNote(severity, saving.subject + item, other, saving=saving)

    def _is_declared_harmless(self, key: Key) -> bool:
        """Whether it is a variable of the loop with a leading ``_``, as for a rollback in place."""
        scope, name = key
        on_stack = any(
            scope in (one.scope, one.scope.partition(":")[0]) for one in self._look.loops
        )
        return on_stack and name.startswith("_")

    def _missing_attributes(self) -> Iterator[tuple[Entry, Reading, Stored]]:
        """The attributes that training had added to an object.  Only the source has their names."""
        if all(one.first for one in self._stored.values()):
            return
        assigned: dict[str, list[str]] = {}
        for home, name in self._script.program.bindings:
            assigned.setdefault(home, []).append(name)
        for key, owner in self._look.owners.items():
            for name in {
                *assigned.get(".", ()),
                *assigned.get(f".{self._script.family(owner)}", ()),
            }:
                then = self._stored.get(label_digest(label := f"{owner.label}.{name}"))
                known = (key, name) in self._look.values or (key, name) in self._look.covered
                if then is not None and not known and not then.first:
                    role = Role.DATA if key in self._look.data else Role.VALUE
                    yield Entry(label, role, None, (key, name)), Reading(), then

    def _judge(self, entry: Entry, now: Reading, then: Stored) -> Suspect | None:
        differs, trained = then.digest != short_digest(now), then.digest != then.first
        if then.digest == digest_of(Missing.LAZY_IMPORT):
            return None
        if entry.value is Missing.LAZY_IMPORT:
            return self._lazy_import(entry, now, then)
        if entry.role in (Role.VALUE, Role.DATA):
            return self._value(entry, now, then)
        note, limits = None, dict[str, Any]()
        if not differs:
            return None
        if entry.role is Role.HELD:
            return self._held(entry, now, then)
        if entry.role is Role.BUFFER:
            return self._buffer(entry, now, then)
        if entry.role is Role.POSITION:
            note = self._position(entry) if short_digest(now) == then.first else None
        elif entry.role is Role.PROGRAM:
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
            note = self._generator(entry)
            limits = {"if_unused": Severity.UNKNOWN}  # it may serve only a library's retries
        return (
            Suspect(note, entry.label, then.digest, short_digest(now), **limits) if note else None
        )

    def _setting(self, entry: Entry, trained: bool) -> Note | None:
        name = entry.key[1]
        if not trained:
            changed = self._later_launch and self._edited
            return Note(Severity.CHANGED, entry.label) if changed else None
        if name == "training":  # train() and eval() set it, and the next step may call them
            return Note(Severity.POSSIBLE, entry.label, "call train() or eval() in every step")
        levels = self._script.levels
        if (".", name) not in self._script.program.bindings:  # the library's own bookkeeping
            return None
        always_set = levels and (".", name) in levels[0].always_set
        saving = Remedy(entry.label, entry=".".join(entry.label.split(".")[-2:]))
        severity = Severity.POSSIBLE if always_set else Severity.LOST
        return UnsavedNote(severity, entry.label, "set it from the step number", saving=saving)

    def _generator(self, entry: Entry) -> Note:
        """The note for a lost RNG, named after a value, a library's global or a layer attribute."""
        look, root = self._look, entry.key[1]
        subject, (home, _, name) = f"the random generator in {root}", root.rpartition(".")
        for key, value in look.values.items():
            if key[1] == root and _is_kept_with(entry.value, value):
                saving = advice_for(self._finding(key), self._script)
                return UnsavedNote(Severity.LOST, subject, saving=saving)
        holders: list[tuple[str, object]] = [(f"{home}:{name}", sys.modules.get(home))]
        holders += ((f"{type(one).__name__}.{name}", one) for one in look.layers)
        for setting, holder in holders:
            if _is_kept_with(entry.value, attributes(holder).get(name)):
                return UnsavedNote(Severity.LOST, subject, saving=Remedy(subject, entry=setting))
        return Note(Severity.LOST, subject, _GENERATOR_REMEDY)

    def _position(self, entry: Entry) -> Note | None:
        """Judge a generator that is back where it was before the saved process's first step."""
        name = self._script.name(entry.key)
        if not entry.value or name is None or name in self._script.derived:
            return None  # one that has not started may yet go to the restored position
        if self._is_private(entry.key) or self._is_only_logged(entry.key, name):
            return None
        return self._note(Severity.LOST, self._finding(entry.key)) if self._is_read(name) else None

    def _buffer(self, entry: Entry, now: Reading, then: Stored) -> Suspect | None:
        """Judge a non-persistent buffer.  One that a step does not read may serve a later step."""
        script, name = self._script, entry.key[1]
        if entry.key in self._look.values and script.name(entry.key) in script.program.bindings:
            return None  # the script has given it to the model, so it is judged as an attribute
        kind = next((type(one) for one in self._look.layers if id(one) == entry.key[0]), None)
        if kind is None:  # the layer has left the model
            return None
        if_written = Severity.LOST
        if then.digest == then.first:
            severity = Severity.CHANGED if self._edited and self._later_launch else Severity.LOST
            note = Note(severity, entry.label, _BUFFER_REMEDY)
        else:
            saving = Remedy(entry.label, entry=f"{kind.__name__}.{name}")
            note = UnsavedNote(Severity.LOST, entry.label, saving=saving)
            if reads_own_writes(kind, name) is False:
                if_written = Severity.POSSIBLE
        suspect = Suspect(note, entry.label, then.digest, short_digest(now), if_written=if_written)
        if note.severity is Severity.CHANGED:
            return suspect
        return replace(suspect, watched=(kind, name), if_unread=Severity.UNKNOWN)

    def _held(self, entry: Entry, now: Reading, then: Stored) -> Suspect | None:
        """Judge an attribute of a library's object."""
        script, (label, name), digest = self._script, entry.key, short_digest(now)
        held = self._look.held_objects[label]
        key = id(held.value), name
        by_script = key in self._look.values and script.name(key) in script.program.bindings
        if by_script or (now.holds and _is_timer(entry, now)) or not script.may_use(held):
            return None
        finding = Finding(name, entry.value, held=held, unstorable=then.unstorable)
        if then.digest == then.first:  # paths and ids differ between processes
            lost = now.holds & Holds.ARRAYS and not self._edited
            return Suspect(self._note(Severity.LOST, finding, "", _SET_UP_REMEDY)) if lost else None
        reseeded = now.holds & Holds.GENERATORS and digest != then.first
        note = self._note(Severity.UNKNOWN if reseeded else Severity.LOST, finding)
        is_scratch = reads_own_writes(type(held.value), name) is False
        if_written = Severity.POSSIBLE if is_scratch else Severity.LOST
        if_rebuilt = _if_rebuilt(entry, then, if_written)
        return Suspect(note, entry.label, then.digest, digest, if_rebuilt, if_written)

    # ---- variables and attributes

    def _value(self, entry: Entry, now: Reading, then: Stored) -> Suspect | None:
        script, name = self._script, self._script.name(entry.key)
        finding = replace(self._finding(entry.key), unstorable=then.unstorable)
        digest = short_digest(now)
        subject = name_of(finding) + entry.item
        if self._is_private(entry.key) or self._is_timer(entry, now, name):
            return None
        if self._is_only_logged(entry.key, name):
            self._note_logged(entry, digest, then, name)
            return None
        if name is not None and _is_flag(then) and script.follows_process(name):
            return None
        if name is None:  # there is no source
            return Suspect(Note(Severity.POSSIBLE, subject)) if then.digest != then.first else None
        if self._is_librarys(entry.key, name) or self._has_gone_on(entry, digest, then, name):
            return None
        severity, limits = None, dict[str, Any]()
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
            elif then.digest == then.first and self._is_carried(name)[0]:
                # The change may be in the unread part.  In a registry it would show in the length.
                written = script.may_change(name, from_elsewhere=bool(now.holds & Holds.ARRAYS))
                severity = Severity.UNKNOWN if written else None
        elif then.digest == then.first:
            return self._set_up(entry, now, then, name, finding)
        elif self._has_moved(entry.key, now, then):
            return None
        elif not (script.ends_steps_itself and name in script.derived):
            carried, limits["if_written"] = self._is_carried(name)
            reseeded = now.holds & Holds.GENERATORS and digest != then.first
            severity = (Severity.UNKNOWN if reseeded else Severity.LOST) if carried else None
            limits["if_rebuilt"] = _if_rebuilt(entry, then, limits["if_written"])
        if severity is None:
            return None
        note = self._note(severity, finding, entry.item)
        if _is_flag(then) and script.influence.may_stop(name):  # keeping it may stop each launch
            note = Note(min(severity, Severity.POSSIBLE), subject)
        was_restored = (_last_name(entry), then.digest) in self._numbers
        if was_restored and finding.owner is not None and finding.owner.saved:
            note = Note(severity, subject, _CHANGED_SINCE_REMEDY)
        return Suspect(note, entry.label, then.digest, digest, **limits)

    def _lazy_import(self, entry: Entry, now: Reading, then: Stored) -> Suspect | None:
        """Judge a variable whose lazy import only the saved process has resolved."""
        name = self._script.name(entry.key)
        if name is None or not self._script.may_change(name, from_elsewhere=False):
            return None
        # The source may mislead: `np.append(...)` reads like a change of `np`.
        suspect = self._value(entry, now, then) if then.digest != then.first else None
        return suspect and replace(suspect, if_rebuilt=None, if_unused=Severity.POSSIBLE)

    def _set_up(
        self, entry: Entry, now: Reading, then: Stored, name: Name, finding: Finding
    ) -> Suspect | None:
        """Judge a value that training does not change, but that this set-up has made different."""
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
        note = self._note(severity, finding, entry.item, _SET_UP_REMEDY)
        return Suspect(note, entry.label, then.digest, short_digest(now))

    def _is_timer(self, entry: Entry, now: Reading, name: Name | None) -> bool:
        influence = self._script.influence
        if name is None or name not in self._script.program.bindings:
            return _is_timer(entry, now)
        if name in influence.timers and not entry.item and not now.holds & ~_SCALARS:
            return True
        return _is_time_of_day(entry.value) or (
            _is_timer(entry, now) and self._script.may_be_timed(name)
        )

    def _is_only_logged(self, key: Key, name: Name | None) -> bool:
        owner, script = self._look.owners.get(key[0]), self._script
        if name is not None and name not in script.influence.relevant:
            return True
        return owner is not None and script.is_only_logged(owner)

    def _note_logged(self, entry: Entry, digest: int, then: Stored, name: Name | None) -> None:
        script, owner = self._script, self._look.owners.get(entry.key[0])
        if entry.role is not Role.VALUE or then.digest in (digest, then.first) or name is None:
            return
        if name in script.derived or self._has_gone_on(entry, digest, then, name):
            return
        if self._is_read(name) and all(self._is_carried(name)):
            is_meter = owner is not None and owner.path and script.is_only_logged(owner)
            self.logged.append(
                owner.path if owner and is_meter else name_of(self._finding(entry.key))
            )

    def _is_librarys(self, key: Key, name: Name) -> bool:
        """Whether it is an attribute that a library's class has, and the source never assigns."""
        owner = self._look.owners.get(key[0])
        of_library = owner is not None and name[0].startswith(".") and not is_plain(owner.value)
        return of_library and name not in self._script.program.bindings

    def _has_gone_on(self, entry: Entry, digest: int, then: Stored, name: Name) -> bool:
        """Whether it is a restored counter that the loop advances before ``begin_step()``."""
        script = self._script
        if (_last_name(entry), then.digest) not in self._numbers or digest == then.first:
            return False
        return script.ends_steps_itself and any(name in one.updated for one in script.levels)

    def _is_private(self, key: Key) -> bool:
        """Whether it is a trainer's own, or in a variable that does not last."""
        owner, script = self._look.owners.get(key[0]), self._script
        if self._module_of(key).partition(".")[0] in _ADAPTED:
            return True
        variable = key if owner is None else owner.variable
        if variable is None or key[0] in self._look.saved:
            return False
        if variable[0] in script.inside_step:
            return True
        name = script.name(variable)
        if owner is None or name is None or variable[1] == "self" or is_code(owner):
            return False
        replaced = any(name in level.may_set for level in script.levels[:1])
        return replaced and not self._is_read(name)

    def _has_moved(self, key: Key, now: Reading, then: Stored) -> bool:
        """Whether the script now has the value under another name, and no longer uses this one.
        That is so for the default in ``session.state.setdefault(key, default)``."""
        owner = self._look.owners.get(key[0])
        variable = key if owner is None else owner.variable
        name = self._script.name(variable) if variable is not None else None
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

    def _module_of(self, key: Key) -> str:
        if (owner := self._look.owners.get(key[0])) is None:
            return str(key[0])
        if type(owner.value) is FunctionType:
            return module_of_function(owner.value)
        return module_of(owner.value if is_code(owner) else type(owner.value))

    def _finding(self, key: Key) -> Finding:
        (home, name), value = key, self._look.values.get(key)
        if (owner := self._look.owners.get(home)) is None:
            return Finding(name, value, home, elsewhere=home in self._taken.modules)
        if type(function := owner.value) is FunctionType and name in closure_cells(function):
            return Finding(name, value, closure_scope(function), elsewhere=True)
        return Finding(name, value, "", owner, is_new=key not in self._look.values)


def restored_numbers(run: RunState) -> set[tuple[str, int]]:
    """The names and digests of the numbers in the registered objects and in those they hold."""
    found, pending = set[tuple[str, int]](), list(run.training.objects.values())
    seen = set(map(id, pending))
    for one in islice(pending, _OBJECTS_MAX):
        held = attributes(one) if own_classes(type(one)) or is_plain(one) else {}
        found |= {(k, digest_of(v)) for k, v in held.items() if type(v) is int or type(v) is float}
        for part in (*held.values(), *items(one, _ITEMS_MAX)[1]):
            if not (is_atom(part) or id(part) in seen or issubclass(type(part), torch.nn.Module)):
                seen.add(id(part))
                pending.append(part)
    return found


def _is_kept_with(generator: Any, value: Any) -> bool:
    """Whether keeping ``value`` saves the generator, or a tracker of generators' states."""
    parts = kept_parts(value) if is_kept_in_parts(value) else ()
    return any(source_of(one) is generator for one in (value, *(part for *_, part in parts)))


def _is_flag(then: Stored) -> bool:
    return then.digest in (digest_of(True), digest_of(False))


def _if_rebuilt(entry: Entry, then: Stored, if_written: Severity | None) -> Severity | None:
    """What it means if the first step brings the stored value back.  A counter may, by chance."""
    # A flag that the object lacks so far, or has only from its class, is no cache.
    initial = False if entry.value is None and _is_flag(then) else entry.value
    if initial is None or if_written is None:  # it is built on first use
        return None
    if is_atom(initial) and Guesses.CACHE.search(_last_name(entry)):
        return None
    fills_itself = issubclass(type(initial), bool | dict | torch.nn.Module)
    return Severity.POSSIBLE if fills_itself else if_written


def _last_name(entry: Entry) -> str:
    return re.split(r"\['", entry.item)[-1].removesuffix("']") or entry.key[1]


def _is_time_of_day(value: object) -> bool:
    return type(value) is float and is_near_now(value)


def _is_timer(entry: Entry, now: Reading) -> bool:
    """Whether the value is named like a time, or is the time of day."""
    by_name = not now.holds & ~_SCALARS and names_time(_last_name(entry))
    return by_name or _is_time_of_day(entry.value)
