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


def port_address(address: str) -> str:
    """The ``host:port`` of a listener's address."""
    return address.partition("/")[0]


def route_of(address: str) -> str:
    """The route of a listener behind a shared port; empty if it has a port of its own."""
    return address.partition("/")[2]
