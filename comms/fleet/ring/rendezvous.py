"""Where the ranks of a ring meet: each connects to its right neighbour and is found by its left.

Neighbours on one host share memory, others talk over TCP and TLS.  Every connection begins with the
challenge of :mod:`ftrain.comms.protocol.handshake`; what does not pass it is closed.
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

_ARRIVED_MAX = 256  # lanes that nobody has asked for yet; the oldest is dropped for a newer one
_ARRIVED_FEW = 16  # more than a change needs: then those that have hung up are dropped
_CONNECTIONS_MAX = 64
_OTHERS_S = 0.5  # for a link's other connections, once one is there
_SHARED, _STRIPED = 1, 2  # phase of a JOIN whose lane is memory, or has several connections
_SEALS = F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL


@dataclass(frozen=True, slots=True)
class RingSettings:
    """A ring's settings; UsageError for invalid ones.  They must match on all ranks, except for
    ``connections`` and ``congestion``, which each sender chooses."""

    chunk_bytes: int = 1024 * 1024
    starts: int = 3  # chunks of its own that a rank has in the ring
    share_memory: bool = True
    connections: int = 1  # to a neighbour on another host
    congestion: str = ""  # control, one of the kernel's: cubic, bbr, ...; "": the system's

    def __post_init__(self) -> None:
        if not 64 <= self.chunk_bytes <= CHUNK_BYTES_MAX:
            raise UsageError(f"a chunk has 64 to {CHUNK_BYTES_MAX} bytes, not {self.chunk_bytes}")
        if not (1 <= self.starts <= 64 and 1 <= self.connections <= _CONNECTIONS_MAX):
            raise UsageError("starts and connections are numbers from 1 to 64")
        if self.congestion:
            with socket.socket() as sock:
                set_congestion(sock, self.congestion)


@dataclass(frozen=True, slots=True)
class _Arrival:
    """A lane that a left neighbour opened."""

    agreement: Agreement
    sock: socket.socket
    fd: int  # of its memory, or -1
    lanes: int  # connections of a striped link; 0: not striped

    def ended(self) -> bool:
        """Whether its other end has hung up."""
        poll = select.poll()
        poll.register(self.sock, select.POLLRDHUP)
        return bool(poll.poll(0))

    def close(self) -> None:
        self.sock.close()
        if self.fd >= 0:
            os.close(self.fd)


class RingRendezvous:
    """Connects one rank to its neighbours, for one ring after another.

    Args:
        bind, host, port, encrypt: see :class:`Access`.
        state: see :class:`Place`.
        ways: addresses of this host's other interfaces, on which it listens too.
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
        self._changed = threading.Condition()
        self._arrived: dict[tuple[int, int, int, int], _Arrival] = {}  # oldest first
        self._epoch = 0  # newest ring: what comes for older ones is closed
        self._closed = False
        self._listener = Listener(self._access, self._greet, ways)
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
        """The ring of ``places``, in this order; this rank's own is among them, and of the others
        only the neighbours' have to be known.

        After a failure all ranks try again under a higher ``epoch``, so that nobody takes a lane
        of the attempt before.  ``failed`` is the ring's.

        Raises PeerLostError for a neighbour that is not there in time, MemoryShortError.
        """
        rank, ranks = places.index(self.place), len(places)
        deadline_s = time.monotonic() + timeout_s
        with self._changed:
            self._epoch = max(self._epoch, epoch)
            for old in [key for key in self._arrived if key[0] < epoch]:
                self._arrived.pop(old).close()
        right, left = places[(rank + 1) % ranks], places[(rank - 1) % ranks]
        assert right is not None
        assert left is not None
        with ExitStack() as undo:
            lane_in: InLane | None = None
            lane_out: OutLane | None = None
            if ranks > 1:
                lane_out = self._reach(right, epoch, settings, deadline_s)
                undo.callback(lane_out.close, False)
                lane_in = self._found(left, epoch, settings, deadline_s)
                undo.callback(lane_in.close)
            ring = Ring(
                rank,
                ranks,
                lane_in,
                lane_out,
                chunk_bytes=settings.chunk_bytes,
                starts=settings.starts,
                failed=failed,
            )
            undo.pop_all()
            return ring

    def measure(self, target: Place, nbytes: int, seconds: float) -> tuple[int, float, float]:
        """See :func:`probe`.  Raises PeerLostError if ``target`` is unreachable."""
        try:
            return probe(self._access, target, nbytes, seconds)
        except AuthenticationError:
            raise
        except (FtrainError, OSError, UnicodeError) as error:
            raise _unreached(target, f"can't connect: {error}") from None

    def close(self) -> None:
        """Stop listening; existing rings keep running."""
        with self._changed:
            self._closed = True
            for arrival in self._arrived.values():
                arrival.close()
            self._arrived.clear()
            self._changed.notify_all()
        self._listener.close()

    # ------------------------------------------------------------ the right neighbour

    def _shares(self, neighbour: Place, settings: RingSettings) -> bool:
        return settings.share_memory and neighbour.host == self.place.host

    def _reach(
        self, right: Place, epoch: int, settings: RingSettings, deadline_s: float
    ) -> OutLane:
        """Open the link to the right neighbour."""
        slots, nbytes = settings.starts + 1, settings.chunk_bytes
        join = Head(FrameKind.JOIN, OpId(0, epoch))
        with ExitStack() as undo:
            if self._shares(right, settings):
                where = "\0" + right.local
                sock, agreement = self._connect(right, where, settings, deadline_s)
                undo.callback(sock.close)
                key, join = agreement.send_key, join._replace(phase=_SHARED)
                with _memory(slots * nbytes) as fd, _reaching(right):
                    lane: OutLane = SharedOut(sock, key, agreement.peer, fd, slots, nbytes, join)
            elif settings.connections == 1:
                sock, agreement = self._connect(right, right.address, settings, deadline_s)
                undo.callback(sock.close)
                lane = StreamOut(sock, agreement.send_key, agreement.peer, slots, nbytes)
                lane.say(join)
            else:
                found = self._connect_all(right, settings, deadline_s)
                for sock, _ in found:
                    undo.callback(sock.close)
                for number, (sock, agreement) in enumerate(found):
                    striped_join = join._replace(number=number, value=len(found), phase=_STRIPED)
                    with _reaching(right):
                        sock.sendall(HeadSender(agreement.send_key).seal(striped_join))
                ways = [(sock, agreement.send_key) for sock, agreement in found]
                lane = StripedOut(ways, found[0][1].peer, slots, nbytes)
            undo.pop_all()
            return lane

    def _connect_all(
        self, right: Place, settings: RingSettings, deadline_s: float
    ) -> list[tuple[socket.socket, Agreement]]:
        """Open all connections in parallel, spread over the network paths.  Once one is open, the
        rest get only a moment more, so that a cut path does not keep the neighbours apart."""
        addresses = (right.address, *right.ways)
        pool = ThreadPoolExecutor(settings.connections, "ftrain-connect")
        tries = [
            pool.submit(self._connect, right, address, settings, deadline_s)
            for address, _ in zip(cycle(addresses), range(settings.connections), strict=False)
        ]
        pool.shutdown(wait=False)
        found: list[Future[tuple[socket.socket, Agreement]]] = []
        pending, last_s = set(tries), deadline_s
        while pending and (left_s := last_s - time.monotonic()) > 0:
            done, pending = wait(pending, left_s, FIRST_COMPLETED)
            if not found and any(not one.exception() for one in done):
                last_s = min(last_s, time.monotonic() + _OTHERS_S)
            found += [one for one in done if not one.exception()]
        for late in pending:
            late.add_done_callback(_close_late)
        if not found:
            raise next((e for one in tries if one.done() and (e := one.exception())), None) or (
                _unreached(right, "no answer in time")
            )
        return [one.result() for one in found]

    def _connect(
        self, right: Place, where: str, settings: RingSettings, deadline_s: float
    ) -> tuple[socket.socket, Agreement]:
        """Open an authenticated connection."""
        with ExitStack() as undo, _reaching(right):
            sock, agreement = self._open(right, where, deadline_s)
            undo.enter_context(sock)
            _expect(agreement.peer, right)
            sock.setblocking(True)
            renew_keys(sock, sends=True)
            if sock.family != socket.AF_UNIX:
                # Buffers stay the kernel's: the ring bounds what is under way, and with less room
                # than that chunks leave in pieces, which costs a sixth more core time.
                send_unpaced(sock)
                if settings.congestion:
                    set_congestion(sock, settings.congestion)
            undo.pop_all()
            return sock, agreement

    def _open(self, right: Place, where: str, deadline_s: float) -> tuple[socket.socket, Agreement]:
        """Connect to ``where``: an address, or the name of an abstract unix socket."""
        try:
            if where.startswith("\0"):
                return self._access.open_local(where[1:], deadline_s)
            return self._access.open(where, deadline_s)
        except AuthenticationError:
            raise
        # A shared port accepts for a rank that is gone, so a failed handshake counts as well.
        except (OSError, UnicodeError, UsageError, ProtocolError) as error:
            why = getattr(error, "strerror", None) or str(error)
            why = "no answer in time" if isinstance(error, TimeoutError) else why
            shown = port_address(where.lstrip("\0"))
            raise _unreached(right, f"can't connect to {shown}: {why}") from None

    # ------------------------------------------------------------ the left neighbour

    def _found(self, left: Place, epoch: int, settings: RingSettings, deadline_s: float) -> InLane:
        """Wait for the link from the left neighbour."""
        slots, nbytes = settings.starts + 1, settings.chunk_bytes
        with ExitStack() as undo:
            arrivals = [self._await(left, epoch, 0, deadline_s)]
            undo.callback(arrivals[0].close)
            first = arrivals[0]
            peer, sock, fd = first.agreement.peer, first.sock, first.fd
            if (fd >= 0) != self._shares(left, settings):
                raise garbled(peer, "it opened another kind of transport")
            if first.lanes > _CONNECTIONS_MAX:
                raise garbled(peer, f"its link has {first.lanes} connections")
            for lane in range(1, first.lanes):
                arrivals.append(self._await(left, epoch, lane, deadline_s))
                undo.callback(arrivals[-1].close)
            if fd < 0:
                ways = [(one.sock, one.agreement.receive_key) for one in arrivals]
                undo.pop_all()
                if first.lanes:
                    return StripedIn(ways, peer, slots, nbytes)
                return StreamIn(*ways[0], peer, nbytes, frames=1)
            if os.fstat(fd).st_size != slots * nbytes:
                raise garbled(peer, "it shares other memory than was agreed on")
            try:
                key = first.agreement.receive_key
                lane_in = SharedIn(sock, key, peer, fd, slots, nbytes, frames=1)
            except OSError as error:
                raise garbled(peer, f"its memory can't be mapped: {error.strerror}") from None
            undo.pop_all()
            os.close(fd)
            return lane_in

    def _await(self, left: Place, epoch: int, lane: int, deadline_s: float) -> _Arrival:
        key = (epoch, lane, left.node, left.incarnation)
        with self._changed:
            while key not in self._arrived:
                left_s = deadline_s - time.monotonic()
                if self._closed:
                    raise PeerLostError("the ring rendezvous was closed here")
                if left_s <= 0:
                    own = port_address(self.place.address)
                    raise _unreached(left, f"it did not come in time to {own}")
                self._changed.wait(left_s)
            return self._arrived.pop(key)

    def _make_room(self, key: tuple[int, int, int, int]) -> None:
        """Make room for a lane, under the lock.  No peer gets over half, so none blocks others."""
        if before := self._arrived.pop(key, None):
            before.close()
        if len(self._arrived) >= _ARRIVED_FEW:
            for ended in [old for old, one in self._arrived.items() if one.ended()]:
                self._arrived.pop(ended).close()
        own = [old for old in self._arrived if old[2:] == key[2:]]
        if len(own) >= _ARRIVED_MAX // 2 or len(self._arrived) >= _ARRIVED_MAX:
            self._arrived.pop((own or list(self._arrived))[0]).close()

    def _greet(self, connection: Connection, agreement: Agreement) -> None:
        sock = connection.sock
        fds: list[int] = []
        try:
            header = connection.receive_exactly(HEADER_BYTES, fds)
            sock.setblocking(True)
            head = HeadReceiver(agreement.receive_key).open(header)
            if head.word is FrameKind.PROBE:
                take_probe(sock, min(head.value, PROBE_BYTES_MAX), PROBE_S_MAX)
                return
            shared = head.phase == _SHARED
            if head.word is not FrameKind.JOIN or len(fds) != shared or not _sealed(fds):
                raise RemoteProtocolError("a connection must begin with JOIN")
            peer = agreement.peer
            renew_keys(sock, sends=False)
            with self._changed:
                if self._closed or head.op.number < self._epoch:
                    raise RemoteProtocolError("it is of no ring here")
                lanes = head.value if head.phase == _STRIPED else 0
                key = (head.op.number, head.number, peer.node, peer.incarnation)
                self._make_room(key)
                fd = fds.pop() if shared else -1
                connection.keep()
                self._arrived[key] = _Arrival(agreement, sock, fd, lanes)
                self._changed.notify_all()
        finally:
            for fd in fds:
                os.close(fd)


def _close_late(late: Future[tuple[socket.socket, Agreement]]) -> None:
    if not late.exception():
        late.result()[0].close()


@contextmanager
def _reaching(right: Place) -> Iterator[None]:
    """Report an OSError in the block as a failure to reach the neighbour."""
    try:
        yield
    except FtrainError:  # some of which are OSErrors as well
        raise
    except OSError as error:
        why = error.strerror or "no answer in time"
        raise _unreached(right, f"can't connect: {why}") from None


def _expect(peer: Identity, place: Place) -> None:
    if (peer.node, peer.incarnation) != (place.node, place.incarnation):
        raise _unreached(place, f"{peer} (incarnation {peer.incarnation}) answered in its place")


def _unreached(place: Place, why: str) -> PeerLostError:
    text = f"node {place.node} (incarnation {place.incarnation}): {why}"
    return PeerLostError(text, node=place.node, reached=False)


@contextmanager
def _memory(nbytes: int) -> Iterator[int]:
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


def _sealed(fds: Sequence[int]) -> bool:
    """Whether the memory can't be cut off under us, which would kill this process."""
    try:
        return all(fcntl.fcntl(fd, F_GET_SEALS) & _SEALS == _SEALS for fd in fds)
    except OSError:
        return False
