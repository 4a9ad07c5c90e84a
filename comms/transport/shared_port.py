"""One TCP port for all listeners of a host.

Such a listener has an abstract unix socket, and the address ``host:port/ROUTE``.  A client begins
with ``ftrain/ROUTE``.  The owner of the port reads that and passes the connection's descriptor to
the listener, so no data goes through the owner.  A connection without a route is the coordinator's.

A descriptor is sent only when the listener has asked for it.  Linux limits the descriptors in
transit for all processes of a user, so a flood that queued them would crash the data loaders.

The owner has no table of listeners.  So they come and go freely, and several launches on a host
can own the same port.
"""

from __future__ import annotations

import errno
import os
import re
import secrets
import selectors
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from ftrain.comms.errors import PeerLostError, UsageError
from ftrain.comms.protocol.handshake import is_cleartext, is_tls
from ftrain.comms.transport.addresses import WILDCARDS, format_address, listen_tcp
from ftrain.comms.transport.strangers import Strangers, source_of

_ROUTE_BYTES = 8  # random ones, so that only who was told a listener's address reaches it
_PREFIX = re.compile(rb"ftrain/([0-9a-f]{%d})" % (2 * _ROUTE_BYTES))
_PREFIX_BYTES = len("ftrain/") + 2 * _ROUTE_BYTES  # no client's first message is shorter
_OFFER = b"\0"  # no handshake begins so
_PREFIX_S = 2.0
_OFFER_S = 30.0  # for a busy listener; its clients give up no later
_CHECK_EVERY_S = 0.25
_STRANGERS_MAX = 256
_BACKLOG = 1024
_PAUSE_S = 0.02


def new_route() -> str:
    """A route for a listener."""
    return secrets.token_hex(_ROUTE_BYTES)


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
        remedy = "choose another address or port"
        if error.errno == errno.EADDRINUSE:
            remedy = f"end the launch or the `ftrain check-site` that has it, or {remedy}"
        raise UsageError(f"can't listen on {address}: {error.strerror}; {remedy}") from None


def is_offer(local: socket.socket) -> bool:
    """Whether a unix connection offers a TCP connection; waits for its first byte."""
    return local.recv(1, socket.MSG_PEEK) == _OFFER


def accept_offer(local: socket.socket) -> None:
    """Ask for the TCP connection that ``local`` offers.  Raises OSError."""
    local.recv(len(_OFFER))
    local.sendall(_OFFER)


def take_passed(local: socket.socket) -> socket.socket:
    """The TCP connection that ``local`` brings after :func:`accept_offer`.  Raises OSError."""
    _, fds, _, _ = socket.recv_fds(local, len(_OFFER), 1)
    if not fds:
        raise PeerLostError("no connection was passed")
    os.set_inheritable(fds[0], False)
    try:
        return socket.socket(fileno=fds[0])
    except OSError:
        os.close(fds[0])
        raise


@dataclass(slots=True, eq=False)
class _Waiting:
    """A connection that waits for its prefix, and then for its listener."""

    sock: socket.socket
    deadline_s: float
    local: socket.socket | None = None  # to the listener

    def close(self) -> None:
        self.sock.close()
        if self.local is not None:
            self.local.close()


class SharedPort:
    """Listens on ``port`` at each of ``binds``, and passes connections on once it is started.

    It closes itself as a context manager.  Raises UsageError if the port can't be had.
    """

    def __init__(self, binds: Sequence[str], port: int) -> None:
        self._port = port
        self._waiting: set[_Waiting] = set()
        self._strangers: Strangers[_Waiting] = Strangers()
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
        for listener in self._listeners:
            listener.close()
        for waiting in self._waiting:
            waiting.close()

    def __enter__(self) -> SharedPort:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _run(self) -> None:
        with selectors.DefaultSelector() as self._selector:
            for listener in self._listeners:
                listener.setblocking(False)
                self._selector.register(listener, selectors.EVENT_READ, listener)
            check_s = 0.0
            while not self._closed:
                for key, _ in self._selector.select(_CHECK_EVERY_S if self._waiting else None):
                    if key.data in self._listeners:
                        self._accept(key.data)
                    elif key.data in self._waiting:
                        self._advance(key.data)
                if (now_s := time.monotonic()) >= check_s:
                    check_s = now_s + _CHECK_EVERY_S
                    for overdue in [one for one in self._waiting if one.deadline_s < now_s]:
                        self._drop(overdue)

    def _accept(self, listener: socket.socket) -> None:
        try:
            sock, _ = listener.accept()
        except BlockingIOError, ConnectionAbortedError:
            return
        except OSError:  # no descriptors left: the kernel keeps the connection meanwhile
            time.sleep(_PAUSE_S)
            return
        waiting = _Waiting(sock, time.monotonic() + _PREFIX_S)
        try:
            sock.setblocking(False)
            # A slow sender does not wake this thread for each byte.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, _PREFIX_BYTES)
            self._selector.register(sock, selectors.EVENT_READ, waiting)
        except OSError:
            sock.close()
            return
        self._waiting.add(waiting)
        for dropped in self._strangers.add(waiting, source_of(sock), _STRANGERS_MAX):
            self._drop(dropped)

    def _advance(self, waiting: _Waiting) -> None:
        """Offer a connection whose prefix has come, or pass it to the listener that has asked."""
        with suppress(OSError):  # the client or the listener has gone
            if waiting.local is None:
                self._offer(waiting)
                return
            if waiting.local.recv(len(_OFFER)):
                socket.send_fds(waiting.local, [_OFFER], [waiting.sock.fileno()])
        self._drop(waiting)

    def _offer(self, waiting: _Waiting) -> None:
        names = self._targets(waiting.sock)
        waiting.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
        waiting.local = next(filter(None, map(_make_offer, names)), None)
        if waiting.local is None:
            raise ConnectionRefusedError
        waiting.deadline_s = time.monotonic() + _OFFER_S
        self._selector.unregister(waiting.sock)
        self._selector.register(waiting.local, selectors.EVENT_READ, waiting)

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

    def _drop(self, waiting: _Waiting) -> None:
        self._waiting.remove(waiting)
        self._strangers.discard(waiting)
        with suppress(KeyError):  # it could not be registered
            self._selector.unregister(waiting.local or waiting.sock)
        waiting.close()


def _make_offer(name: str) -> socket.socket | None:
    """Tell a listener of a connection, without waiting; None if it is gone or overloaded."""
    local = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        local.setblocking(False)
        local.connect("\0" + name)
        local.send(_OFFER)
    except OSError:
        local.close()
        return None
    return local


def _coordinator_socket_name(bind: str, port: int) -> str:
    return f"ftrain-coordinator-{format_address(bind, port)}"


def _numeric(host: str) -> str:
    """The address of a socket that is bound to ``host``."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return str(socket.getaddrinfo(host, None, family, socket.SOCK_STREAM)[0][4][0])
