"""A peer's running collective operations: their state, input backups and stall detection."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import numpy as np

from ftrain.comms.errors import FleetChangedError, FtrainError
from ftrain.comms.fleet.protocol.messages import TAGS_MAX, Counts, Decision, OpState, Stall, Verdict
from ftrain.comms.fleet.protocol.ring.ring import ChunkId, Kind, OpId
from ftrain.comms.fleet.protocol.rounds import first_of_tag, next_round, round_of
from ftrain.comms.fleet.protocol.verdicts import bitmap_of, bits_of
from ftrain.comms.fleet.ring.part import Operation, Part
from ftrain.comms.fleet.ring.ring import Ring
from ftrain.comms.fleet.ring.work import Handle, Work

_SPARE_MAX = 64
_IDLE_TIMES = 256  # an idle buffer is freed once the pool has served this many times its size


class BufferPool:
    """Reusable buffers for backups of inputs that a collective overwrites. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._taken_bytes = 0  # so far: the clock by which buffers age
        self._spare: list[tuple[int, memoryview]] = []  # kept until, and which; newest first

    def take(self, nbytes: int) -> memoryview:
        """Return an uninitialized buffer of ``nbytes``."""
        with self._lock:
            self._taken_bytes += nbytes
            for index, (_, spare) in enumerate(self._spare):
                if nbytes <= spare.nbytes <= 2 * nbytes:
                    del self._spare[index]
                    return spare[:nbytes]
        return np.empty(nbytes, np.uint8).data  # not filled, as a bytearray would be

    def give(self, buffer: memoryview) -> None:
        """Return a buffer to the pool."""
        whole = memoryview(buffer.obj)
        with self._lock:
            kept = [one for one in self._spare[: _SPARE_MAX - 1] if one[0] > self._taken_bytes]
            self._spare = [(self._taken_bytes + _IDLE_TIMES * whole.nbytes, whole), *kept]


class FleetHandle(Handle):
    """A collective in progress; ``wait(timeout_s)`` blocks until it has ended.

    After that, ``view`` is the view in which it ran, ``members`` contributed to the result, and
    ``lost`` holds the members that had failed and not rejoined.

    ``wait`` raises the error that ended the operation, such as FleetChangedError or FleetLeftError.
    After a TimeoutError it may be called again.
    """

    def __init__(self, op: OpId) -> None:
        super().__init__()
        self.op = op
        self.view = 0
        self.members: tuple[int, ...] = ()
        self.lost: frozenset[int] = frozenset()


