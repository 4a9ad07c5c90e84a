"""Builds a ring: connects a rank to its right neighbour, and waits for its left one.

Each rank listens for as long as it is in the fleet, and announces its addresses as a ``Place``.
When the coordinator sends out a view, every rank calls :meth:`RingRendezvous.join` with the places
in ring order, and with an *epoch*, which numbers the attempts to build a ring. The fleet uses its
view's number for that.

1. The rank connects to its right neighbour. Both pass the challenge of
   :mod:`ftrain.comms.protocol.handshake`, or the connection is closed.
2. It sends a JOIN frame with the epoch. A listener thread of the neighbour sets the connection
   aside as an *arrival*, even if the neighbour has not called ``join`` yet. So no rank's connecting
   waits for another's, which would deadlock round the ring.
3. The rank waits for the arrival from its own left neighbour.
4. It wraps each link in a *lane*, the link's transport (:mod:`.lanes`), and starts a ``Ring``.
   Neighbours on one host share memory. Others use one or several TCP connections, usually with TLS.

If a neighbour dies meanwhile, ``join`` raises PeerLostError, at the latest after its timeout, or
the new ring breaks at once. The next attempt has a higher epoch, and discards the older arrivals.
"""

from __future__ import annotations

import fcntl
import os
import select
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import cycle

from ftrain.comms.errors import (
    AuthenticationError,
    FtrainError,
    MemoryShortError,
    PeerLostError,
    ProtocolError,
    RemoteProtocolError,
    UsageError,
)
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.listener import Connection, Listener
from ftrain.comms.fleet.protocol.place import Place, port_address
from ftrain.comms.fleet.protocol.ring.chunk_frames import (
    CHUNK_BYTES_MAX,
    HEADER_BYTES,
    FrameKind,
    Head,
    HeadReceiver,
    HeadSender,
)
from ftrain.comms.fleet.protocol.ring.ring import OpId
from ftrain.comms.fleet.ring.lanes import InLane, OutLane, garbled
from ftrain.comms.fleet.ring.probe import PROBE_BYTES_MAX, PROBE_S_MAX, probe, take_probe
from ftrain.comms.fleet.ring.ring import Ring
from ftrain.comms.fleet.ring.shared_lane import SharedIn, SharedOut
from ftrain.comms.fleet.ring.stream_lane import StreamIn, StreamOut
from ftrain.comms.fleet.ring.striped_lane import StripedIn, StripedOut
from ftrain.comms.host.syscalls import (
    F_ADD_SEALS,
    F_GET_SEALS,
    F_SEAL_GROW,
    F_SEAL_SEAL,
    F_SEAL_SHRINK,
    memfd_create,
)
from ftrain.comms.protocol.handshake import Agreement, Identity
from ftrain.comms.transport.addresses import WILDCARDS, host_id, set_congestion
from ftrain.comms.transport.bulk import send_unpaced
from ftrain.comms.transport.tls import renew_keys

_ARRIVALS_MAX = 256  # at this many unclaimed arrivals, an old one is dropped for each new one
# From this many on, which is more than a change of members needs, those that hung up are dropped.
_ARRIVALS_PRUNED_FROM = 16
_CONNECTIONS_MAX = 64  # for one link
_OTHERS_S = 0.5  # how long a link's other connections may take, once its first one is open
_SEALS = F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL  # these fix the size of a link's shared memory

# The `phase` field of a JOIN frame names the link's transport. 0 means a single TCP connection.
_SHARED = 1
_STRIPED = 2

_ArrivalKey = tuple[int, int, int, int]
"""The epoch, the connection's index in its link, and the sender's node and incarnation."""


@dataclass(frozen=True, slots=True)
class RingSettings:
    """A ring's settings. Invalid values raise UsageError.

    They must match on all ranks, except for ``connections`` and ``congestion``, which each rank
    chooses for its outgoing link.

    Attributes:
        chunk_bytes: the size limit of a chunk.
        starts: a rank's flow-control credits: how many more chunks it may have put into the ring
            than it has taken out. A link has buffers for one chunk more than this.
        share_memory: whether neighbours on one host use shared memory instead of TCP.
        connections: the number of connections of a link over TCP.
        congestion: one of the kernel's TCP congestion controls, such as "cubic" or "bbr". With "",
            a link of low latency uses Reno, and any other the system's default.
    """

    chunk_bytes: int = 1024 * 1024
    starts: int = 3
    share_memory: bool = True
    connections: int = 1
    congestion: str = ""

    def __post_init__(self) -> None:
        if not 64 <= self.chunk_bytes <= CHUNK_BYTES_MAX:
            raise UsageError(f"a chunk has 64 to {CHUNK_BYTES_MAX} bytes, not {self.chunk_bytes}")
        if not (1 <= self.starts <= 64 and 1 <= self.connections <= _CONNECTIONS_MAX):
            raise UsageError("starts and connections are numbers from 1 to 64")
        if self.congestion:
            # Only trying shows whether the kernel has it.
            with socket.socket() as sock:
                set_congestion(sock, self.congestion)


