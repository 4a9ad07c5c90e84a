"""Manages the connections on which a snapshot manager fetches bulk data from other nodes.

- :class:`Interfaces` listens on each network interface in ``snapshot.interfaces``.
- :class:`Network` keeps the outgoing connections open for reuse, and spreads them over those
  interfaces. If none of them works, it falls back to the manager's main address.
- :class:`Connections` lends connections to the worker threads of one operation, such as a parity
  round, and can cancel them together.

Each connection is a :class:`Source`, which one thread uses at a time.
"""

from __future__ import annotations

import socket
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

from ftrain.comms.errors import FtrainError, PeerLostError, UsageError
from ftrain.comms.transport.addresses import (
    bound_address,
    check_interfaces,
    format_address,
    interface_address,
    interface_names,
    is_loopback,
    listen_tcp,
    parse_address,
)
from ftrain.comms.transport.bulk import WINDOW_BYTES
from ftrain.comms.transport.channel import Identity
from ftrain.snapshot.source import TIMEOUT_S, Source

SourceOf = Callable[[int], Source]
"""Returns a connection to the node with the given number."""

# The timeout for connecting over one of `snapshot.interfaces`. It is short, so that there is time
# to fall back before a node that waits for this one times out.
_CONNECT_S = 3.0
_AVOID_S = 60.0  # how long a network path is skipped after a failure to connect


class _Path(NamedTuple):
    """A network path to another node's snapshot manager."""

    manager: str  # that manager's main address, by which the job knows it
    address: str  # the address to connect to
    local_host: str = ""  # the local address to connect from; with "", the kernel chooses


class Buffer(NamedTuple):
    """The size of the receive buffer for a connection between hosts."""

    nbytes: int = 0  # with 0, the kernel fits the size to the link
    if_short: bool = False  # apply `nbytes` only on a link with a short round trip


_AUTOMATIC = Buffer()
# With a larger buffer, background traffic would queue up ahead of training's packets.
_BESIDE_TRAINING = Buffer(WINDOW_BYTES, if_short=True)


class Interfaces:
    """Opens a listening socket on each of ``snapshot.interfaces``, when the manager starts.

    A job that is bound to loopback stays there, and opens none.

    Args:
        setting: the value of ``snapshot.interfaces``.
        bind: the host that the manager's main port listens on.

    Attributes:
        hosts: each interface's IP address, or "" if the interface is unusable. Nodes pair their
            interfaces by position, so an unusable one keeps its place.
        addresses: each interface's ``host:port``, or "" likewise.
        listeners: the sockets of the usable interfaces.
        problems: a warning for each unusable interface.
    """

    def __init__(self, setting: str, bind: str) -> None:
        self.hosts: list[str] = []
        self.addresses: list[str] = []
        self.listeners: list[socket.socket] = []
        self.problems: list[str] = []

        names = () if is_loopback(bind) else interface_names(setting)
        for name in names:
            try:
                check_interfaces(name)
                host = interface_address(name)
                self.listeners.append(listen_tcp(format_address(host, 0)))
                address = bound_address(self.listeners[-1])
            except UsageError as error:  # The interface has disappeared since the launch.
                host = ""
                address = ""
                self.problems.append(str(error))
            self.hosts.append(host)
            self.addresses.append(address)


