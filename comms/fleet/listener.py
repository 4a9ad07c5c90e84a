"""A listener for a fleet's peers.  Each is served by a thread once it has authenticated itself."""

from __future__ import annotations

import secrets
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from ftrain.comms.errors import FtrainError, PeerLostError, UsageError
from ftrain.comms.fleet.access import Access, local_name
from ftrain.comms.protocol.handshake import NONCE_BYTES, Agreement, ServerHandshake
from ftrain.comms.transport.addresses import format_address, is_loopback, listen_tcp, tune
from ftrain.comms.transport.channel_blocking import authenticate
from ftrain.comms.transport.shared_port import (
    accept_offer,
    is_offer,
    listen_local,
    new_route,
    take_passed,
)
from ftrain.comms.transport.strangers import Strangers, source_of
from ftrain.comms.transport.tls import server_context

GREETING_S = 3.0  # for a stranger to authenticate itself, in three round trips
_STRANGERS_MAX = 128
_CONNECTIONS_MAX = 2048
_PAUSE_S = 0.02


@dataclass(slots=True, eq=False)
class Connection:
    """An accepted connection.  Its socket changes when it is passed on, and when TLS begins."""

    sock: socket.socket
    lock: threading.Lock  # the listener's
    kept: bool = False

    def keep(self) -> None:
        """Take the socket over: the listener no longer closes it."""
        with self.lock:
            self.kept = True

    def receive_exactly(self, nbytes: int, fds: list[int] | None = None) -> bytes:
        """A peer's first message; a local one's descriptors go into ``fds``.  Raises OSError."""
        sock = self.sock
        deadline_s = time.monotonic() + GREETING_S
        data = b""
        while len(data) < nbytes:
            sock.settimeout(max(0.001, deadline_s - time.monotonic()))
            if fds is not None and sock.family == socket.AF_UNIX:
                flags = socket.MSG_CMSG_CLOEXEC
                part, found, _, _ = socket.recv_fds(sock, nbytes - len(data), 2, flags)
                fds.extend(found)
            else:
                part = sock.recv(nbytes - len(data))
            if not part:
                raise PeerLostError("it closed the connection")
            data += part
        return data


class Listener:
    """Accepts peers until it is closed, from other hosts over TCP and from this one without.

    ``serve`` answers one peer, and may raise FtrainError or OSError.  The connection is closed
    afterwards, unless it has called :meth:`Connection.keep`.  ``ways`` are the addresses of this
    host's other interfaces.  Raises UsageError.
    """

    def __init__(
        self,
        access: Access,
        serve: Callable[[Connection, Agreement], None],
        ways: Sequence[str] = (),
    ) -> None:
        self._access = access
        self._serve = serve
        self._lock = threading.Lock()  # of everything below
        self._connections: dict[Connection, threading.Thread] = {}
        self._strangers: Strangers[Connection] = Strangers()
        self._closed = False
        if access.encrypt and not is_loopback(access.bind):
            server_context()  # else the first peer would wait for it
        self._listeners: list[socket.socket] = []
        with ExitStack() as undo:
            self.address, *self.other_addresses = self._listen(ways, undo)
            self.local_name = local_name(self.address)
            try:
                self._listeners.append(listen_local(self.local_name))
            except OSError as error:
                raise UsageError(f"can't listen for {self.address}: {error.strerror}") from None
            undo.pop_all()
        self._threads = [
            threading.Thread(target=self._accept, args=(one,), name="ftrain-accept", daemon=True)
            for one in self._listeners
        ]
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        """Stop listening and disconnect all peers."""
        with self._lock:
            self._closed = True
            threads = list(self._connections.values())
            for connection in self._connections:
                if not connection.kept:
                    _hang_up(connection.sock)
        for listener in self._listeners:
            _hang_up(listener)
        for thread in (*self._threads, *threads):
            thread.join()
        for listener in self._listeners:
            listener.close()

    def _listen(self, ways: Sequence[str], undo: ExitStack) -> list[str]:
        """Get an address at ``bind`` and at each of ``ways``."""
        access = self._access
        if access.port:
            route = new_route()
            others = (format_address(way, access.port) for way in ways)
            return [f"{one}/{route}" for one in (access.address(access.port), *others)]
        for host in (access.bind, *ways):
            self._listeners.append(undo.enter_context(listen_tcp(format_address(host, 0))))
        port, *ports = (listener.getsockname()[1] for listener in self._listeners)
        return [access.address(port), *map(format_address, ways, ports)]

    def _accept(self, listener: socket.socket) -> None:
        while not self._closed:
            try:
                sock, _ = listener.accept()
            except OSError:
                if not self._closed:  # no descriptors left: the kernel keeps it meanwhile
                    time.sleep(_PAUSE_S)
                continue
            with self._lock:
                taken = not self._closed and self._take(Connection(sock, self._lock))
            if not taken:
                sock.close()

    def _take(self, connection: Connection) -> bool:
        """Give a connection a thread; the lock is held, so that whoever closes can join it."""
        if len(self._connections) >= _CONNECTIONS_MAX:
            return False
        thread = threading.Thread(target=self._welcome, args=(connection,), daemon=True)
        try:
            thread.start()
        except RuntimeError:  # no thread to be had
            return False
        self._connections[connection] = thread
        self._count_stranger(connection)
        return True

    def _count_stranger(self, connection: Connection) -> None:
        source = source_of(connection.sock)
        for dropped in self._strangers.add(connection, source, _STRANGERS_MAX):
            _hang_up(dropped.sock)

    def _welcome(self, connection: Connection) -> None:
        try:
            agreement = self._authenticate(connection)
            self._serve(connection, agreement)
        except (FtrainError, OSError):  # it has gone, or is none of ours
            pass
        finally:
            with self._lock:  # before the descriptor may be another one's
                self._connections.pop(connection, None)
                self._strangers.discard(connection)
            if not connection.kept:
                connection.sock.close()

    def _authenticate(self, connection: Connection) -> Agreement:
        deadline_s = time.monotonic() + GREETING_S
        sock = connection.sock
        sock.settimeout(GREETING_S)
        is_local = sock.family == socket.AF_UNIX
        if is_local and is_offer(sock):
            is_local = False
            accept_offer(sock)
            passed = take_passed(sock)
            with self._lock:
                sock.close()
                connection.sock = passed
                self._raise_if_closed()
                self._count_stranger(connection)
        access = self._access
        handshake = ServerHandshake(
            access.identity, access.secret, secrets.token_bytes(NONCE_BYTES)
        )
        encrypt = access.encrypt and not is_local
        sock, agreement = authenticate(connection.sock, handshake, deadline_s, encrypt=encrypt)
        with self._lock:
            connection.sock = sock
            self._strangers.discard(connection)
            self._raise_if_closed()
        tune(sock)
        return agreement

    def _raise_if_closed(self) -> None:
        """For a connection whose socket has just changed, so that :meth:`close` has missed it."""
        if self._closed:
            raise ConnectionAbortedError


def _hang_up(sock: socket.socket) -> None:
    with suppress(OSError):  # it was closed, or the peer has gone
        sock.shutdown(socket.SHUT_RDWR)
