"""Remembers which work has kept the loop from its next step boundary for long, and when.

A stop can't wait for such work, for example an evaluation, so a snapshot is taken before it.  That
needs all ranks, although often only one does the work.  So a rank announces long work in the
process group's store.  The others have waited for it in a collective, and read the store after a
step that was slow.  Ranks that disagree meanwhile only take a snapshot that is never committed.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

import msgspec

from ftrain.runtime.base.process_group import group_store

_GRACE_SHARE = 0.25  # of launch.stop_grace_s; a stop can wait for shorter work, and still save
_LONG_S_MIN = 1.0  # or with a tiny grace period, ordinary steps would read the store
_SHORT_RUNS = 16  # in a row, after which work that once was long counts as short again
_PERIODS = 2  # for which work is expected again; the second covers one that was short or missed
_NAMES_MAX = 64  # a script may put the step into the name


class Recurrence(NamedTuple):
    """The step in which some work last took long, and the steps since the time before."""

    step: int
    period: int  # 0: it has happened once


class LongWork:
    """The long work that this rank has done or heard of, by name."""

    def __init__(self) -> None:
        self.long_s = 0.0  # work counts as long from this duration on
        self.expected: tuple[int, ...] = ()  # the steps in which long work is foreseen
        self._key = ""
        self._long: dict[str, Recurrence] = {}
        self._short_runs: dict[str, int] = {}  # since the work was last long

    def begin_generation(self, generation: int, grace_s: float) -> None:
        """Forget all work, and use this generation's key in the store."""
        self.long_s = max(grace_s * _GRACE_SHARE, _LONG_S_MIN)
        self.expected = ()
        self._key = f"ftrain/long-work/{generation}"
        self._long = {}
        self._short_runs = {}

    def is_short(self, name: str) -> bool:
        """Whether the work is known to be short.  Work that has never run is not."""
        return self._short_runs.get(name, 0) >= (_SHORT_RUNS if name in self._long else 1)

    def is_expected(self, first_step: int, steps: int) -> bool:
        """Whether long work is foreseen in one of the ``steps`` from ``first_step`` on."""
        return any(first_step <= step < first_step + steps for step in self.expected)

    @contextmanager
    def doing(self, name: str, step: int) -> Iterator[None]:
        """Time the work in the block, which runs when ``step`` steps are complete."""
        began_s = time.monotonic()
        yield
        self.done(name, step, time.monotonic() - began_s)

    def done(self, name: str, step: int, seconds: float) -> None:
        """The work has ended after ``seconds``.  If that is long, the other ranks are told."""
        if seconds < self.long_s:
            self._short_runs[name] = self._short_runs.pop(name, 0) + 1
            if len(self._short_runs) > _NAMES_MAX:
                del self._short_runs[next(iter(self._short_runs))]
            return
        self.catch_up()
        before = self._long.get(name)
        if before is not None and before.step >= step:  # another rank was first
            return
        self.load({name: (step, step - before.step if before else 0)})
        with suppress(RuntimeError):  # the store is gone, which ends the generation
            if (store := group_store()[0]) is not None:
                store.set(self._key, msgspec.json.encode(self._long))

    def catch_up(self) -> None:
        """Learn what other ranks have announced."""
        with suppress(RuntimeError):
            if (store := group_store()[0]) is not None and store.check([self._key]):
                self.load(msgspec.json.decode(store.get(self._key)))

    def state(self) -> dict[str, list[int]]:
        """What a restart needs in order to foresee the same work."""
        return {name: list(recurrence) for name, recurrence in self._long.items()}

    def load(self, state: Mapping[str, Sequence[int]]) -> None:
        """Add the entries of a :meth:`state` that are newer than those here."""
        for name, (step, period) in state.items():
            if name not in self._long or self._long[name].step < step:
                self._long[name] = Recurrence(step, period)
                self._short_runs.pop(name, None)
        newest = sorted(self._long.items(), key=lambda item: item[1])[-_NAMES_MAX:]
        self._long = dict(newest)
        periodic = [one for one in self._long.values() if one.period]
        counts = range(1, _PERIODS + 1)
        self.expected = tuple(one.step + n * one.period for one in periodic for n in counts)
