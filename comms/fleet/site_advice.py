"""Words a failed connection between two sites: the direction, the address, and what to do."""

from __future__ import annotations

import ipaddress

from ftrain.comms.errors import TlsMismatchError
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.protocol.messages import Obstacle
from ftrain.comms.fleet.protocol.place import port_address, route_of
from ftrain.comms.transport.addresses import is_loopback

_FIRST, _JOINING = "the first site", "the joining site"


def lasting_address(address: str) -> str:
    """The part of a rank's address that a restart keeps: the host, and the port if it is shared."""
    return port_address(address) if route_of(address) else _split(address)[0]


def inbound_problem(address: str, obstacle: Obstacle, source: str = "") -> str:
    """The first site can't reach ``address``.  The joining site's connections come from the IP
    address ``source``, if that is known."""
    if obstacle is Obstacle.NONE:
        return ""
    host, _ = _split(address)
    mapping = ""
    if source and _ip(host) not in (None, _ip(source)):
        mapping = (
            f". Its own connections come from {source}, not from {host}: behind NAT or a port"
            " mapping, set fleet.host=ADDRESS:PORT to the public address and port"
        )
    return f"{_FIRST} can't reach {_problem(_JOINING, address, obstacle, mapping)}"


def outbound_problem(address: str, obstacle: Obstacle, coordinator: str = "") -> str:
    """The joining site can't reach the first site's ranks at ``address``, although it has reached
    the ``coordinator``, at this address if that is known."""
    if obstacle is Obstacle.NONE:
        return ""
    mapping = ""
    if not coordinator:
        mapping = ". If --join has another address, set fleet.host there to that address"
    elif lasting_address(address) not in (coordinator, _split(coordinator)[0]):
        mapping = f". It is reached at {coordinator}, so set fleet.host={coordinator} there"
    return f"{_JOINING} can't reach {_problem(_FIRST, address, obstacle, mapping)}"


def coordinator_advice(
    address: str, access: Access | None = None, error: BaseException | None = None
) -> str:
    """What to do if a site with this ``access`` can't reach the coordinator.  It is empty for
    loopback, for a file, and if the ``error`` has its own remedy."""
    host, port = _split(address)
    if not host or is_loopback(host) or isinstance(error, TlsMismatchError):
        return ""
    if access is not None and access.from_inside(address) != address:
        return (
            f"This site announces {address} as its own address, so it has looked for the first site"
            " on this host. If that runs elsewhere, set fleet.host here to this site's address"
        )
    return (
        f"If the first site runs, open TCP port {port} there for inbound connections, and check"
        " its fleet.bind and fleet.port"
    )


def _problem(site: str, address: str, obstacle: Obstacle, mapping: str) -> str:
    host, port = _split(address)
    if is_loopback(host):
        remedy = (
            "set fleet.bind=0.0.0.0, fleet.port=PORT and fleet.host=ADDRESS, because no other host"
            " reaches a loopback address"
        )
        mapping = ""
    elif obstacle is Obstacle.UNKNOWN_NAME:
        remedy = "set fleet.host to an IP address, or to a name that the other sites know"
    elif not route_of(address):
        remedy = (
            "ranks listen on random ports: set fleet.port=PORT, and open that TCP port for inbound"
            " connections"
        )
    elif obstacle in (Obstacle.REFUSED, Obstacle.OTHER_SERVICE):
        remedy = (
            f"open TCP port {port} for inbound connections, and check that it leads to fleet.bind"
            " and fleet.port"
        )
    else:
        remedy = f"open TCP port {port} for inbound connections"
    return f"{site} at {port_address(address)} ({obstacle.value}). On {site}, {remedy}{mapping}"


def _split(address: str) -> tuple[str, str]:
    host, _, port = port_address(address).rpartition(":")
    return host.strip("[]"), port


def _ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """The address that ``host`` spells; None for a name."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
