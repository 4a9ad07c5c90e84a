"""Accepts and authenticates connections from a fleet's peers, and serves each in its own thread.

The ring's rendezvous, link probes, the group barrier and the state server each have a listener.
:mod:`.access` is the client's side.  A connection arrives in one of three ways:

1. On the listener's own TCP port.
2. On the host's shared TCP port.  The port's owner then connects to the listener's unix socket, and
   passes the TCP socket through it (:mod:`ftrain.comms.transport.shared_port`).
3. On that unix socket, directly from a peer on this host.  Only this way never uses TLS.

A *stranger* is a connection that has not finished the handshake.  Anyone can open one, so strangers
are limited in number and in time.
"""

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

# The timeout for the handshake, which takes three round trips, and for a peer's first message.
GREETING_S = 3.0
_STRANGERS_MAX = 128
_CONNECTIONS_MAX = 2048
_ACCEPT_RETRY_S = 0.02


@dataclass(slots=True, eq=False)
class Connection:
    """An accepted connection.

    Attributes:
        sock: its current socket.  That is replaced when the shared port passes a TCP socket, and
            when TLS begins.
        lock: the listener's lock, under which ``sock`` and ``kept`` change.
        kept: the ``serve`` callback has taken over the socket.
    """

    sock: socket.socket
    lock: threading.Lock
    kept: bool = False

    def keep(self) -> None:
        """Take over the socket, so that it stays open after ``serve`` and after the listener."""
        with self.lock:
            self.kept = True

    def receive_exactly(self, nbytes: int, fds: list[int] | None = None) -> bytes:
        """Receive a peer's first message, of ``nbytes``, within ``GREETING_S``.

        File descriptors that come with it over a unix socket are appended to ``fds``, if that is
        given.  Raises OSError, or PeerLostError if the peer disconnects.
        """
        sock = self.sock
        deadline_s = time.monotonic() + GREETING_S
        data = b""
        while len(data) < nbytes:
            sock.settimeout(max(0.001, deadline_s - time.monotonic()))
            if fds is not None and sock.family == socket.AF_UNIX:
                flags = socket.MSG_CMSG_CLOEXEC
                part, received_fds, _, _ = socket.recv_fds(sock, nbytes - len(data), 2, flags)
                fds.extend(received_fds)
            else:
                part = sock.recv(nbytes - len(data))
            if not part:
                raise PeerLostError("it closed the connection")
            data += part
        return data


