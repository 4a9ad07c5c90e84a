"""A snapshot manager's connections for bulk data: kept open, and spread over the interfaces."""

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
_CONNECT_S = 3.0  # over a named interface: whoever waits for this node must not time out first
_AVOID_S = 60.0  # an interface that could not reach a node


class _Path(NamedTuple):
    manager: str  # the address by which the job knows it
    address: str
    local_host: str = ""


class Buffer(NamedTuple):
    """The receive buffer of a connection between hosts."""

    nbytes: int = 0  # 0: the kernel fits it to the link
    if_short: bool = False  # only on a link with a short round trip


_AUTOMATIC = Buffer()
_BESIDE_TRAINING = Buffer(WINDOW_BYTES, if_short=True)  # more would queue up before its packets


class Interfaces:
    """Listens on each of ``snapshot.interfaces``; one that is unusable has "" in the lists.

    A job that is bound to loopback stays there.
    """

    def __init__(self, setting: str, bind: str) -> None:
        self.hosts: list[str] = []
        self.addresses: list[str] = []
        self.listeners: list[socket.socket] = []
        self.problems: list[str] = []
        for name in () if is_loopback(bind) else interface_names(setting):
            try:
                check_interfaces(name)
                host = interface_address(name)
                self.listeners.append(listen_tcp(format_address(host, 0)))
                address = bound_address(self.listeners[-1])
            except UsageError as error:  # it has gone since the launch
                host = address = ""
                self.problems.append(str(error))
            self.hosts.append(host)
            self.addresses.append(address)


class Network:
    """Lends connections to threads.

    Args:
        hosts: this node's addresses on ``snapshot.interfaces``; each talks to the other nodes'
            interface at the same position.
        on_trouble: gets a warning, from any thread, once for each interface that fails.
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
        self._paths: dict[str, list[_Path]] = {}  # over the named interfaces, by manager
        self._busy: Counter[str] = Counter()  # connections, by local host
        self._used: Counter[_Path] = Counter()
        self._avoided_until_s: dict[_Path, float] = {}
        self._warned: set[str] = set()

    @contextmanager
    def connection(self, node: int, address: str, buffer: Buffer) -> Iterator[Source]:
        """A connection over the least busy interface that works, or else to ``address``."""
        failures: dict[str, FtrainError] = {}
        with ExitStack() as stack:
            for path in self._choices(node, address):
                try:
                    source = stack.enter_context(self._lend(node, path, buffer))
                    break
                except FtrainError as error:
                    self._avoided_until_s[path] = time.monotonic() + _AVOID_S
                    failures[path.local_host] = error
            else:
                source = stack.enter_context(self._lend(node, _Path(address, address), buffer))
            for host, why in failures.items():  # so the node itself is alive
                self._warn(host, f"can't reach node {node} from {host} ({why})")
            yield source

    def close(self, keep: Collection[str] = ()) -> None:
        """Close the idle connections, except to the managers at these addresses."""
        with self._lock:
            for path, buffer in [key for key in self._idle if key[0].manager not in keep]:
                self._paths.pop(path.manager, None)
                for source in self._idle.pop((path, buffer)):
                    source.close()

    def _choices(self, node: int, address: str) -> list[_Path]:
        if not self._hosts:
            return []
        if (paths := self._paths.get(address)) is None:
            with self._lend(node, _Path(address, address), _AUTOMATIC) as source:
                pairs = zip(source.interfaces(), self._hosts, strict=False)
            paths = self._paths[address] = [_Path(address, *pair) for pair in pairs if all(pair)]
            if not paths:
                self._warn("", f"shares no interface with node {node}")
        usable = [p for p in paths if self._avoided_until_s.get(p, 0.0) <= time.monotonic()]
        return sorted(usable, key=lambda path: (self._busy[path.local_host], self._used[path]))

    @contextmanager
    def _lend(self, node: int, path: _Path, buffer: Buffer) -> Iterator[Source]:
        if path.address and is_loopback(parse_address(path.address)[0]):
            buffer = _AUTOMATIC  # limit_window sizes them all, so any transfer can reuse one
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
                    # If the link is cut, each idle connection would cost another timeout.
                    for one in (source, *self._idle.pop((path, buffer), ())):
                        one.close()

    def _warn(self, host: str, what: str) -> None:
        if host not in self._warned:
            self._warned.add(host)
            self._on_trouble(
                f"node {self._identity.node} {what}, so its snapshot traffic takes another "
                "interface: check that snapshot.interfaces names the same networks, in the same "
                "order, on every host"
            )


class Connections:
    """The connections of one parity round, rebuild or fetch, which can be cancelled together.

    ``urgent``: training waits for it, so its packets have normal priority, and the kernel sizes its
    buffers unless ``buffer_bytes`` does.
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
        self._lent: set[Source] = set()

    @contextmanager
    def lane(self) -> Iterator[SourceOf]:
        """Gives the calling thread a connection of its own to each node that it asks for."""
        sources: dict[int, Source] = {}

        def source_of(node: int) -> Source:
            if node not in sources:
                lent = self._network.connection(node, self.address_of(node), self._buffer)
                source = sources[node] = stack.enter_context(lent)
                source.urgent = self._urgent
                with self._lock:
                    self._lent.add(source)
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
        """PeerLostError after :meth:`cancel`."""
        if self.cancelled.is_set():
            raise PeerLostError("the transfer was cancelled")
