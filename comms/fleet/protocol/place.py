"""The addresses at which other processes reach one peer (rank) of a fleet."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Place:
    """A peer's identity and addresses.  The coordinator passes it on to the peer's ring neighbours.

    The field names are part of the wire format.

    Args:
        node: the peer's number in the fleet.  Despite the name, it does not identify a host.
        incarnation: rises with each start of the peer's replica group.
        address: its TCP listener, as ``host:port``.  If several listeners share the port,
            ``/ROUTE`` follows, which selects this one.
        host: an identifier that is equal for peers that can share memory.
        local: the name of its abstract unix socket, for peers on the same host.
        state: the address at which it serves its state to joining groups; "" if it does not.
        ways: its addresses on other network interfaces, each of which gives another network path.
    """

    node: int
    incarnation: int
    address: str
    host: str
    local: str
    state: str = ""
    ways: tuple[str, ...] = ()


def port_address(address: str) -> str:
    """Return the ``host:port`` of a listener's address, without its route."""
    return address.partition("/")[0]


def route_of(address: str) -> str:
    """Return the route of a listener behind a shared port, or "" if it has a port of its own."""
    return address.partition("/")[2]