class Network:
    """A pool of connections to other snapshot managers. Any thread may borrow from it.

    The snapshot manager owns one instance, which all its transfers share.

    Args:
        hosts: this node's addresses on ``snapshot.interfaces``. Each one connects to the other
            nodes' interface at the same position.
        on_trouble: called with a warning, from any thread, once for each interface that fails.
    """

    def __init__(
        self,
        identity: Identity,
        secret: bytes,
        hosts: Sequence[str] = (),
        on_trouble: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._identity = identity
        self._secret = secret
        self._hosts = hosts
        self._on_trouble = on_trouble
        self._lock = threading.Lock()
        self._idle: dict[tuple[_Path, Buffer], list[Source]] = defaultdict(list)
        # The paths over `snapshot.interfaces`, by the other manager's main address.
        self._paths: dict[str, list[_Path]] = {}
        self._busy: Counter[str] = Counter()  # the connections now on loan, by local host
        self._used: Counter[_Path] = Counter()  # all loans so far
        self._avoided_until_s: dict[_Path, float] = {}
        self._warned_hosts: set[str] = set()

    @contextmanager
    def connection(self, node: int, address: str, buffer: Buffer) -> Iterator[Source]:
        """Lend a connection to ``node``, over the least busy interface that works.

        If none works, the connection goes to ``address``, the main address of that node's manager.
        Raises an FtrainError if that fails too.
        """
        failures: dict[str, FtrainError] = {}
        with ExitStack() as stack:
            for path in self._usable_paths(node, address):
                try:
                    source = stack.enter_context(self._lend(node, path, buffer))
                    break
                except FtrainError as error:
                    self._avoided_until_s[path] = time.monotonic() + _AVOID_S
                    failures[path.local_host] = error
            else:
                source = stack.enter_context(self._lend(node, _Path(address, address), buffer))

            # A connection has succeeded, so the node is alive and the interfaces are to blame.
            for host, why in failures.items():
                self._warn(host, f"can't reach node {node} from {host} ({why})")
            yield source

    def close(self, keep: Collection[str] = ()) -> None:
        """Close the idle connections, except those to the managers at the addresses in ``keep``.

        The manager also calls this when a generation begins. The pool stays usable.
        """
        with self._lock:
            obsolete = [(path, buffer) for path, buffer in self._idle if path.manager not in keep]
            for path, buffer in obsolete:
                self._paths.pop(path.manager, None)
                for source in self._idle.pop((path, buffer)):
                    source.close()

    def _usable_paths(self, node: int, address: str) -> list[_Path]:
        """Return the paths over ``snapshot.interfaces`` that are not avoided, least busy first."""
        if not self._hosts:
            return []

        paths = self._paths.get(address)
        if paths is None:
            # Ask the other manager for its interfaces, and pair them with the local ones.
            with self._lend(node, _Path(address, address), _AUTOMATIC) as source:
                pairs = zip(source.interfaces(), self._hosts, strict=False)
            paths = [_Path(address, remote, local) for remote, local in pairs if remote and local]
            self._paths[address] = paths
            if not paths:
                self._warn("", f"shares no interface with node {node}")

        usable = [
            path for path in paths if self._avoided_until_s.get(path, 0.0) <= time.monotonic()
        ]
        return sorted(usable, key=lambda path: (self._busy[path.local_host], self._used[path]))

    @contextmanager
    def _lend(self, node: int, path: _Path, buffer: Buffer) -> Iterator[Source]:
        """Lend an idle or new connection over ``path``. It returns to the pool if it ends idle."""
        # On loopback, `limit_window` gives all connections the same buffers. So they go into one
        # pool, from which any transfer can take them.
        if path.address and is_loopback(parse_address(path.address)[0]):
            buffer = _AUTOMATIC

        with self._lock:
            idle = self._idle[path, buffer]
            source = (
                idle.pop() if idle else Source(node, path.address, self._identity, self._secret)
            )
            self._busy[path.local_host] += 1
            self._used[path] += 1

        try:
            channel = source.connect(path.local_host, _CONNECT_S if path.local_host else TIMEOUT_S)
            if buffer.nbytes:
                channel.limit_receiving(buffer.nbytes, if_short=buffer.if_short)
            yield source
        finally:
            with self._lock:
                self._busy[path.local_host] -= 1
                if source.idle:
                    self._idle[path, buffer].append(source)
                else:
                    # The connection failed or was abandoned. Close the path's idle ones too: if the
                    # link is cut, each of them would cost another timeout.
                    for suspect in (source, *self._idle.pop((path, buffer), ())):
                        suspect.close()

    def _warn(self, host: str, what: str) -> None:
        if host not in self._warned_hosts:
            self._warned_hosts.add(host)
            self._on_trouble(
                f"node {self._identity.node} {what}, so its snapshot traffic takes another "
                "interface: check that snapshot.interfaces names the same networks, in the same "
                "order, on every host"
            )


class Connections:
    """The connections of one parity round, rebuild or fetch, which can be cancelled together.

    Args:
        address_of: returns the main address of a node's snapshot manager.
        urgent: whether training waits for the operation. If not, the data chunks that it requests
            are sent at low priority, and its receive buffers are small.
        buffer_bytes: the size of an urgent operation's receive buffers; with 0, the kernel chooses.
    """

    def __init__(
        self,
        network: Network,
        address_of: Callable[[int], str],
        *,
        urgent: bool = False,
        buffer_bytes: int = 0,
    ) -> None:
        self.address_of = address_of
        self.cancelled = threading.Event()
        self._network = network
        self._urgent = urgent
        self._buffer = Buffer(buffer_bytes) if urgent else _BESIDE_TRAINING
        self._lock = threading.Lock()
        self._lent: set[Source] = set()  # the connections that `cancel` has to interrupt

    @contextmanager
    def lane(self) -> Iterator[SourceOf]:
        """Yield a function that gives the calling thread its own connection to any node.

        Each connection is borrowed on first use, and goes back to the pool when the block ends. The
        function raises PeerLostError after :meth:`cancel`.
        """
        sources: dict[int, Source] = {}

        def source_of(node: int) -> Source:
            if node not in sources:
                lent = self._network.connection(node, self.address_of(node), self._buffer)
                source = stack.enter_context(lent)
                sources[node] = source
                source.urgent = self._urgent
                with self._lock:
                    self._lent.add(source)
            # This comes after the registration, so a concurrent `cancel` either interrupts the
            # connection or is noticed here.
            self.raise_if_cancelled()
            return sources[node]

        with ExitStack() as stack:
            try:
                yield source_of
            finally:
                with self._lock:
                    self._lent.difference_update(sources.values())

    def cancel(self) -> None:
        """Make every wait for another node raise soon; any thread may call it."""
        with self._lock:
            self.cancelled.set()
            for source in self._lent:
                source.interrupt()

    def raise_if_cancelled(self) -> None:
        """Raise PeerLostError if :meth:`cancel` has been called."""
        if self.cancelled.is_set():
            raise PeerLostError("the transfer was cancelled")
