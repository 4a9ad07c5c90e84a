"""What a launch opens to a fleet's other hosts, and its warnings about that."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ftrain.comms.protocol.key_exchange import is_short
from ftrain.comms.transport.addresses import WILDCARDS, interface_address, is_loopback, split_host
from ftrain.comms.transport.shared_port import SharedPort
from ftrain.comms.transport.tls import client_context
from ftrain.configs.schema import FleetConfig

# Loopback, link-local, the private ranges, and the shared range that overlay networks use.
_PRIVATE = tuple(
    map(
        ipaddress.ip_network,
        (
            *("127.0.0.0/8", "169.254.0.0/16", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"),
            *("100.64.0.0/10", "::1/128", "fe80::/10", "fc00::/7"),
        ),
    )
)


@contextmanager
def shared_port(fleet: FleetConfig) -> Iterator[Callable[[], None]]:
    """Listen on ``fleet.port``, if this launch has to.  Yields a function that begins to serve it.

    The supervisor owns the port because it outlives the ranks and the coordinator.
    """
    # The groups that --replica-groups starts use the port of that launch.
    if not (fleet.port and fleet.numbers) or fleet.directory:
        yield lambda: None
        return
    with SharedPort((fleet.bind, *fleet.ways), fleet.port) as port:
        yield port.start


def require_tls(fleet: FleetConfig) -> None:
    """Raise UsageError if this launch needs TLS 1.3, and its host forbids that."""
    if fleet.numbers and fleet.encrypt:
        client_context()


def network_warnings(fleet: FleetConfig, secret: str | None) -> list[str]:
    """All warnings about a launch's addresses.  ``secret`` is the user's, in hex digits."""
    warnings = exposure_warnings(fleet, secret)
    name, _ = split_host(fleet.host)
    if fleet.numbers and name and is_loopback(fleet.bind) and not is_loopback(name):
        warnings.append(
            f"this host announces {fleet.host}, but listens only on {fleet.bind}: set"
            " fleet.bind=0.0.0.0, unless a tunnel on this host forwards the port"
        )
    return warnings


def exposure_warnings(fleet: FleetConfig, secret: str | None) -> list[str]:
    """Warn of weak protection on a public address."""
    weak = secret is not None and is_short(bytes.fromhex(secret))
    if not fleet.numbers or (fleet.encrypt and not weak):
        return []
    public = next(filter(_is_public, _hosts(fleet)), None)
    if public is None:
        return []
    warnings = []
    if weak:
        warnings.append(
            f"FTRAIN_SECRET is short, and {public} is a public address: whoever guesses the secret"
            " can read and change the model. Create one with `openssl rand -hex 32`"
        )
    if not fleet.encrypt:
        warnings.append(
            f"fleet.encrypt=false, and {public} is a public address: anyone on the path can read"
            " and change the model"
        )
    return warnings


def _hosts(fleet: FleetConfig) -> Iterator[str]:
    """The addresses at which this launch is reached, and the one that it connects to."""
    if fleet.host:
        yield split_host(fleet.host)[0]
    if fleet.coordinator and not fleet.coordinator.startswith("/"):
        yield split_host(fleet.coordinator)[0]
    for bind in (fleet.bind, *fleet.ways):
        if bind in WILDCARDS:
            yield from filter(None, (interface_address(name) for _, name in socket.if_nameindex()))
        else:
            yield bind


def _is_public(host: str) -> bool:
    """Whether ``host`` may be on the internet; a name that is unknown here counts."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return True
    addresses = (ipaddress.ip_address(str(entry[4][0]).partition("%")[0]) for entry in found)
    return any(all(address not in network for network in _PRIVATE) for address in addresses)
