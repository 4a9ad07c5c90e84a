"""Lets the ranks of one replica group agree on values, through the group's TCPStore.

The fleet treats a group as one member, but each rank has its own connection, and hears of a change
at its own time.  So whatever the ranks must do alike is settled here.  These are not collectives of
a process group, so they also work in a background thread and don't wait for a GPU.

A *formation* is one generation of the group: one start of its ranks, with a new, empty store.
"""

from __future__ import annotations

import time
from collections import Counter
from datetime import timedelta
from typing import Any

import torch.distributed

from ftrain.comms.errors import FleetLeftError, PeerLostError
from ftrain.comms.transport.addresses import parse_address

torch_store: Any = torch.distributed  # untyped, because its store classes lack annotations
_TIMEOUT = timedelta(seconds=60)  # to connect, and for another rank to set a key
_NO_TIMEOUT = timedelta(days=20)  # about the longest timeout that the store accepts
_VALUE_BYTES_MAX = 4 << 20  # the store refuses a value of 8 MiB


class Formation:
    """One rank's client of its group's TCPStore, whose host:port is ``store``.

    ``FleetConnection`` and ``Leader`` each own one.  A group of one rank needs no store.  The
    constructor and all methods raise PeerLostError if the store is gone, or if a rank that they
    wait for does not arrive in time.
    """

    def __init__(self, store: str, rank: int, ranks: int) -> None:
        self._rank = rank
        self._ranks = ranks
        self._store: Any = None
        self._local_counts: Counter[str] = Counter()  # for count(), if there is no store
        if ranks > 1:
            host, port = parse_address(store)
            try:
                client = torch_store.TCPStore(host, port, is_master=False, timeout=_TIMEOUT)
            except RuntimeError as error:
                raise PeerLostError(f"the group's store at {store}: {_first_line(error)}") from None
            self._store = torch_store.PrefixStore("ftrain/fleet", client)

    def incarnation(self) -> int:
        """Return a number that is equal on all ranks, and higher than in any earlier generation.

        It is rank 0's clock, and lets the fleet tell a restarted group from its predecessor.
        """
        now_ns = str(time.time_ns())
        return int(self._broadcast("incarnation", now_ns, source=0))

    def addresses(self, own: str) -> list[str]:
        """All-gather the ranks' addresses, of which this rank's is ``own``, in rank order."""
        return [self._broadcast(f"address{rank}", own, source=rank) for rank in range(self._ranks)]

    def members(self, own: tuple[int, ...]) -> tuple[int, ...]:
        """Return rank 0's list of the fleet's members; ``own`` is this rank's list.

        The lists can differ, because a member may be lost after only some ranks have read theirs.
        """
        text = self._broadcast("members", " ".join(map(str, own)), source=0)
        return tuple(map(int, text.split()))

    def first_value(self, key: str, own: str) -> str:
        """Return the ``own`` value of the first rank to call this with ``key``, without waiting."""
        if self._store is None:
            return own
        try:
            value: bytes = self._store.compare_set(key, "", own)
            return value.decode()
        except RuntimeError as error:
            raise _store_lost(error) from None

    def count(self, key: str, add: int = 0) -> int:
        """Add to the counter ``key``, which the group's ranks share, and return its new value."""
        if self._store is None:
            self._local_counts[key] += add
            return self._local_counts[key]
        try:
            return int(self._store.add(key, add))
        except RuntimeError as error:
            raise _store_lost(error) from None

    def publish(self, key: str, message: bytes) -> None:
        """Send a non-empty message to all other ranks, each of which must :meth:`receive` it once.

        The message is stored in parts, and each part's first byte says whether another follows.
        """
        parts = [
            message[n : n + _VALUE_BYTES_MAX] for n in range(0, len(message), _VALUE_BYTES_MAX)
        ]
        try:
            for number, part in enumerate(parts):
                more = number + 1 < len(parts)
                self._store.set(f"{key}/{number}", bytes([more]) + part)
        except RuntimeError as error:
            raise _store_lost(error) from None

    def receive(self, key: str) -> bytes:
        """Return the message that another rank publishes under ``key``, however long that takes."""
        message = b""
        more = True
        number = 0
        try:
            while more:
                name = f"{key}/{number}"
                number += 1
                self._store.wait([name], _NO_TIMEOUT)
                value = self._store.get(name)
                message += value[1:]
                more = value[0]
                # The last reader deletes the part, so that the store does not grow.
                if self._store.add(f"{name}/read", 1) == self._ranks - 1:
                    self._store.delete_key(name)
                    self._store.delete_key(f"{name}/read")
        except RuntimeError as error:
            raise _store_lost(error) from None
        return message

    def require_equal(self, what: str, own: int) -> None:
        """All-gather a number of each rank, and raise FleetLeftError unless all are equal.

        The ranks call this while they join, with the step of the state that each has found.
        ``what`` names the number, in the store's keys and in the error.
        """
        values = [
            self._broadcast(f"{what}{rank}", str(own), source=rank) for rank in range(self._ranks)
        ]
        if len({*values}) > 1:
            raise FleetLeftError(
                f"the ranks of this replica group have states of different {what}s, because others"
                f" were lost as it came ({', '.join(values)}): it has to begin again"
            )

    def _broadcast(self, key: str, value: str, source: int) -> str:
        """Return the ``value`` of rank ``source`` on every rank, once that rank has set it."""
        if self._store is None:
            return value
        try:
            if source == self._rank:
                self._store.set(key, value)
            stored: bytes = self._store.get(key)
            return stored.decode()
        except RuntimeError as error:
            reason = _first_line(error)
            raise PeerLostError(f"rank {source} of this replica group: {reason}") from None


def _store_lost(error: RuntimeError) -> PeerLostError:
    """Return the error to raise when an operation of the store has failed with ``error``."""
    return PeerLostError(f"the store of this replica group: {_first_line(error)}")


def _first_line(error: RuntimeError) -> str:
    """Return the error's message, without the stack trace that torch appends."""
    return str(error).splitlines()[0]
