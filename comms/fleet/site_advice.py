"""Writes the error messages for a failed connection between sites: what failed, and what to do.

The *first site* is the launch that runs the fleet's coordinator, and the *joining site* is the one
that connects to it with ``--join``.  Directions are seen from the joining site: *inbound*
connections go to it, and *outbound* connections come from it.

A listener's address is ``host:port/ROUTE`` if ``fleet.port`` makes all listeners share one port.
Without a route, the port is a random one.
"""

from __future__ import annotations

import ipaddress

from ftrain.comms.errors import TlsMismatchError
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.protocol.messages import Obstacle
from ftrain.comms.fleet.protocol.place import port_address, route_of
from ftrain.comms.transport.addresses import is_loopback

_FIRST = "the first site"
_JOINING = "the joining site"


def lasting_address(address: str) -> str:
    """Return the part of a rank's address that a restart keeps: the host, and a shared port."""
    if route_of(address):
        return port_address(address)
    host, _ = _host_and_port(address)
    return host


def inbound_problem(address: str, obstacle: Obstacle, source: str = "") -> str:
    """Explain why the first site can't reach the joining site; empty if there is no obstacle.

    Args:
        address: the address that the joining site announces.
        source: the IP address from which the joining site's connections come, if that is known.
    """
    if obstacle is Obstacle.NONE:
        return ""

    # A site that announces one IP address and connects from another is probably behind NAT.
    host, _ = _host_and_port(address)
    nat_hint = ""
    if source and _parse_ip(host) not in (None, _parse_ip(source)):
        nat_hint = (
            f". Its own connections come from {source}, not from {host}: behind NAT or a port"
            " mapping, set fleet.host=ADDRESS:PORT to the public address and port"
        )
    return f"{_FIRST} can't reach {_target_and_remedy(_JOINING, address, obstacle, nat_hint)}"


def outbound_problem(address: str, obstacle: Obstacle, coordinator: str = "") -> str:
    """Explain why the joining site can't reach the first site's ranks; empty without an obstacle.

    Args:
        address: the address that the first site's ranks announce.
        coordinator: the address at which the joining site did reach the coordinator, if known.
    """
    if obstacle is Obstacle.NONE:
        return ""

    # The coordinator's address works, so the first site should probably announce that one.
    nat_hint = ""
    if not coordinator:
        nat_hint = ". If --join has another address, set fleet.host there to that address"
    else:
        coordinator_host, _ = _host_and_port(coordinator)
        if lasting_address(address) not in (coordinator, coordinator_host):
            nat_hint = f". It is reached at {coordinator}, so set fleet.host={coordinator} there"
    return f"{_JOINING} can't reach {_target_and_remedy(_FIRST, address, obstacle, nat_hint)}"


def coordinator_advice(
    address: str, access: Access | None = None, error: BaseException | None = None
) -> str:
    """Return what to do if the joining site can't reach the coordinator at ``address``.

    ``access`` is the joining site's, and ``error`` is what connecting raised.  There is no advice
    if ``address`` is a loopback address or a leader file, or if ``error`` names its own remedy.
    """
    host, port = _host_and_port(address)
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


def _target_and_remedy(site: str, address: str, obstacle: Obstacle, nat_hint: str) -> str:
    """Return the text that follows "can't reach": the unreachable ``site``, and its remedy."""
    host, port = _host_and_port(address)
    if is_loopback(host):
        remedy = (
            "set fleet.bind=0.0.0.0, fleet.port=PORT and fleet.host=ADDRESS, because no other host"
            " reaches a loopback address"
        )
        nat_hint = ""  # this remedy covers fleet.host already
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
    return f"{site} at {port_address(address)} ({obstacle.value}). On {site}, {remedy}{nat_hint}"


def _host_and_port(address: str) -> tuple[str, str]:
    """Split a listener's address, dropping its route and the brackets of an IPv6 host."""
    host, _, port = port_address(address).rpartition(":")
    return host.strip("[]"), port


def _parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address, turning an IPv4-mapped one into IPv4; None for a host name."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