class Listener:
    """Accepts peers from its construction until :meth:`close`, with a thread for each socket.

    Args:
        access: the credentials, and where to listen.
        serve: serves one authenticated peer in that connection's thread, and may raise FtrainError
            or OSError.  The connection is closed afterwards, unless ``serve`` has called
            :meth:`Connection.keep`.
        extra_hosts: the IP addresses of this host's other interfaces, on which to listen too.

    Attributes:
        address: where other peers reach this listener.
        other_addresses: the same for each of ``extra_hosts``.
        local_name: the name of its unix socket.

    Raises:
        UsageError: it can't listen.
    """

    def __init__(
        self,
        access: Access,
        serve: Callable[[Connection, Agreement], None],
        extra_hosts: Sequence[str] = (),
    ) -> None:
        self._access = access
        self._serve = serve

        self._lock = threading.Lock()  # guards the fields of this block
        self._connections: dict[Connection, threading.Thread] = {}
        self._strangers: Strangers[Connection] = Strangers()
        self._closed = False

        # Create the TLS context now, or the first peer's handshake would have to wait for it.
        if access.encrypt and not is_loopback(access.bind):
            server_context()

        self._listening_sockets: list[socket.socket] = []
        with ExitStack() as on_error:
            self.address, *self.other_addresses = self._listen_on_tcp(extra_hosts, on_error)
            self.local_name = local_name(self.address)
            try:
                self._listening_sockets.append(listen_local(self.local_name))
            except OSError as error:
                raise UsageError(f"can't listen for {self.address}: {error.strerror}") from None
            on_error.pop_all()

        self._accept_threads = [
            threading.Thread(target=self._accept, args=(sock,), name="ftrain-accept", daemon=True)
            for sock in self._listening_sockets
        ]
        for thread in self._accept_threads:
            thread.start()

    def close(self) -> None:
        """Stop listening, end the connections that were not kept, and wait for all threads."""
        with self._lock:
            self._closed = True
            connection_threads = list(self._connections.values())
            for connection in self._connections:
                if not connection.kept:
                    _shut_down(connection.sock)

        # A socket is closed only after its thread has ended, since its descriptor may be reused.
        for sock in self._listening_sockets:
            _shut_down(sock)
        for thread in (*self._accept_threads, *connection_threads):
            thread.join()
        for sock in self._listening_sockets:
            sock.close()

    def _listen_on_tcp(self, extra_hosts: Sequence[str], on_error: ExitStack) -> list[str]:
        """Become reachable over TCP, and return the main address followed by the extra ones."""
        access = self._access

        # With a shared port, the listener needs only a route and no TCP socket of its own.
        if access.port:
            route = new_route()
            extra = (format_address(host, access.port) for host in extra_hosts)
            return [f"{address}/{route}" for address in (access.address(access.port), *extra)]

        for host in (access.bind, *extra_hosts):
            sock = on_error.enter_context(listen_tcp(format_address(host, 0)))
            self._listening_sockets.append(sock)
        port, *extra_ports = (sock.getsockname()[1] for sock in self._listening_sockets)
        return [access.address(port), *map(format_address, extra_hosts, extra_ports, strict=False)]

    def _accept(self, listening_socket: socket.socket) -> None:
        """Accept connections until the listener is closed; this is an accept thread's loop."""
        while not self._closed:
            try:
                sock, _ = listening_socket.accept()
            except OSError:
                if not self._closed:  # out of descriptors; the connection waits in the backlog
                    time.sleep(_ACCEPT_RETRY_S)
                continue

            with self._lock:
                is_served = not self._closed and self._start_thread(Connection(sock, self._lock))
            if not is_served:
                sock.close()

    def _start_thread(self, connection: Connection) -> bool:
        """Start a connection's thread; return False if there are too many connections or threads.

        The caller holds the lock, so that :meth:`close` can't miss the new thread.
        """
        if len(self._connections) >= _CONNECTIONS_MAX:
            return False
        thread = threading.Thread(target=self._run_connection, args=(connection,), daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the process can't start another thread
            return False
        self._connections[connection] = thread
        self._count_stranger(connection)
        return True

    def _count_stranger(self, connection: Connection) -> None:
        """Count a stranger under its source address, and drop others if there are too many."""
        source = source_of(connection.sock)
        for dropped in self._strangers.add(connection, source, _STRANGERS_MAX):
            _shut_down(dropped.sock)

    def _run_connection(self, connection: Connection) -> None:
        """Authenticate a connection, serve it and clean up; this is its thread's main function."""
        try:
            agreement = self._authenticate(connection)
            self._serve(connection, agreement)
        except FtrainError, OSError:  # the peer has disconnected, or is not of this fleet
            pass
        finally:
            # Unregister before closing, or another thread might shut down a reused descriptor.
            with self._lock:
                self._connections.pop(connection, None)
                self._strangers.discard(connection)
            if not connection.kept:
                connection.sock.close()

    def _authenticate(self, connection: Connection) -> Agreement:
        """Run the server's side of the handshake.  This may replace ``connection.sock``."""
        deadline_s = time.monotonic() + GREETING_S
        sock = connection.sock
        sock.settimeout(GREETING_S)

        # A unix connection may be the shared port's owner, which offers a remote peer's socket.
        is_local = sock.family == socket.AF_UNIX
        if is_local and is_offer(sock):
            is_local = False
            accept_offer(sock)
            tcp_sock = take_passed(sock)
            with self._lock:
                sock.close()
                connection.sock = tcp_sock
                self._raise_if_closed()
                self._count_stranger(connection)  # again, since its real source is known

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
        """End a connection whose socket was just replaced, if :meth:`close` saw the old one."""
        if self._closed:
            raise ConnectionAbortedError


def _shut_down(sock: socket.socket) -> None:
    """Wake the thread that is blocked on ``sock``, without releasing the descriptor."""
    with suppress(OSError):  # it is already closed or disconnected
        sock.shutdown(socket.SHUT_RDWR)
