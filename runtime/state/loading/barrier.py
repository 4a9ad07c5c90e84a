"""Keeps ranks out of collectives while another rank is still restoring.

A collective ends at the process group's timeout, so they wait in the group's store instead, for as
long as some restore advances.  The barrier only delays: when a rank fails, the store is lost or
nothing advances, all ranks go on, and their next collective fails or times out as usual.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import timedelta
from enum import Enum, auto
from typing import Any

from ftrain.comms.errors import RestoreError

_REPORTS = 8  # of one rank's progress within the timeout, at most
_TIMEOUT_S_MAX = 7 * 24 * 3600.0  # a store's timeout overflows after 24 days


class Point(Enum):
    """Where a slow part of a restore ends, and collectives may follow."""

    COMPARED = auto()  # each rank knows whether it has the part of the model that it had
    OPENED = auto()  # a rebuild is over; the script's load_state_dict methods follow
    FILLED = auto()  # the tensors are read; the methods that need them follow
    TRIED = auto()  # ranks that choose their own checkpoint vote on it
    LOADED = auto()  # DDP's buckets, a framework's gathers and the script follow
    CONFIRMED = auto()  # rank 0 has seen its loop begin a step, or end without one


class RestoreBarrier:
    """One rank's waits in one restore.  Each takes two requests to the store.

    Args:
        store: a torch store of all ranks; None: there is no rank to wait for.
        name: of the restore, equal on all ranks and new to the store.
        timeout_s: a wait ends after a period of this length in which no restore has advanced.
        waiting: makes the context of each wait.
    """

    def __init__(
        self,
        store: Any = None,
        ranks: int = 1,
        name: str = "",
        timeout_s: float = _TIMEOUT_S_MAX,
        waiting: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        self.name = name
        self._store, self._ranks, self._waiting = store, ranks, waiting
        self._timeout_s = min(timeout_s, _TIMEOUT_S_MAX)
        self._reported_s = time.monotonic()
        self._exchanges = 0

    def wait(self, point: Point) -> None:
        """Return when all ranks have reached ``point``, or there is no use in waiting."""
        if self._store is not None:
            self._wait(point.name)

    def has_any_changed(self, changed: bool) -> bool:
        """Whether any rank's part of the model has ``changed``.  All ranks ask, once in a restore.

        If so, they go on to :meth:`distribute`, so this raises RestoreError if a rank is missing.
        """
        if self._store is None:
            return changed
        key = self._key("changed")
        with suppress(RuntimeError):
            if changed:
                self._store.set(key, "1")
            self.wait(Point.COMPARED)
            changed = self._store.check([key])
            if changed and self._store.add(self._key("COMPARED/count"), 0) >= self._ranks:
                return True
        if changed:
            raise RestoreError(
                "the ranks could not compare their parts of the model, because one of them has "
                "failed or is stuck: see the other ranks' logs"
            )
        return False

    def exchange(self, value: bytes) -> list[bytes]:
        """The ``value`` of each rank, in any order.  Raises RestoreError if a rank is missing."""
        if self._store is None:
            return [value]
        self._exchanges += 1
        name = f"exchange{self._exchanges}"
        keys = [self._key(f"{name}/{number}") for number in range(self._ranks)]
        with suppress(RuntimeError):
            self._store.set(keys[self._store.add(self._key(f"{name}/next"), 1) - 1], value)
            self._wait(name)
            if self._store.check(keys):
                return [bytes(self._store.get(key)) for key in keys]
        raise RestoreError(
            "the ranks could not compare their data after the resize, because one of them has "
            "failed or is stuck: see the other ranks' logs"
        )

    def distribute(
        self, rank: int, value: bytes, decide: Callable[[list[bytes]], list[bytes]]
    ) -> bytes:
        """This rank's part of what rank 0 makes of all ranks' values.

        Like a collective, it has no timeout of its own: the script may run for long before it.
        """
        if self._store is None:
            return decide([value])[0]
        self._exchanges += 1
        name = f"exchange{self._exchanges}"
        values = [self._key(f"{name}/value{number}") for number in range(self._ranks)]
        replies = [self._key(f"{name}/reply{number}") for number in range(self._ranks)]
        forever = timedelta(seconds=_TIMEOUT_S_MAX)
        with self._waiting():
            self._store.set(values[rank], value)
            if rank == 0:
                self._store.wait(values, forever)
                decided = decide([bytes(one) for one in self._store.multi_get(values)])
                self._store.multi_set(replies, decided)
            self._store.wait([replies[rank]], forever)
            return bytes(self._store.get(replies[rank]))

    def _wait(self, name: str) -> None:
        with self._waiting(), suppress(RuntimeError):
            if self._store.add(self._key(f"{name}/count"), 1) == self._ranks:
                self._store.set(self._key(name), "1")
            reports = 0
            while not self._is_released(name):
                before, reports = reports, self._store.add(self._key("progress"), 0)
                if reports == before:
                    self.release(*Point)
                    return

    def connects(self, ranks: int) -> bool:
        """Whether :meth:`share` reaches all of so many ranks."""
        return self._ranks == ranks

    def share(self, decide: Callable[[], bytes], *, first: bool) -> bytes:
        """What the ``first`` rank decides, once all have opened the state; empty if it failed."""
        if self._store is None:
            return decide()
        key, value = self._key("decision"), decide() if first else b""
        with suppress(RuntimeError):
            if first:
                self._store.set(key, value)
            self.wait(Point.OPENED)
            if not first and self._store.check([key]):
                value = bytes(self._store.get(key))
        return value

    def announce(self, point: Point, decide: Callable[[], bytes], *, first: bool) -> bytes:
        """Like :meth:`share`, but the ``first`` rank does not wait for the others."""
        if self._store is None:
            return decide()
        key = self._key(f"{point.name}/decision")
        if not first:
            self.wait(point)
            with suppress(RuntimeError):
                return bytes(self._store.get(key)) if self._store.check([key]) else b""
            return b""
        try:
            value = decide()
            with suppress(RuntimeError):
                self._store.set(key, value)
        finally:
            self.release(point)
        return value

    def release(self, *points: Point) -> None:
        """Let all ranks pass ``points``, whoever is missing."""
        if self._store is not None:
            with suppress(RuntimeError):
                for point in points:
                    self._store.set(self._key(point.name), "1")

    def report_progress(self) -> None:
        """This rank's restore advances."""
        now_s = time.monotonic()
        if self._store is not None and now_s - self._reported_s > self._timeout_s / _REPORTS:
            self._reported_s = now_s
            with suppress(RuntimeError):
                self._store.add(self._key("progress"), 1)

    def _is_released(self, name: str) -> bool:
        try:
            self._store.wait([self._key(name)], timedelta(seconds=self._timeout_s))
        except RuntimeError:
            return False
        return True

    def _key(self, what: str) -> str:
        return f"ftrain/restore/{self.name}/{what}"
