"""The ranks of one replica group, for each other: an operation ends for all of them or for none.

Each lane of a fleet has a ring of its own, and one may break when another is through.  So a rank
says in its ring that it has the whole of an operation only once all ranks of its group do, each of
its own part.  A rank that hears in one ring that everybody has everything knows it of all rings.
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

_FOR_EVER_S = 1e8  # nothing is said while nothing is under way
_CONNECT_S = 30.0
_POINTS_MAX = 65536

Point = tuple[int, int, int]
"""View, tag and number of an operation; in this order, because views only rise."""


@dataclass(frozen=True, slots=True)
class Reached:
    """The message of one round of a barrier."""

    point: Point
    number: int


wire.register(Reached)


class GroupPeers:
    """One rank's connections to the other ranks of its replica group.

    ``lost`` is called, from any thread, when one of them is gone, which ends the whole group.
    """

    def __init__(
        self, access: Access, rank: int, ranks: int, lost: Callable[[FtrainError], None]
    ) -> None:
        self._access, self._rank, self._ranks, self._lost = access, rank, ranks, lost
        self._lock = threading.Lock()  # of everything below
        self._channels: list[BlockingChannel] = []  # by round
        self._barriers: dict[Point, GroupBarrier] = {}
        self._passed: dict[Point, Callable[[], None]] = {}
        self._oldest = 0  # view
        self._gone: Exception | None = None  # why one of them is
        self._closed = False
        self._listener = PeerListener(access, self._listen, _FOR_EVER_S)
        self.address = self._listener.address

    def connect(self, addresses: Sequence[str]) -> None:
        """Connect, given all ranks' addresses in order; PeerLostError or AuthenticationError."""
        for peer in told_by(self._rank, self._ranks):
            channel = self._access.connect(addresses[peer], _CONNECT_S)
            channel.settimeout(_FOR_EVER_S)
            with self._lock:
                self._channels.append(channel)

    def reach(self, view: int, op: OpId, passed: Callable[[], None]) -> None:
        """This rank has the whole of an operation in the ring of a view; ``passed`` is called, by
        any thread, once all ranks of the group have."""
        point = (view, op.tag, op.number)
        with self._lock:
            self._passed[point] = passed
            self._barrier(point).reach()
        self._go_on(point)

    def forget_before(self, view: int) -> None:
        """Drop the barriers of earlier views, whose operations are decided."""
        with self._lock:
            self._oldest = view
            for point in [one for one in self._barriers if one[0] < view]:
                del self._barriers[point]
                self._passed.pop(point, None)

    def close(self) -> None:
        """Close the listener and all connections."""
        with self._lock:
            self._closed = True
            channels = tuple(self._channels)
        for channel in channels:
            channel.interrupt()
        self._listener.close()
        for channel in channels:
            channel.close()

    # ------------------------------------------------------------------ inside

    def _barrier(self, point: Point) -> GroupBarrier:
        found = self._barriers.get(point)
        if found is None:
            if len(self._barriers) >= _POINTS_MAX:
                raise RemoteProtocolError(f"{_POINTS_MAX} operations are whole and not over")
            found = self._barriers[point] = GroupBarrier(self._ranks)
        return found

    def _go_on(self, point: Point) -> None:
        passed = None
        with self._lock:
            barrier = self._barriers.get(point)
            if barrier is None:
                return
            try:
                for number in barrier.to_say():
                    self._channels[number].send(Reached(point, number))
            except FtrainError as error:
                self._gone = self._gone or error
            if barrier.passed:
                del self._barriers[point]
                passed = self._passed.pop(point)
        if passed is not None:
            passed()
        self._tell()

    def _listen(self, channel: BlockingChannel) -> None:
        """Receive one peer's barrier messages; each peer has its own thread."""
        own, peer = self._access.identity, channel.peer
        if (peer.node // self._ranks, peer.incarnation) != (
            own.node // self._ranks,
            own.incarnation,
        ):
            return  # it is none
        try:
            while True:
                message = channel.receive()
                if not isinstance(message, Reached):
                    raise RemoteProtocolError(
                        f"{channel.peer} sent something other than a barrier message"
                    )
                with self._lock:
                    if message.point[0] < self._oldest:
                        continue
                    self._barrier(message.point).heard(message.number)
                self._go_on(message.point)
        except (FtrainError, ValueError) as error:
            with self._lock:
                self._gone = self._gone or error
            self._tell()

    def _tell(self) -> None:
        """Report a lost peer only if a barrier waits: ranks exit one by one after a run."""
        with self._lock:
            error = self._gone if self._passed and not self._closed else None
        if error is not None:  # by another thread, because whoever is told may wait for this one
            why = PeerLostError(f"a rank of this replica group is gone: {error}")
            threading.Thread(target=self._lost, args=(why,), daemon=True).start()
