"""The file from which a launch's processes learn the address of the current coordinator.

The *leader* is the coordinator that has won the election in the store, and it may move to another
host after a failure.  Each launch's candidate watches the store, and writes every new leader into
this file (``launch/coordinator/election.py``).  Ranks only poll the file, and never use the store.
A job whose own coordinator is elected uses the same format.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec

from ftrain.comms.errors import PeerLostError
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.store.base import Leader
from ftrain.comms.wire import BAD_INPUT


def write_leader(path: Path, leader: Leader) -> None:
    """Replace the file atomically, so that no reader sees half of it.  Raises OSError."""
    write_atomically(path, msgspec.json.encode(leader))


def read_leader(path: Path) -> Leader | None:
    """Return the last known leader; None if there is none yet or the file is unreadable."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Leader)
    except (OSError, *BAD_INPUT):
        return None


def finder(place: str) -> Callable[[], Awaitable[str]]:
    """Return the function with which a ``FleetLink`` looks up the coordinator's address.

    ``place`` is either a fixed ``host:port``, or the absolute path of a leader file.  The function
    reads that file on each call, and raises PeerLostError until the file names a leader.
    """

    async def find() -> str:
        if not place.startswith("/"):
            return place
        leader = read_leader(Path(place))
        if leader is None:
            raise PeerLostError(f"no coordinator leads the fleet yet, says {place}")
        return leader.address

    return find
