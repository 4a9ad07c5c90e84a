"""Numbers the kept objects of one class, so that each gets its own values after a restart.

Objects from the set-up are identified by their order.  A restart skips the finished epochs, so the
objects that it keeps before its first batch are matched with the newest saved ones.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

from ftrain.runtime.script.objects import weak_reference


class Reference:
    """Returns ``value`` for as long as something else refers to it, and then None."""

    def __init__(self, value: object) -> None:
        try:
            self._weak: weakref.ref[Any] | None = weak_reference(value)
        except TypeError:  # a namespace, a cell, a stream, or an object with slots
            self._weak, self._value = None, value

    def __call__(self) -> Any:
        """The value, or None."""
        if self._weak is not None:
            return self._weak()
        return self._value if sys.getrefcount(self._value) > 2 else None  # ours and the argument


@dataclass(slots=True, eq=False)
class Instance:
    """An object with kept attributes."""

    reference: Reference
    id: int
    number: int
    position: int | None  # among those of the set-up; None: it was kept during training
    names: list[str] = field(default_factory=list)


@dataclass(slots=True)
class Numbering:
    """What a snapshot says about the numbers, once an object was kept during training."""

    set_up: int = 0  # the numbers below it are of the set-up
    next: int = 0
    renewed: bool = False  # objects were kept before two different batches
    in_steps: list[int] = field(default_factory=list)  # numbers of those kept inside a step


class Instances:
    """The kept objects of one class that are still in use, in the order of the ``keep`` calls."""

    def __init__(self) -> None:
        self.live: list[Instance] = []
        self.numbering: Numbering | None = None
        self._next = self._positions = 0
        self._batch: int | None = None  # before which the newest was kept
        self._pinned: list[object] = []  # of the set-up: one may only stand for another object
        self._saved: list[int] = []  # numbers that a restore has brought; later, the unused ones

    def add(self, owner: object, batch: int | None, *, in_step: bool) -> Instance:
        """Find or add ``owner``.  ``batch``: batches drawn so far; None before the loop."""
        if (known := next((o for o in self.live if o.reference() is owner), None)) is not None:
            return known
        position = self._positions if batch is None else None
        self.live.append(instance := Instance(Reference(owner), id(owner), -1, position))
        if batch is None:
            self._positions += 1
            self._pinned.append(owner)
        else:
            numbering = self.numbering = self.numbering or Numbering(self._positions)
            numbering.renewed |= self._batch not in (None, batch)
            self._pinned.clear()
        self._batch = batch or 0
        instance.number = self._saved.pop(0) if batch and self._saved else self._new_number()
        if in_step and self.numbering and instance.number not in self.numbering.in_steps:
            self.numbering.in_steps.append(instance.number)
        return instance

    def drop_unused(self) -> list[Instance]:
        """Forget those that the script no longer has, and return them."""
        unused = [one for one in self.live if one.reference() is None]
        self.live = [one for one in self.live if one not in unused]
        if self.numbering is not None:
            used = {*self._saved, *(one.number for one in self.live)}
            self.numbering.in_steps = [n for n in self.numbering.in_steps if n in used]
            self.numbering.next = self._next
        return unused

    def load(self, numbers: Collection[int], numbering: Numbering | None) -> None:
        """A restore has values for ``numbers``.  :meth:`match` follows."""
        self._saved, self.numbering, self._batch = sorted(numbers), numbering, None
        self._next = max(self._next, numbering.next if numbering else 0, *(n + 1 for n in numbers))

    def match(self, candidates: Collection[Instance]) -> list[Instance]:
        """Until the first batch: give saved numbers to ``candidates``; returns the renumbered."""
        numbering, saved = self.numbering, set(self._saved)
        set_up = {n for n in saved if numbering is None or n < numbering.set_up}
        numbers = {
            o: o.position for o in candidates if o.position is not None and o.position in set_up
        }
        free = sorted(saved.difference(set_up if numbering else numbers.values()))
        between = [n for n in free if not (numbering and n in numbering.in_steps)]
        others = [one for one in candidates if one not in numbers]
        if not between:  # an object of the set-up stands for the one that a step replaced it with
            others = [one for one in others if one.position is not None]
        numbers |= zip(reversed(others), reversed(between or free), strict=False)
        renumbered = []
        for one in self.live:
            if (number := numbers.get(one)) is None:
                number = self._new_number() if one.number in saved else one.number
            renumbered += [one] * (number != one.number)
            one.number = number
        return renumbered

    def end_matching(self, *, reenters: bool) -> tuple[list[int], bool]:
        """Returns the saved numbers that are obsolete, and whether one may have been needed.

        The others wait for an object that the script creates on first use.
        """
        numbering, used = self.numbering or Numbering(), {one.number for one in self.live}
        unused = [n for n in self._saved if n not in used and n >= numbering.set_up]
        matched = any(o.number in self._saved and o.number != o.position for o in self.live)
        between = [n for n in unused if n not in numbering.in_steps]
        obsolete = between if matched or numbering.renewed or not reenters else []
        self._saved = [n for n in unused if n not in obsolete]
        doubt = bool(obsolete) and not matched and reenters == numbering.renewed
        return obsolete, doubt or (numbering.renewed and bool(self._saved))

    def was_replaced(self, instance: Instance) -> bool:
        """Whether the saved run had dropped this object of the set-up."""
        set_up = self.numbering.set_up if self.numbering else 0
        return instance.number < set_up and instance.number not in self._saved

    def _new_number(self) -> int:
        self._next += 1
        return self._next - 1
