"""What a fleet's peer needs to talk to another one directly."""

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

_CREDENTIALS = struct.Struct("=iII")  # SO_PEERCRED: process, user and group
_PAUSE_S = 0.02


@dataclass(frozen=True, slots=True)
class Access:
    """A peer's credentials and addresses.

    Args:
        bind: the address on which it listens.
        host: where others reach it, with ``:port`` behind a port mapping; by default ``bind``.
        port: of a :class:`SharedPort` on ``bind``; 0: each listener takes any free port.
        encrypt: whether TCP connections use TLS.  It must be equal on all peers.
    """

    identity: Identity
    secret: bytes = field(repr=False)
    bind: str = "127.0.0.1"
    host: str = ""
    port: int = 0
    encrypt: bool = True

    def address(self, port: int) -> str:
        """Where others reach a TCP port of this host."""
        return announced_address(self.bind, self.host, port)

    def from_inside(self, address: str) -> str:
        """``address``, or if it is this host's shared port, a way there that needs no router."""
        if not self.port or address != self.address(self.port):
            return address
        return format_address(WILDCARDS.get(self.bind, self.bind), self.port)

    def open(self, address: str, deadline_s: float) -> tuple[socket.socket, Agreement]:
        """Open an authenticated TCP connection to a listener.  Its name is resolved anew.

        Raises OSError, and the handshake's errors.
        """
        target = parse_address(port_address(address))
        left_s = max(0.001, deadline_s - time.monotonic())
        with ExitStack() as undo:
            sock = undo.enter_context(socket.create_connection(target, left_s))
            tune(sock)
            sock.sendall(route_prefix(route_of(address)))
            opened = authenticate(sock, self._handshake(), deadline_s, encrypt=self.encrypt)
            undo.pop_all()
        return opened

    def open_local(self, name: str, deadline_s: float) -> tuple[socket.socket, Agreement]:
        """Like :meth:`open`, for the unix socket of a listener on this host."""
        return self._greet_locally(_connect_local(name, deadline_s), deadline_s)

    def connect(self, address: str, timeout_s: float) -> BlockingChannel:
        """Connect to a listener: directly if it is on this host, and else over TCP.

        Raises as :func:`~ftrain.comms.transport.channel_blocking.connect_blocking`.
        """
        deadline_s = time.monotonic() + timeout_s
        try:
            if (local := _own_listener(address, deadline_s)) is not None:
                sock, agreement = self._greet_locally(local, deadline_s)
            else:
                sock, agreement = self.open(address, deadline_s)
            with ExitStack() as undo:
                undo.enter_context(sock)
                channel = BlockingChannel(sock, agreement, timeout_s)
                undo.pop_all()
        except (OSError, ProtocolError) as error:
            raise unreachable(port_address(address), error, timeout_s) from None
        return channel

    def _greet_locally(
        self, sock: socket.socket, deadline_s: float
    ) -> tuple[socket.socket, Agreement]:
        with ExitStack() as undo:
            undo.enter_context(sock)
            opened = authenticate(sock, self._handshake(), deadline_s, encrypt=False)
            undo.pop_all()
        return opened

    def _handshake(self) -> ClientHandshake:
        return ClientHandshake(self.identity, self.secret, secrets.token_bytes(NONCE_BYTES))


def announced_address(bind: str, host: str, port: int) -> str:
    """Where others reach ``port`` of a host that listens on ``bind`` and announces ``host``."""
    name, mapped_port = split_host(host)
    return format_address(name or bind, mapped_port or port)


def local_name(address: str) -> str:
    """The name of the unix socket on which the listener with this address also listens."""
    if route := route_of(address):
        return route_socket_name(route)
    return f"ftrain-local-{hashlib.sha256(address.encode()).hexdigest()[:32]}"


def _own_listener(address: str, deadline_s: float) -> socket.socket | None:
    """A connection to the listener's unix socket, if it is on this host and belongs to this user.

    Another user could take that name, and would get unencrypted data to relay.
    """
    try:
        sock = _connect_local(local_name(address), deadline_s)
    except OSError:
        return None
    credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    if _CREDENTIALS.unpack(credentials)[1] == os.geteuid():
        return sock
    sock.close()
    return None


def _connect_local(name: str, deadline_s: float) -> socket.socket:
    with ExitStack() as undo:
        sock = undo.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
        sock.settimeout(max(0.001, deadline_s - time.monotonic()))
        while True:
            try:
                sock.connect("\0" + name)
                break
            except BlockingIOError:  # a unix socket does not wait while many others connect
                if time.monotonic() >= deadline_s:
                    raise
                time.sleep(_PAUSE_S)  # nothing tells when its queue has room
        undo.pop_all()
    return sock


def run_of(name: str, ranks: int) -> str:
    """A fleet's name in handshakes; groups of another size, whose shards differ, get another."""
    return f"{name}, groups of {ranks}"
