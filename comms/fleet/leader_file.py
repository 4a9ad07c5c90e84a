"""Where a fleet's coordinator is, when that may change: a file that the launcher keeps up to date.

One process of each launch watches the store for the leader; ranks only read its file.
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
    """Replace what the file says; raises OSError."""
    write_atomically(path, msgspec.json.encode(leader))


def read_leader(path: Path) -> Leader | None:
    """The last known leader; None if there is none yet or the file is unreadable."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Leader)
    except (OSError, *BAD_INPUT):
        return None


def finder(place: str) -> Callable[[], Awaitable[str]]:
    """How to find the coordinator, given its address or the path of such a file.

    What is returned raises PeerLostError while nobody has led.
    """

    async def find() -> str:
        if not place.startswith("/"):
            return place
        leader = read_leader(Path(place))
        if leader is None:
            raise PeerLostError(f"no coordinator leads the fleet yet, says {place}")
        return leader.address

    return find
