"""Lets rank 0 of a replica group act for all of its ranks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import msgspec

from ftrain.comms.errors import (
    FleetLeftError,
    PeerLostError,
    RunEndedError,
    SessionError,
    UsageError,
)
from ftrain.runtime.extensions.replicas.formation import Formation

_T = TypeVar("_T")
_RELAYED = (RunEndedError, FleetLeftError, SessionError, UsageError, TimeoutError, PeerLostError)


class Leader:
    """Shares rank 0's results through the group's ``store`` (host:port), unless ``ranks`` is 1.

    A collective could time out while rank 0 waits for other groups, and would wait for a GPU.
    """

    def __init__(self, store: str, rank: int, ranks: int) -> None:
        self.leads = ranks == 1 or rank == 0
        self._formation = Formation(store, rank, ranks) if ranks > 1 else None
        self._count = 0

    def decide(self, call: Callable[[], _T], kind: Any) -> _T:
        """Call it on rank 0.  All ranks return its result, of type ``kind``, or raise its error."""
        if self._formation is None:
            return call()
        if not self.leads:
            self._count += 1
            message = self._formation.receive(f"leader/{self._count}")
            if message[0]:
                raise _RELAYED[message[0] - 1](message[1:].decode())
            decoded: _T = msgspec.msgpack.decode(message[1:], type=kind)
            return decoded
        try:
            result = call()
        except _RELAYED as error:
            self.fail(error)
            raise
        self._publish(b"\0" + msgspec.msgpack.encode(result))
        return result

    def fail(self, error: Exception) -> None:
        """Rank 0 decides nothing more: ranks that wait for it raise ``error``."""
        if self._formation is not None and self.leads:
            code = next(n for n, kind in enumerate(_RELAYED, 1) if isinstance(error, kind))
            self._publish(bytes([code]) + str(error).encode())

    def _publish(self, message: bytes) -> None:
        assert self._formation is not None
        self._count += 1
        self._formation.publish(f"leader/{self._count}", message)
