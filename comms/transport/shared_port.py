"""One TCP port for all listeners of a host.

Such a listener has an abstract unix socket, and the address ``host:port/ROUTE``.  A client begins
with ``ftrain/ROUTE``.  The owner of the port reads that and passes the connection's descriptor to
the listener, so no data goes through the owner.  A connection without a route is the coordinator's.

The owner has no table of listeners.  So they come and go freely, and several launches on a host
can own the same port.
"""

from __future__ import annotations

import os
import re
import secrets
import selectors
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress

from ftrain.comms.addresses import WILDCARDS, format_address, listen_tcp
from ftrain.comms.errors import PeerLostError, UsageError
from ftrain.comms.protocol.handshake import is_cleartext, is_tls
from ftrain.comms.transport.strangers import Strangers, source_of

_ROUTE_BYTES = 8  # random ones, so that only who was told a listener's address reaches it
_PREFIX = re.compile(rb"ftrain/([0-9a-f]{%d})" % (2 * _ROUTE_BYTES))
_PREFIX_BYTES = len("ftrain/") + 2 * _ROUTE_BYTES  # no client's first message is shorter
_PASSED = b"\0"  # comes with a descriptor; no handshake begins so
_PREFIX_S = 2.0
_STRANGERS_MAX = 256
_BACKLOG = 1024
_PAUSE_S = 0.02


def new_route() -> str:
    """A route for a listener."""
    return secrets.token_hex(_ROUTE_BYTES)


def split_route(address: str) -> tuple[str, str]:
    """The ``host:port`` of an address, and its route; empty if it has none."""
    port_address, _, route = address.partition("/")
    return port_address, route


def route_prefix(route: str) -> bytes:
    """What a client sends first."""
    return f"ftrain/{route}".encode() if route else b""


def route_socket_name(route: str) -> str:
    """The name of the unix socket that gets a route's connections."""
    return f"ftrain-route-{route}"


def listen_local(name: str) -> socket.socket:
    """Listen on an abstract unix socket; raises OSError."""
    with ExitStack() as undo:
        listener = undo.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
        listener.bind("\0" + name)
        listener.listen(_BACKLOG)
        undo.pop_all()
    return listener


def listen_as_coordinator(bind: str, port: int) -> socket.socket:
    """The unix socket that gets a port's connections without a route.  Raises UsageError."""
    address = format_address(bind, port)
    try:
        return listen_local(_coordinator_socket_name(_numeric(bind), port))
    except OSError as error:
        raise UsageError(
            f"can't listen on {address}: {error.strerror}; choose another address or port"
        ) from None


def is_passed(local: socket.socket) -> bool:
    """Whether a unix connection brings a TCP connection; waits for its first byte."""
    return local.recv(1, socket.MSG_PEEK) == _PASSED


def take_passed(local: socket.socket) -> socket.socket:
    """The TCP connection that ``local`` brings.  Raises OSError."""
    _, fds, _, _ = socket.recv_fds(local, len(_PASSED), 1)
    if not fds:
        raise PeerLostError("no connection was passed")
    os.set_inheritable(fds[0], False)
    try:
        return socket.socket(fileno=fds[0])
    except OSError:
        os.close(fds[0])
        raise


class SharedPort:
    """Listens on ``port`` at each of ``binds``, and passes connections on once it is started.

    It closes itself as a context manager.  Raises UsageError if the port can't be had.
    """

    def __init__(self, binds: Sequence[str], port: int) -> None:
        self._port = port
        self._waiting: dict[socket.socket, float] = {}  # deadlines for the prefix, oldest first
        self._strangers: Strangers[socket.socket] = Strangers()
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="ftrain-port", daemon=True)
        with ExitStack() as undo:
            self._listeners = [
                undo.enter_context(listen_tcp(format_address(bind, port), shared=True))
                for bind in binds
            ]
            undo.pop_all()

    def start(self) -> None:
        """Start the thread.  A process that forks calls this afterwards."""
        self._thread.start()

    def close(self) -> None:
        """Close the port.  Connections that were passed on stay open."""
        self._closed = True
        if self._thread.is_alive():
            for listener in self._listeners:
                with suppress(OSError):
                    listener.shutdown(socket.SHUT_RDWR)
            self._thread.join()
        for sock in (*self._listeners, *self._waiting):
            sock.close()

    def __enter__(self) -> SharedPort:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _run(self) -> None:
        with selectors.DefaultSelector() as self._selector:
            for listener in self._listeners:
                listener.setblocking(False)
                self._selector.register(listener, selectors.EVENT_READ, listener)
            while not self._closed:
                for key, _ in self._selector.select(self._drop_overdue()):
                    if key.data in self._listeners:
                        self._accept(key.data)
                    elif key.data in self._waiting:
                        self._route(key.data)

    def _drop_overdue(self) -> float | None:
        """Close what has not sent its prefix in time; returns the seconds to the next deadline."""
        while self._waiting:
            sock, deadline_s = next(iter(self._waiting.items()))
            if (left_s := deadline_s - time.monotonic()) > 0:
                return left_s
            self._drop(sock)
        return None

    def _accept(self, listener: socket.socket) -> None:
        try:
            sock, _ = listener.accept()
        except (BlockingIOError, ConnectionAbortedError):
            return
        except OSError:  # no descriptors left: the kernel keeps the connection meanwhile
            time.sleep(_PAUSE_S)
            return
        try:
            sock.setblocking(False)
            # A slow sender does not wake this thread for each byte.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, _PREFIX_BYTES)
            self._selector.register(sock, selectors.EVENT_READ, sock)
        except OSError:
            sock.close()
            return
        self._waiting[sock] = time.monotonic() + _PREFIX_S
        for dropped in self._strangers.add(sock, source_of(sock), _STRANGERS_MAX):
            self._drop(dropped)

    def _route(self, sock: socket.socket) -> None:
        with suppress(OSError):  # the client has gone
            names = self._targets(sock)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
            for name in names:
                if _pass_on(sock, name):
                    break
        self._drop(sock)

    def _targets(self, sock: socket.socket) -> list[str]:
        """The unix sockets that a connection may be meant for; none for rubbish."""
        first = sock.recv(_PREFIX_BYTES, socket.MSG_PEEK)
        if found := _PREFIX.fullmatch(first):
            sock.recv(_PREFIX_BYTES)
            return [route_socket_name(found[1].decode())]
        if len(first) < _PREFIX_BYTES or not (is_tls(first) or is_cleartext(first)):
            return []
        binds = (sock.getsockname()[0], *WILDCARDS)
        return [_coordinator_socket_name(bind, self._port) for bind in binds]

    def _drop(self, sock: socket.socket) -> None:
        del self._waiting[sock]
        self._strangers.discard(sock)
        self._selector.unregister(sock)
        sock.close()


def _pass_on(sock: socket.socket, name: str) -> bool:
    """Give a connection to a listener, without waiting; False if it is gone or overloaded."""
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as local:
            local.setblocking(False)
            local.connect("\0" + name)
            socket.send_fds(local, [_PASSED], [sock.fileno()])
    except OSError:
        return False
    return True


def _coordinator_socket_name(bind: str, port: int) -> str:
    return f"ftrain-coordinator-{format_address(bind, port)}"


def _numeric(host: str) -> str:
    """The address of a socket that is bound to ``host``."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return str(socket.getaddrinfo(host, None, family, socket.SOCK_STREAM)[0][4][0])