@dataclass(frozen=True, slots=True)
class _Arrival:
    """A connection from a left neighbour that has sent JOIN, and waits to be used in a ring."""

    agreement: Agreement
    sock: socket.socket
    fd: int  # the shared memory that came with it, or -1 for a link over TCP
    striped_connections: int  # how many connections its link has if that is striped, else 0

    def ended(self) -> bool:
        """Return whether the other end has hung up."""
        poll = select.poll()
        poll.register(self.sock, select.POLLRDHUP)
        return bool(poll.poll(0))

    def close(self) -> None:
        """Close the connection and its shared memory, if any."""
        self.sock.close()
        if self.fd >= 0:
            os.close(self.fd)


class RingRendezvous:
    """Connects one rank to its neighbours, for one ring after another.

    The ``Fleet`` owns one, in the rank's process. It listens in background threads until it is
    closed, and also receives other ranks' probes (:mod:`.probe`). ``place`` is what the neighbours
    need to reach it.

    Args:
        identity: this rank's identity, which the handshake proves.
        secret: the fleet's shared secret.
        bind, host, port, encrypt: where and how to listen; see :class:`Access`.
        state: the address of this rank's state server, which is only announced in ``place``.
        ways: the addresses of this host's other interfaces, on which it listens too. Each is a
            further network path for a striped link.
    """

    def __init__(
        self,
        identity: Identity,
        secret: bytes,
        bind: str = "127.0.0.1",
        host: str = "",
        state: str = "",
        ways: Sequence[str] = (),
        *,
        port: int = 0,
        encrypt: bool = True,
    ) -> None:
        if bind in WILDCARDS and not host:
            raise UsageError(f"listening on {bind} needs a host name for others to connect to")
        self._access = Access(identity, secret, bind, host, port, encrypt)

        # The listener's threads and the callers of `join` share the following, under this lock.
        self._changed = threading.Condition()
        self._arrivals: dict[_ArrivalKey, _Arrival] = {}  # oldest first
        self._newest_epoch = 0  # connections for an older epoch are refused
        self._closed = False

        self._listener = Listener(self._access, self._on_connection, ways)
        self.place = Place(
            identity.node,
            identity.incarnation,
            self._listener.address,
            host_id(),
            self._listener.local_name,
            state,
            tuple(self._listener.other_addresses),
        )

    def join(
        self,
        epoch: int,
        places: Sequence[Place | None],
        settings: RingSettings,
        *,
        timeout_s: float,
        failed: Callable[[FtrainError], None] | None = None,
    ) -> Ring:
        """Connect to both neighbours, and return the running ring, which the caller then owns.

        This blocks, so the fleet calls it in a thread of its own, once for each view.

        Args:
            epoch: the number of this attempt, equal on all ranks. After a failure they use a higher
                one, so that no rank takes a connection of the failed attempt.
            places: the ranks in ring order. All but this rank and its neighbours may be None.
            settings: the ring's settings.
            timeout_s: the time limit for both links together.
            failed: called if the ring breaks later; see :class:`Ring`.

        Raises:
            PeerLostError: a neighbour was not reached in time, or broke the protocol.
            AuthenticationError: the right neighbour did not pass the handshake.
            MemoryShortError: the shared memory could not be allocated.
        """
        rank = places.index(self.place)
        ranks = len(places)
        deadline_s = time.monotonic() + timeout_s
        with self._changed:
            self._newest_epoch = max(self._newest_epoch, epoch)
            for stale_key in [key for key in self._arrivals if key[0] < epoch]:
                self._arrivals.pop(stale_key).close()

        right = places[(rank + 1) % ranks]
        left = places[(rank - 1) % ranks]
        assert right is not None
        assert left is not None
        with ExitStack() as cleanup:
            lane_in: InLane | None = None
            lane_out: OutLane | None = None
            if ranks > 1:
                lane_out = self._open_lane_out(right, epoch, settings, deadline_s)
                cleanup.callback(lane_out.close, False)
                lane_in = self._accept_lane_in(left, epoch, settings, deadline_s)
                cleanup.callback(lane_in.close)
            ring = Ring(
                rank,
                ranks,
                lane_in,
                lane_out,
                chunk_bytes=settings.chunk_bytes,
                starts=settings.starts,
                failed=failed,
            )
            cleanup.pop_all()
            return ring

    def measure(self, target: Place, nbytes: int, seconds: float) -> tuple[int, float, float]:
        """Measure the link to ``target`` with :func:`probe`, and return its result.

        Raises PeerLostError if ``target`` is unreachable, or AuthenticationError.
        """
        try:
            return probe(self._access, target, nbytes, seconds)
        except AuthenticationError:
            raise
        except (FtrainError, OSError, UnicodeError) as error:
            raise _unreached(target, f"can't connect: {error}") from None

    def close(self) -> None:
        """Stop listening, and fail any ``join`` that waits for an arrival. Rings keep running."""
        with self._changed:
            self._closed = True
            for arrival in self._arrivals.values():
                arrival.close()
            self._arrivals.clear()
            self._changed.notify_all()
        self._listener.close()

    # ------------------------------------------------------------ the right neighbour

    def _shares_memory(self, neighbour: Place, settings: RingSettings) -> bool:
        return settings.share_memory and neighbour.host == self.place.host

    def _open_lane_out(
        self, right: Place, epoch: int, settings: RingSettings, deadline_s: float
    ) -> OutLane:
        """Connect to the right neighbour, send JOIN, and return the outgoing lane."""
        slots = settings.starts + 1  # with one buffer more than credits, the ring can't deadlock
        nbytes = settings.chunk_bytes
        join = Head(FrameKind.JOIN, OpId(0, epoch))

        with ExitStack() as cleanup:
            if self._shares_memory(right, settings):
                unix_address = "\0" + right.local
                sock, agreement = self._connect(right, unix_address, settings, deadline_s)
                cleanup.callback(sock.close)
                key = agreement.send_key
                join = join._replace(phase=_SHARED)
                with _shared_memory(slots * nbytes) as fd, _reaching(right):
                    lane: OutLane = SharedOut(sock, key, agreement.peer, fd, slots, nbytes, join)
            elif settings.connections == 1:
                sock, agreement = self._connect(right, right.address, settings, deadline_s)
                cleanup.callback(sock.close)
                lane = StreamOut(sock, agreement.send_key, agreement.peer, slots, nbytes)
                lane.say(join)
            else:
                opened = self._connect_all(right, settings, deadline_s)
                for sock, _ in opened:
                    cleanup.callback(sock.close)
                # Some attempts may have failed, so each JOIN says how many connections to expect.
                for number, (sock, agreement) in enumerate(opened):
                    striped_join = join._replace(number=number, value=len(opened), phase=_STRIPED)
                    with _reaching(right):
                        sock.sendall(HeadSender(agreement.send_key).seal(striped_join))
                connections = [(sock, agreement.send_key) for sock, agreement in opened]
                _, first_agreement = opened[0]
                lane = StripedOut(connections, first_agreement.peer, slots, nbytes)
            cleanup.pop_all()
            return lane

    def _connect_all(
        self, right: Place, settings: RingSettings, deadline_s: float
    ) -> list[tuple[socket.socket, Agreement]]:
        """Open a striped link's connections in parallel, and return those that succeeded.

        They are spread over the neighbour's addresses. Once one is open, the rest get only
        ``_OTHERS_S`` more, so that a dead network path does not hold up the ring. If none opens,
        the first attempt's error is raised.
        """
        addresses = (right.address, *right.ways)
        pool = ThreadPoolExecutor(settings.connections, "ftrain-connect")
        attempts = [
            pool.submit(self._connect, right, address, settings, deadline_s)
            for address, _ in zip(cycle(addresses), range(settings.connections), strict=False)
        ]
        pool.shutdown(wait=False)

        succeeded: list[Future[tuple[socket.socket, Agreement]]] = []
        pending = set(attempts)
        wait_until_s = deadline_s
        while pending and (remaining_s := wait_until_s - time.monotonic()) > 0:
            done, pending = wait(pending, remaining_s, FIRST_COMPLETED)
            if not succeeded and any(not attempt.exception() for attempt in done):
                wait_until_s = min(wait_until_s, time.monotonic() + _OTHERS_S)
            succeeded += [attempt for attempt in done if not attempt.exception()]
        for attempt in pending:
            attempt.add_done_callback(_close_late_connection)

        if not succeeded:
            errors = (attempt.exception() for attempt in attempts if attempt.done())
            raise next(filter(None, errors), None) or _unreached(right, "no answer in time")
        return [attempt.result() for attempt in succeeded]

    def _connect(
        self, right: Place, address: str, settings: RingSettings, deadline_s: float
    ) -> tuple[socket.socket, Agreement]:
        """Open one connection to ``right``, check who has answered, and set it up for sending."""
        with ExitStack() as cleanup, _reaching(right):
            sock, agreement = self._open(right, address, deadline_s)
            cleanup.enter_context(sock)
            _check_identity(agreement.peer, right)
            sock.setblocking(True)
            renew_keys(sock, sends=True)
            if sock.family != socket.AF_UNIX:
                # The socket's buffer size is left to the kernel. The ring limits the data in flight
                # itself, and with a smaller buffer, chunks leave in pieces, which costs a sixth
                # more CPU time.
                send_unpaced(sock)
                if settings.congestion:
                    set_congestion(sock, settings.congestion)
            cleanup.pop_all()
            return sock, agreement

    def _open(
        self, right: Place, address: str, deadline_s: float
    ) -> tuple[socket.socket, Agreement]:
        """Connect and authenticate, over TCP or, if ``address`` begins with NUL, a unix socket."""
        try:
            if address.startswith("\0"):
                return self._access.open_local(address[1:], deadline_s)
            return self._access.open(address, deadline_s)
        except AuthenticationError:
            raise
        # A port that a host's ranks share accepts connections even for a rank that is gone. So a
        # handshake that breaks off also means that the neighbour is unreachable.
        except (OSError, UnicodeError, UsageError, ProtocolError) as error:
            why = getattr(error, "strerror", None) or str(error)
            why = "no answer in time" if isinstance(error, TimeoutError) else why
            shown = port_address(address.lstrip("\0"))
            raise _unreached(right, f"can't connect to {shown}: {why}") from None

    # ------------------------------------------------------------ the left neighbour

    def _accept_lane_in(
        self, left: Place, epoch: int, settings: RingSettings, deadline_s: float
    ) -> InLane:
        """Wait for the left neighbour's connections, check them, and return the incoming lane."""
        slots = settings.starts + 1
        nbytes = settings.chunk_bytes
        with ExitStack() as cleanup:
            # The first connection says which transport the link has, and how many more will come.
            arrivals = [self._wait_for_arrival(left, epoch, 0, deadline_s)]
            cleanup.callback(arrivals[0].close)
            first = arrivals[0]
            peer = first.agreement.peer
            sock = first.sock
            fd = first.fd
            if (fd >= 0) != self._shares_memory(left, settings):
                raise garbled(peer, "it opened another kind of transport")
            if first.striped_connections > _CONNECTIONS_MAX:
                raise garbled(peer, f"its link has {first.striped_connections} connections")
            for index in range(1, first.striped_connections):
                arrivals.append(self._wait_for_arrival(left, epoch, index, deadline_s))
                cleanup.callback(arrivals[-1].close)

            # A link over TCP. Here and below, `frames=1` is the JOIN frame that has been read.
            if fd < 0:
                connections = [
                    (arrival.sock, arrival.agreement.receive_key) for arrival in arrivals
                ]
                cleanup.pop_all()
                if first.striped_connections:
                    return StripedIn(connections, peer, slots, nbytes)
                return StreamIn(*connections[0], peer, nbytes, frames=1)

            # A link in shared memory.
            if os.fstat(fd).st_size != slots * nbytes:
                raise garbled(peer, "it shares other memory than was agreed on")
            try:
                key = first.agreement.receive_key
                lane_in = SharedIn(sock, key, peer, fd, slots, nbytes, frames=1)
            except OSError as error:
                raise garbled(peer, f"its memory can't be mapped: {error.strerror}") from None
            cleanup.pop_all()
            os.close(fd)  # the mapping keeps the memory
            return lane_in

    def _wait_for_arrival(self, left: Place, epoch: int, index: int, deadline_s: float) -> _Arrival:
        """Wait for connection ``index`` from ``left`` in ``epoch``, and take it over."""
        key = (epoch, index, left.node, left.incarnation)
        with self._changed:
            while key not in self._arrivals:
                remaining_s = deadline_s - time.monotonic()
                if self._closed:
                    raise PeerLostError("the ring rendezvous was closed here")
                if remaining_s <= 0:
                    own_address = port_address(self.place.address)
                    raise _unreached(left, f"it did not come in time to {own_address}")
                self._changed.wait(remaining_s)
            return self._arrivals.pop(key)

    def _make_room(self, key: _ArrivalKey) -> None:
        """Drop arrivals as necessary to add one under ``key``. The lock must be held."""
        if replaced := self._arrivals.pop(key, None):
            replaced.close()

        if len(self._arrivals) >= _ARRIVALS_PRUNED_FROM:
            for ended_key in [
                other for other, arrival in self._arrivals.items() if arrival.ended()
            ]:
                self._arrivals.pop(ended_key).close()

        # No peer may hold more than half of the table, and a peer's own arrivals are dropped
        # first. So a peer that connects again and again can't crowd out the others.
        same_peer = [other for other in self._arrivals if other[2:] == key[2:]]
        if len(same_peer) >= _ARRIVALS_MAX // 2 or len(self._arrivals) >= _ARRIVALS_MAX:
            oldest_key = (same_peer or list(self._arrivals))[0]
            self._arrivals.pop(oldest_key).close()

    def _on_connection(self, connection: Connection, agreement: Agreement) -> None:
        """Read a new connection's first frame, and receive a probe or store the arrival.

        The listener calls this after the handshake, in a thread for this connection. It closes the
        connection afterwards, also on an error, unless ``connection.keep`` has been called.
        """
        sock = connection.sock
        fds: list[int] = []  # descriptors that came with the frame
        try:
            header = connection.receive_exactly(HEADER_BYTES, fds)
            sock.setblocking(True)
            head = HeadReceiver(agreement.receive_key).open(header)
            if head.word is FrameKind.PROBE:
                take_probe(sock, min(head.value, PROBE_BYTES_MAX), PROBE_S_MAX)
                return

            is_shared = head.phase == _SHARED
            expected_fds = 1 if is_shared else 0
            if head.word is not FrameKind.JOIN or len(fds) != expected_fds or not _are_sealed(fds):
                raise RemoteProtocolError("a connection must begin with JOIN")
            peer = agreement.peer
            renew_keys(sock, sends=False)

            epoch = head.op.number
            with self._changed:
                if self._closed or epoch < self._newest_epoch:
                    raise RemoteProtocolError("it is of no ring here")
                striped_connections = head.value if head.phase == _STRIPED else 0
                key = (epoch, head.number, peer.node, peer.incarnation)
                self._make_room(key)
                fd = fds.pop() if is_shared else -1
                connection.keep()
                self._arrivals[key] = _Arrival(agreement, sock, fd, striped_connections)
                self._changed.notify_all()
        finally:
            for fd in fds:
                os.close(fd)


