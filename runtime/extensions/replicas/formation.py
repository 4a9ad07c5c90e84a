"""What the ranks of a replica group have to agree on before they are one member of a fleet."""

from __future__ import annotations

import time
from collections import Counter
from datetime import timedelta
from typing import Any

import torch.distributed

from ftrain.comms.errors import FleetLeftError, PeerLostError
from ftrain.comms.transport.addresses import parse_address

torch_store: Any = torch.distributed  # whose stores have no types
_TIMEOUT = timedelta(seconds=60)
_NO_TIMEOUT = timedelta(days=20)  # about the longest that the store takes
_VALUE_BYTES_MAX = 4 << 20  # the store refuses 8 MiB


class Formation:
    """A rank's client of its group's ``store`` (host:port), which is new in each generation.

    A single rank needs no store.  All methods raise PeerLostError if the others don't arrive.
    """

    def __init__(self, store: str, rank: int, ranks: int) -> None:
        self._rank, self._ranks = rank, ranks
        self._store: Any = None
        self._counts: Counter[str] = Counter()  # of a single rank
        if ranks > 1:
            host, port = parse_address(store)
            try:
                client = torch_store.TCPStore(host, port, is_master=False, timeout=_TIMEOUT)
            except RuntimeError as error:
                raise PeerLostError(f"the group's store at {store}: {_first(error)}") from None
            self._store = torch_store.PrefixStore("ftrain/fleet", client)

    def incarnation(self) -> int:
        """A number that is equal on all ranks, and higher than in every formation before."""
        now = str(time.time_ns())
        return int(self._told("incarnation", now, by=0))

    def addresses(self, own: str) -> list[str]:
        """The addresses of all ranks, in order."""
        return [self._told(f"address{rank}", own, by=rank) for rank in range(self._ranks)]

    def members(self, own: tuple[int, ...]) -> tuple[int, ...]:
        """The fleet's members as rank 0 sees them: one may be lost between two ranks' looks."""
        return tuple(map(int, self._told("members", " ".join(map(str, own)), by=0).split()))

    def first_value(self, key: str, own: str) -> str:
        """The ``own`` value of whichever rank calls this first with ``key``."""
        if self._store is None:
            return own
        try:
            found: bytes = self._store.compare_set(key, "", own)
            return found.decode()
        except RuntimeError as error:
            raise PeerLostError(f"the store of this replica group: {_first(error)}") from None

    first_word = first_value  # its released name

    def count(self, key: str, add: int = 0) -> int:
        """Add to a counter of the group's ranks, and return it."""
        if self._store is None:
            self._counts[key] += add
            return self._counts[key]
        try:
            return int(self._store.add(key, add))
        except RuntimeError as error:
            raise PeerLostError(f"the store of this replica group: {_first(error)}") from None

    def publish(self, key: str, message: bytes) -> None:
        """Send a message to all other ranks, which each :meth:`receive` it once."""
        parts = [
            message[n : n + _VALUE_BYTES_MAX] for n in range(0, len(message), _VALUE_BYTES_MAX)
        ]
        try:
            for number, part in enumerate(parts):
                self._store.set(f"{key}/{number}", bytes([number + 1 < len(parts)]) + part)
        except RuntimeError as error:
            raise PeerLostError(f"the store of this replica group: {_first(error)}") from None

    def receive(self, key: str) -> bytes:
        """Wait for :meth:`publish`, however long it takes.  The last reader deletes the message."""
        message, more, number = b"", True, 0
        try:
            while more:
                name, number = f"{key}/{number}", number + 1
                self._store.wait([name], _NO_TIMEOUT)
                value = self._store.get(name)
                message, more = message + value[1:], value[0]
                if self._store.add(f"{name}/read", 1) == self._ranks - 1:
                    self._store.delete_key(name)
                    self._store.delete_key(f"{name}/read")
        except RuntimeError as error:
            raise PeerLostError(f"the store of this replica group: {_first(error)}") from None
        return message

    def require_equal(self, what: str, own: int) -> None:
        """Wait for every rank's number; raises FleetLeftError unless all are equal."""
        said = [self._told(f"{what}{rank}", str(own), by=rank) for rank in range(self._ranks)]
        if len({*said}) > 1:
            raise FleetLeftError(
                f"the ranks of this replica group have states of different {what}s, because others"
                f" were lost as it came ({', '.join(said)}): it has to begin again"
            )

    def _told(self, key: str, value: str, by: int) -> str:
        """The ``value`` of rank ``by``, on every rank."""
        if self._store is None:
            return value
        try:
            if by == self._rank:
                self._store.set(key, value)
            found: bytes = self._store.get(key)
            return found.decode()
        except RuntimeError as error:
            raise PeerLostError(f"rank {by} of this replica group: {_first(error)}") from None


def _first(error: RuntimeError) -> str:
    """The error message, without the stack trace that torch appends."""
    return str(error).splitlines()[0]
