"""Where a rank of a ring is found."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Place:
    """Where a rank is found.

    ``host`` is equal for ranks that can share memory; ``local`` is an abstract unix socket there.
    """

    node: int
    incarnation: int
    address: str  # host:port, followed by /ROUTE if the port is shared
    host: str
    local: str
    state: str = ""  # the address where it gives its state to newcomers; "": nowhere
    ways: tuple[str, ...] = ()  # the addresses at its other interfaces