@dataclass(slots=True)
class FleetOp:
    """An operation that has begun on this peer and not ended.

    Each of ``works`` builds a part from (rank, ranks), or raises UsageError or FleetChangedError.
    With ``retry``, the survivors repeat the operation if a membership change aborts it.
    """

    handle: FleetHandle
    retry: bool
    works: list[Callable[[int, int], Work]] = field(default_factory=list)
    complete: bool = False
    attempt: int = 0  # view in which it began; 0: it is on no ring
    members: tuple[int, ...] = ()
    lost: frozenset[int] = frozenset()
    put: int = 0  # parts that are on the ring
    parts: dict[int, Part] = field(default_factory=dict)  # once its ring was halted
    backups: list[memoryview] = field(default_factory=list)  # of the parts that are on the ring

    @property
    def op(self) -> OpId:
        """The operation's ID."""
        return self.handle.op

    def undone(self) -> FleetChangedError:
        """The error for the caller when the operation is aborted and not retried."""
        return FleetChangedError(f"operation {self.op.number} was undone: members were lost")

    def halted(self, found: Operation) -> None:
        """Record how far the operation had come when its ring was halted."""
        self.parts = dict(found.parts)

    def state(self) -> OpState:
        """The operation's progress, as reported to the coordinator after a halt."""
        parts = [self.parts[number] for number in sorted(self.parts)]
        if not self.attempt or not self.complete or len(parts) < len(self.works):
            return OpState(self.op, self.attempt, False)
        whole = all(part.plan.done for part in parts)
        can_repair = all(part.work.kind is not Kind.REDUCE_SCATTER for part in parts)
        held = [here for part in parts for here in part.held()]
        return OpState(self.op, self.attempt, whole, bitmap_of(held) if can_repair else b"")

    def undo(self, backups: BufferPool) -> None:
        """Abort the attempt and restore the inputs."""
        for part in self.parts.values():
            part.restore()
        self._give_back(backups)
        self.parts, self.attempt, self.put = {}, 0, 0

    def finish(self, backups: BufferPool) -> None:
        """Release the backups and complete the handle, once all members have the result."""
        self._give_back(backups)
        self.handle.view, self.handle.members = self.attempt, self.members
        self.handle.lost = self.lost
        self.handle.end()

    def _give_back(self, backups: BufferPool) -> None:
        for backup in self.backups:
            backups.give(backup)
        self.backups.clear()

    def sources(self, decision: Decision, ring: tuple[int, ...]) -> dict[int, dict[ChunkId, int]]:
        """For each part, which rank of the new ring passes on each chunk that somebody lacks."""
        ranks = {peer: rank for rank, peer in enumerate(ring)}
        ids = [(n, chunk) for n in sorted(self.parts) for chunk in self.parts[n].layout.ids()]
        held = {ranks[peer]: bits_of(bits, len(ids)) for peer, bits in decision.held}
        found: dict[int, dict[ChunkId, int]] = {number: {} for number in self.parts}
        for index, (number, chunk) in enumerate(ids):
            if not all(bits[index] for bits in held.values()):
                found[number][chunk] = min(rank for rank, bits in held.items() if bits[index])
        return found


