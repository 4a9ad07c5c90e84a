"""A peer's credentials and addresses, and how it opens a connection to another peer's listener.

Every :class:`~ftrain.comms.fleet.listener.Listener` can be reached in two ways:

- From any host over TCP, with TLS unless that is turned off.  Its address is ``host:port``, or
  ``host:port/ROUTE`` if the host's listeners share one port.  The *route* then selects the listener
  (:mod:`ftrain.comms.transport.shared_port`).
- From its own host through an abstract unix socket, without TLS.

Both begin with the handshake that proves knowledge of the fleet's secret.  A ``deadline_s`` is a
time on the ``time.monotonic()`` clock.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import socket
import struct
import time
from contextlib import ExitStack
from dataclasses import dataclass, field

from ftrain.comms.errors import ProtocolError
from ftrain.comms.fleet.protocol.place import port_address, route_of
from ftrain.comms.protocol.handshake import NONCE_BYTES, Agreement, ClientHandshake, Identity
from ftrain.comms.transport.addresses import (
    WILDCARDS,
    format_address,
    parse_address,
    split_host,
    tune,
)
from ftrain.comms.transport.channel_blocking import BlockingChannel, authenticate, unreachable
from ftrain.comms.transport.shared_port import route_prefix, route_socket_name

_CREDENTIALS = struct.Struct("=iII")  # the result of SO_PEERCRED: process, user and group IDs
_CONNECT_RETRY_S = 0.02


@dataclass(frozen=True, slots=True)
class Access:
    """A peer's credentials and addresses, from which it makes listeners and connections.

    Args:
        identity, secret: who this process says that it is in a handshake, and the fleet's secret.
        bind: the address on which it listens.
        host: where others reach it, with ``:port`` behind a port mapping; by default ``bind``.
        port: the :class:`SharedPort` on ``bind``; with 0, each listener takes any free port.
        encrypt: whether TCP connections use TLS.  It must be equal on all peers.
    """

    identity: Identity
    secret: bytes = field(repr=False)
    bind: str = "127.0.0.1"
    host: str = ""
    port: int = 0
    encrypt: bool = True

    def address(self, port: int) -> str:
        """Return the ``host:port`` at which other hosts reach this host's TCP ``port``."""
        return announced_address(self.bind, self.host, port)

    def from_inside(self, address: str) -> str:
        """Return the address that this host should dial in order to reach ``address``.

        That is ``address`` itself, except for this host's own announced shared port.  Behind NAT
        the announced address is the router's, so the local address is used instead.
        """
        if not self.port or address != self.address(self.port):
            return address
        return format_address(WILDCARDS.get(self.bind, self.bind), self.port)

    def open(self, address: str, deadline_s: float) -> tuple[socket.socket, Agreement]:
        """Open an authenticated TCP connection to a listener, resolving its host name each time.

        Returns the socket, and the handshake's result with the other side's identity and the keys.
        Raises OSError, and the handshake's errors.
        """
        target = parse_address(port_address(address))
        remaining_s = max(0.001, deadline_s - time.monotonic())
        with ExitStack() as on_error:
            sock = on_error.enter_context(socket.create_connection(target, remaining_s))
            tune(sock)
            sock.sendall(route_prefix(route_of(address)))  # empty without a route
            opened = authenticate(sock, self._handshake(), deadline_s, encrypt=self.encrypt)
            on_error.pop_all()
        return opened

    def open_local(self, name: str, deadline_s: float) -> tuple[socket.socket, Agreement]:
        """Like :meth:`open`, for the unix socket of a listener on this host."""
        return self._authenticate_local(_connect_unix(name, deadline_s), deadline_s)

    def connect(self, address: str, timeout_s: float) -> BlockingChannel:
        """Open a message channel to a listener, through its unix socket if it is on this host.

        ``timeout_s`` limits the connecting, and is then the channel's idle timeout.  Raises as
        :func:`~ftrain.comms.transport.channel_blocking.connect_blocking`.
        """
        deadline_s = time.monotonic() + timeout_s
        try:
            local_sock = _own_listener(address, deadline_s)
            if local_sock is not None:
                sock, agreement = self._authenticate_local(local_sock, deadline_s)
            else:
                sock, agreement = self.open(address, deadline_s)

            with ExitStack() as on_error:
                on_error.enter_context(sock)
                channel = BlockingChannel(sock, agreement, timeout_s)
                on_error.pop_all()
        except (OSError, ProtocolError) as error:
            raise unreachable(port_address(address), error, timeout_s) from None
        return channel

    def _authenticate_local(
        self, sock: socket.socket, deadline_s: float
    ) -> tuple[socket.socket, Agreement]:
        """Run the handshake on a unix socket, without TLS, and close the socket if that fails."""
        with ExitStack() as on_error:
            on_error.enter_context(sock)
            opened = authenticate(sock, self._handshake(), deadline_s, encrypt=False)
            on_error.pop_all()
        return opened

    def _handshake(self) -> ClientHandshake:
        return ClientHandshake(self.identity, self.secret, secrets.token_bytes(NONCE_BYTES))


def announced_address(bind: str, host: str, port: int) -> str:
    """Return the ``host:port`` at which others reach a listener on ``bind`` and ``port``.

    ``host`` is the ``fleet.host`` setting.  Its name and its port, where given, replace those.
    """
    name, mapped_port = split_host(host)
    return format_address(name or bind, mapped_port or port)


def local_name(address: str) -> str:
    """Return the name of the unix socket on which the listener at ``address`` also listens."""
    if route := route_of(address):
        return route_socket_name(route)
    return f"ftrain-local-{hashlib.sha256(address.encode()).hexdigest()[:32]}"


def _own_listener(address: str, deadline_s: float) -> socket.socket | None:
    """Connect to the listener's unix socket; None unless it is on this host and is this user's.

    Any user can take an abstract socket's name, and would then get unencrypted data to relay.
    """
    try:
        sock = _connect_unix(local_name(address), deadline_s)
    except OSError:
        return None

    credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, user_id, _ = _CREDENTIALS.unpack(credentials)
    if user_id == os.geteuid():
        return sock
    sock.close()
    return None


def _connect_unix(name: str, deadline_s: float) -> socket.socket:
    """Connect to an abstract unix socket, retrying while its backlog is full.  Raises OSError."""
    with ExitStack() as on_error:
        sock = on_error.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
        sock.settimeout(max(0.001, deadline_s - time.monotonic()))
        while True:
            try:
                sock.connect("\0" + name)
                break
            except BlockingIOError:  # unlike TCP, this fails at once if the backlog is full
                if time.monotonic() >= deadline_s:
                    raise
                time.sleep(_CONNECT_RETRY_S)  # no event signals that the backlog has room
        on_error.pop_all()
    return sock


def run_of(name: str, ranks: int) -> str:
    """Return the run ID that the fleet ``name``, with ``ranks`` per group, uses in handshakes.

    A group of another size has other shards.  It gets another ID, so that its handshake fails.
    """
    return f"{name}, groups of {ranks}"