def _close_late_connection(attempt: Future[tuple[socket.socket, Agreement]]) -> None:
    """Close a connection that has opened only after its link was built without it."""
    if not attempt.exception():
        attempt.result()[0].close()


@contextmanager
def _reaching(right: Place) -> Iterator[None]:
    """Report an OSError in the block as a failure to reach the neighbour."""
    try:
        yield
    except FtrainError:  # pass these on, although some of them are OSErrors too
        raise
    except OSError as error:
        why = error.strerror or "no answer in time"
        raise _unreached(right, f"can't connect: {why}") from None


def _check_identity(peer: Identity, place: Place) -> None:
    """Raise PeerLostError unless ``peer`` is the process that announced ``place``."""
    if (peer.node, peer.incarnation) != (place.node, place.incarnation):
        raise _unreached(place, f"{peer} (incarnation {peer.incarnation}) answered in its place")


def _unreached(place: Place, why: str) -> PeerLostError:
    """Return the error for a neighbour to which no link could be made."""
    text = f"node {place.node} (incarnation {place.incarnation}): {why}"
    return PeerLostError(text, node=place.node, reached=False)


@contextmanager
def _shared_memory(nbytes: int) -> Iterator[int]:
    """Yield an allocated and sealed memfd of ``nbytes``, and close it after the block."""
    try:
        fd = memfd_create("ftrain-lane", sealable=True)
    except OSError as error:
        raise MemoryShortError(f"there is no memory to share: {error.strerror}") from None
    try:
        try:
            os.posix_fallocate(fd, 0, nbytes)
            fcntl.fcntl(fd, F_ADD_SEALS, _SEALS)
        except OSError as error:
            raise MemoryShortError(f"{nbytes} bytes to share: {error.strerror}") from None
        yield fd
    finally:
        os.close(fd)


def _are_sealed(fds: Sequence[int]) -> bool:
    """Return whether the size of each memfd is fixed.

    Otherwise the neighbour could shrink it, and reading the mapping would kill this process.
    """
    try:
        return all(fcntl.fcntl(fd, F_GET_SEALS) & _SEALS == _SEALS for fd in fds)
    except OSError:
        return False