class Operations:
    """Numbers and tracks a peer's operations.  Not thread-safe: the owner holds a lock."""

    def __init__(self) -> None:
        self.counts: dict[int, int] = {}  # for each tag, the number of the next one
        self.round = 0  # number of its first operations; 0: there are no rounds
        self.running: dict[OpId, FleetOp] = {}
        self.newest: dict[int, int] = {}  # for each tag, the highest number that is over
        # What a change undid and is not tried again here.  Of what ended so, others may not have
        # heard yet; what has yet to begin here ends so as soon as it does.
        self.undone: set[OpId] = set()

    def begin_at(self, first: Counts) -> None:
        """Start numbering at ``first``, where this peer joins."""
        self.round = round_of(first)
        self.counts = {tag: max(number, self.next(tag)) for tag, number in first}

    def begin_round(self) -> None:
        """Advance the numbering to the first round in which nothing has begun."""
        self.round = next_round(self.counts)
        self.counts = dict.fromkeys((*self.counts, TAGS_MAX - 1), self.round)

    def next(self, tag: int) -> int:
        """The number of the next operation with ``tag``."""
        return self.counts.get(tag, self.round)

    @property
    def in_round(self) -> bool:
        """Whether something of a round has begun, so that the rest of it has to follow."""
        return bool(self.round) and max(self.counts.values(), default=0) > self.round

    def open(self, tag: int, *, retry: bool) -> FleetOp:
        """Open the next operation with ``tag``."""
        number = self.next(tag)
        self.counts[tag] = number + 1
        op = FleetOp(FleetHandle(OpId(tag, number)), retry)
        self.running[op.op] = op
        if retry:
            self.undone.discard(op.op)
        return op

    def take_back(self, op: FleetOp) -> None:
        """Undo :meth:`open` if ``op`` has no parts and is the newest of its tag."""
        tag, number = op.op.tag, op.op.number
        if not op.works and self.counts.get(tag) == number + 1:
            self.running.pop(op.op, None)
            self.counts[tag] = number

    def settle(self, verdicts: Mapping[OpId, Verdict]) -> list[FleetOp]:
        """Record the aborted operations; returns the running ones that are not retried."""
        ended: list[FleetOp] = []
        for op in (op for op, verdict in verdicts.items() if verdict is Verdict.UNDONE):
            running = self.running.get(op)
            if running is not None and not running.retry:
                ended.append(running)
            if running in ended or op.number >= self.next(op.tag):
                self.undone.add(op)
        return ended

    def returned(self, op: FleetOp) -> None:
        """Close a completed operation, which proves that all members know of earlier aborts."""
        self.close(op)
        self.undone = {op for op in self.undone if op.number >= self.next(op.tag)}

    def close(self, op: FleetOp) -> None:
        """Record that ``op`` has ended."""
        self.running.pop(op.op, None)
        self.newest[op.op.tag] = max(op.op.number, self.newest.get(op.op.tag, -1))

    def waiting(self) -> list[FleetOp]:
        """The operations that are on no ring, in order."""
        return [op for _, op in sorted(self.running.items()) if not op.attempt]

    def begun(self) -> Counts:
        """The number of the next operation of each tag."""
        return tuple(sorted(self.counts.items()))

    def started(self, *, waiting: bool, leaving: bool) -> Counts:
        """For each tag, the first operation that may as well begin in the next view: one
        that has parts and is on no ring; while all are ``waiting``, any.  Where there are rounds it
        is the first one of a round, unless this peer is ``leaving`` and begins no more of them."""
        counts = dict(self.counts)
        for op in sorted(self.undone):  # a joiner must not wait for the others there
            if op.number == counts.get(op.tag, 0) and not leaving:
                counts[op.tag] = op.number + 1
        for one in [one for one in self.waiting() if one.works or waiting]:
            counts[one.op.tag] = min(counts[one.op.tag], one.op.number)
        if self.round and not leaving:
            counts = dict.fromkeys(counts, next_round(counts))
        return tuple(sorted(counts.items()))

    def drained(self, first: Counts) -> bool:
        """Whether all operations before ``first`` have begun and ended here."""
        under_way = any(is_before(op, first) for op in self.running)
        return not under_way and all(self.next(tag) >= number for tag, number in first)

    def beyond(self, first: Counts) -> list[FleetOp]:
        """The running operations from ``first`` on."""
        return [op for op in self.running.values() if not is_before(op.op, first)]

    def over_beyond(self, first: Counts) -> bool:
        """Whether an operation from ``first`` on has ended."""
        return any(not is_before(OpId(*newest), first) for newest in self.newest.items())

    def states(self) -> tuple[OpState, ...]:
        """Everything that is under way, after a halt."""
        ended = (op for op in sorted(self.undone) if op.number < self.next(op.tag))
        running = (op.state() for _, op in sorted(self.running.items()))
        return (*running, *(OpState(op, 0, False) for op in ended))

    def fail(self, error: FtrainError) -> None:
        """End all running operations with ``error``."""
        running, self.running = list(self.running.values()), {}
        for op in running:
            op.handle.end(error)


def is_before(op: OpId, first: Counts) -> bool:
    """Whether an operation comes before the first ones of a view."""
    return op.number < first_of_tag(first, op.tag)


class StallDetector:
    """Detects that a ring has pending operations but has moved no byte for ``stall_s``."""

    def __init__(self, stall_s: float) -> None:
        self._stall_s = stall_s
        self._moved = (0, 0.0)  # what the ring had moved, and since when it is that
        self.deadline_s = self._overdue_at = math.inf

    def set_deadline(self, seconds: float) -> None:
        """Make a wait for other peers to begin overdue once ``seconds`` have passed."""
        self.deadline_s, self._overdue_at = seconds, time.monotonic() + seconds

    def begin(self) -> None:
        """Start measuring a new ring."""
        self._moved = (0, time.monotonic())

    def stall(self, ring: Ring) -> Stall:
        """Return the ring's stall state. Call this on every tick."""
        now = time.monotonic()
        waits, under_way = ring.waits()
        if not (waits or under_way):
            self._moved = (0, now)
            return Stall.NO
        moved = ring.moved + ring.traffic()
        if moved != self._moved[0]:
            self._moved = (moved, now)
        if now - self._moved[1] <= self._stall_s:
            return Stall.NO
        if under_way:
            return Stall.STUCK
        return Stall.OVERDUE if now > self._overdue_at else Stall.WAITS
