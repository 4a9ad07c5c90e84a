"""A barrier among the ranks of one replica group, so that an operation ends on all or on none.

Each rank of a group is in a different ring, that of its lane, and one ring may break after another
has finished.  Without this barrier, rank 0 could apply an averaged gradient that rank 1 never gets.

1. A rank receives the whole result of its own ring, and enters the barrier (``GroupPeers.reach``).
2. The barrier is passed when all ranks of the group have the results of their rings.
3. Only then does the rank tell its ring that it has the result.

An operation returns once all peers of a ring have said so.  A return in any ring therefore proves
that every ring has its result.  :mod:`.protocol.group_barrier` has the barrier's algorithm, in
which a rank sends one message in each of ``log2(ranks)`` *barrier rounds*.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ftrain.comms import wire
from ftrain.comms.errors import FtrainError, PeerLostError, RemoteProtocolError
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.peer_listener import PeerListener
from ftrain.comms.fleet.protocol.group_barrier import GroupBarrier, told_by
from ftrain.comms.fleet.protocol.ring.ring import OpId
from ftrain.comms.transport.channel_blocking import BlockingChannel

_NO_TIMEOUT_S = 1e8  # the connections are silent between operations, however long that is
_CONNECT_S = 30.0
_OPEN_BARRIERS_MAX = 65536  # bounds the memory that a broken rank's messages can take

Point = tuple[int, int, int]
"""Identifies a barrier: the view, and the operation's tag and number."""


@dataclass(frozen=True, slots=True)
class Reached:
    """A rank's message in barrier round ``number`` of the barrier ``point``."""

    point: Point
    number: int


wire.register(Reached)


class GroupPeers:
    """One rank's connections to the other ranks of its replica group, and its open barriers.

    A ``Fleet`` owns one if its member has several ranks.  It is thread-safe: the ring thread enters
    barriers, and each incoming connection has a thread that receives messages.

    Args:
        rank, ranks: this rank's number within the group, and the group's size.
        lost: called from a new thread if another rank is gone while a barrier waits.  The group
            can't go on without that rank.
    """

    def __init__(
        self, access: Access, rank: int, ranks: int, lost: Callable[[FtrainError], None]
    ) -> None:
        self._access = access
        self._rank = rank
        self._ranks = ranks
        self._on_lost = lost

        self._lock = threading.Lock()  # guards the fields of this block
        self._channels: list[BlockingChannel] = []  # outgoing, indexed by barrier round
        self._barriers: dict[Point, GroupBarrier] = {}
        self._on_passed: dict[Point, Callable[[], None]] = {}  # barriers that this rank waits in
        self._oldest_view = 0  # messages about earlier views are ignored
        self._connection_error: Exception | None = None  # the first, which shows a rank is gone
        self._closed = False

        self._listener = PeerListener(access, self._receive_from, _NO_TIMEOUT_S)
        self.address = self._listener.address

    def connect(self, addresses: Sequence[str]) -> None:
        """Connect to the rank that this one notifies in each barrier round.

        ``addresses`` has every rank's ``address``, in rank order.  Raises PeerLostError or
        AuthenticationError.
        """
        for rank in told_by(self._rank, self._ranks):
            channel = self._access.connect(addresses[rank], _CONNECT_S)
            channel.settimeout(_NO_TIMEOUT_S)
            with self._lock:
                self._channels.append(channel)

    def reach(self, view: int, op: OpId, passed: Callable[[], None]) -> None:
        """Enter the barrier of ``op`` in ``view``, without waiting for the other ranks.

        The ring thread calls this when this rank has the whole result.  Once all ranks of the group
        have entered, ``passed`` is called, from this thread or from a receiving thread.
        """
        point = (view, op.tag, op.number)
        with self._lock:
            self._on_passed[point] = passed
            self._barrier(point).reach()
        self._advance(point)

    def forget_before(self, view: int) -> None:
        """Drop the barriers of earlier views, once the coordinator has decided their operations."""
        with self._lock:
            self._oldest_view = view
            obsolete = [point for point in self._barriers if point[0] < view]
            for point in obsolete:
                del self._barriers[point]
                self._on_passed.pop(point, None)

    def close(self) -> None:
        """Close the listener and all connections."""
        with self._lock:
            self._closed = True
            channels = tuple(self._channels)

        # Closing the listener joins the receiving threads, which may be blocked in a send.
        for channel in channels:
            channel.interrupt()
        self._listener.close()
        for channel in channels:
            channel.close()

    # ------------------------------------------------------------------ internals

    def _barrier(self, point: Point) -> GroupBarrier:
        """Return a barrier, which this rank's entry or a faster rank's message creates.

        The caller holds the lock.
        """
        barrier = self._barriers.get(point)
        if barrier is None:
            if len(self._barriers) >= _OPEN_BARRIERS_MAX:
                raise RemoteProtocolError(f"{_OPEN_BARRIERS_MAX} operations are whole and not over")
            barrier = GroupBarrier(self._ranks)
            self._barriers[point] = barrier
        return barrier

    def _advance(self, point: Point) -> None:
        """Send the barrier's messages that are due, and call its callback if it is passed."""
        on_passed = None
        with self._lock:
            barrier = self._barriers.get(point)
            if barrier is None:  # another thread has just passed or dropped it
                return
            try:
                for barrier_round in barrier.to_say():
                    self._channels[barrier_round].send(Reached(point, barrier_round))
            except FtrainError as error:
                self._connection_error = self._connection_error or error
            if barrier.passed:
                del self._barriers[point]
                on_passed = self._on_passed.pop(point)

        if on_passed is not None:
            on_passed()
        self._report_lost_rank()

    def _receive_from(self, channel: BlockingChannel) -> None:
        """Receive one rank's barrier messages until its connection ends, in its own thread."""
        own = self._access.identity
        sender = channel.peer
        is_same_group = sender.node // self._ranks == own.node // self._ranks
        if not is_same_group or sender.incarnation != own.incarnation:
            return

        try:
            while True:
                message = channel.receive()
                if not isinstance(message, Reached):
                    raise RemoteProtocolError(
                        f"{channel.peer} sent something other than a barrier message"
                    )
                view = message.point[0]
                with self._lock:
                    if view < self._oldest_view:
                        continue
                    self._barrier(message.point).heard(message.number)
                self._advance(message.point)
        except (FtrainError, ValueError) as error:  # ValueError: there is no such barrier round
            with self._lock:
                self._connection_error = self._connection_error or error
            self._report_lost_rank()

    def _report_lost_rank(self) -> None:
        """Call ``lost`` if a connection has failed and this rank waits in a barrier.

        A closed connection alone is no failure, because ranks exit one by one after a run.
        """
        with self._lock:
            is_waiting = self._on_passed and not self._closed
            error = self._connection_error if is_waiting else None

        # The callback needs its own thread: it joins the ring thread, which may be this one.
        if error is not None:
            failure = PeerLostError(f"a rank of this replica group is gone: {error}")
            threading.Thread(target=self._on_lost, args=(failure,), daemon=True).start()
