"""Lets rank 0 of a replica group act for all of its ranks.

When DiLoCo's groups differ in size (``diloco.mixed_sizes`` or ``diloco.own_pace``), only rank 0
talks to the fleet, and the other ranks need its results and errors.  These go through the group's
TCPStore.  A collective could time out while rank 0 waits for other groups, and would also wait for
the GPU.
"""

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
# The errors that rank 0 passes on.  A message's first byte is 0 before a result in msgpack, or 1
# plus an index into this tuple before an error's text.  Subclasses come before their bases.
_RELAYED = (RunEndedError, FleetLeftError, SessionError, UsageError, TimeoutError, PeerLostError)


class Leader:
    """Runs calls on rank 0, and gives their outcomes to all ranks of the group.

    Every rank has one, and all must call :meth:`decide` in the same order, from the training
    thread.  ``store`` is the host:port of the group's TCPStore.  With ``ranks=1`` nothing is
    shared, and each rank runs the calls itself; groups of equal size use that.
    """

    def __init__(self, store: str, rank: int, ranks: int) -> None:
        self.leads = ranks == 1 or rank == 0  # whether this rank runs the calls
        self._formation = Formation(store, rank, ranks) if ranks > 1 else None
        self._messages = 0  # sent or received so far; it numbers their keys in the store

    def decide(self, call: Callable[[], _T], kind: Any) -> _T:
        """Run ``call`` on rank 0, and return its result or raise its error on every rank.

        ``kind`` is the result's type, by which msgspec decodes it.  Of an error, the other ranks
        get only the text and the first matching class in ``_RELAYED``.  They wait without a
        timeout.  If rank 0 dies, or fails with an error that is not relayed, the launcher ends
        them.
        """
        if self._formation is None:
            return call()

        if not self.leads:
            self._messages += 1
            message = self._formation.receive(f"leader/{self._messages}")
            error_code = message[0]
            if error_code:
                raise _RELAYED[error_code - 1](message[1:].decode())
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
        """On rank 0, make the other ranks raise ``error`` from their next :meth:`decide`.

        Call this when rank 0 will decide nothing more.  ``error`` must be of a relayed type.
        """
        if self._formation is not None and self.leads:
            code = next(n for n, kind in enumerate(_RELAYED, 1) if isinstance(error, kind))
            self._publish(bytes([code]) + str(error).encode())

    def _publish(self, message: bytes) -> None:
        assert self._formation is not None
        self._messages += 1
        self._formation.publish(f"leader/{self._messages}", message)
