"""A peer's running collective operations: their numbers, progress, input backups and stalls.

:class:`~ftrain.comms.fleet.fleet.Fleet` owns these objects, and decides when they change.

An operation's ID is a *tag* and a number that counts the operations of that tag.  All peers open
them in the same order, so they agree on IDs without messages.  ``Counts`` holds one such number for
each tag.  A parameter named ``first`` holds the numbers of a view's first operations.

An *attempt* is one run of an operation in one view.  An attempt is *undone* when it is aborted and
its inputs are restored.  A *round* is a sequence of operations in the middle of which no member
joins; it is encoded in the operations' numbers (:mod:`.protocol.rounds`).
"""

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

_SPARE_MAX = 64  # unused buffers that a pool keeps
_IDLE_TIMES = 256  # an unused buffer is freed once the pool has served this many times its size


class BufferPool:
    """Reusable buffers for the backups of inputs that a collective overwrites.  Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._taken_bytes = 0  # the total of all requests, which is the clock by which buffers age
        # Pairs of the `_taken_bytes` at which a buffer expires, and the buffer; newest first.
        self._spare: list[tuple[int, memoryview]] = []

    def take(self, nbytes: int) -> memoryview:
        """Return an uninitialized buffer of ``nbytes``, from a spare of at most twice that size."""
        with self._lock:
            self._taken_bytes += nbytes
            for index, (_, spare) in enumerate(self._spare):
                if nbytes <= spare.nbytes <= 2 * nbytes:
                    del self._spare[index]
                    return spare[:nbytes]
        return np.empty(nbytes, np.uint8).data  # a bytearray would spend time on zeroing it

    def give(self, buffer: memoryview) -> None:
        """Put a buffer from :meth:`take` back into the pool, and free the expired spares."""
        whole = memoryview(buffer.obj)  # take() may have returned a slice
        with self._lock:
            newest = self._spare[: _SPARE_MAX - 1]
            kept = [(expiry, spare) for expiry, spare in newest if expiry > self._taken_bytes]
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
    """An operation that this peer has opened and that has not ended.  It outlives broken rings.

    It changes only under the lock of its ``Fleet``.

    Attributes:
        handle: what the caller waits on.
        retry: the survivors repeat the operation if a failure aborts it.
        works: for each part so far, a function that builds it from this peer's rank in the ring
            and the ring's size.  It may raise UsageError or FleetChangedError.
        complete: the last part has been added.  This says nothing about the result.
        attempt: the view in which the current attempt began; 0 if the operation is on no ring.
            A repair keeps it, because the result is still that of the earlier view.
        members, lost: that view's members, and the members that had failed and not rejoined.
        put: how many of ``works`` the current attempt has put on the ring.
        parts: the parts that a halted ring has handed back, by number.  It is empty while a ring
            has them.
        backups: the pooled buffers in which the current attempt saves the inputs.
    """

    handle: FleetHandle
    retry: bool
    works: list[Callable[[int, int], Work]] = field(default_factory=list)
    complete: bool = False
    attempt: int = 0
    members: tuple[int, ...] = ()
    lost: frozenset[int] = frozenset()
    put: int = 0
    parts: dict[int, Part] = field(default_factory=dict)
    backups: list[memoryview] = field(default_factory=list)

    @property
    def op(self) -> OpId:
        """The operation's ID."""
        return self.handle.op

    def undone(self) -> FleetChangedError:
        """Return the error that the caller gets if the operation is aborted and not retried."""
        return FleetChangedError(f"operation {self.op.number} was undone: members were lost")

    def halted(self, found: Operation) -> None:
        """Take over the parts, with their progress, from the halted ring's record ``found``."""
        self.parts = dict(found.parts)

    def state(self) -> OpState:
        """Return the progress that this peer reports after a halt, for the verdict."""
        parts = [self.parts[number] for number in sorted(self.parts)]
        all_parts_started = self.attempt and self.complete and len(parts) >= len(self.works)
        if not all_parts_started:
            return OpState(self.op, self.attempt, False)

        has_whole_result = all(part.plan.done for part in parts)
        # Each peer keeps only its own segment of a reduce-scatter, so no other peer can supply it.
        can_repair = all(part.work.kind is not Kind.REDUCE_SCATTER for part in parts)
        held = [is_here for part in parts for is_here in part.held()]
        bitmap = bitmap_of(held) if can_repair else b""
        return OpState(self.op, self.attempt, has_whole_result, bitmap)

    def undo(self, backups: BufferPool) -> None:
        """Abort the attempt and restore the inputs.  The operation can then be started again."""
        for part in self.parts.values():
            part.restore()
        self._release_backups(backups)
        self.parts = {}
        self.attempt = 0
        self.put = 0

    def finish(self, backups: BufferPool) -> None:
        """Release the backups and complete the handle, once all members have the result."""
        self._release_backups(backups)
        self.handle.view = self.attempt
        self.handle.members = self.members
        self.handle.lost = self.lost
        self.handle.end()

    def _release_backups(self, pool: BufferPool) -> None:
        for backup in self.backups:
            pool.give(backup)
        self.backups.clear()

    def sources(self, decision: Decision, ring: tuple[int, ...]) -> dict[int, dict[ChunkId, int]]:
        """Plan a repair: choose the sender of each result chunk that some survivor lacks.

        The sender is the lowest rank that holds the chunk, so all survivors derive the same plan.

        Args:
            decision: has each survivor's bitmap of chunks, in the order of :meth:`state`.
            ring: the peers of the new ring, in order.

        Returns:
            For each part's number, a map from such a chunk to its sender's rank in ``ring``.
        """
        rank_of = {peer: rank for rank, peer in enumerate(ring)}
        chunks = [
            (number, chunk)
            for number in sorted(self.parts)
            for chunk in self.parts[number].layout.ids()
        ]
        held = {rank_of[peer]: bits_of(bitmap, len(chunks)) for peer, bitmap in decision.held}

        senders: dict[int, dict[ChunkId, int]] = {number: {} for number in self.parts}
        for index, (number, chunk) in enumerate(chunks):
            if not all(bits[index] for bits in held.values()):
                senders[number][chunk] = min(rank for rank, bits in held.items() if bits[index])
        return senders


class Operations:
    """Numbers and tracks one peer's operations.  Not thread-safe: its ``Fleet`` holds a lock."""

    def __init__(self) -> None:
        self.counts: dict[int, int] = {}  # tag -> number of its next operation
        self.round = 0  # number of the current round's first operations; 0 if rounds are not used
        self.running: dict[OpId, FleetOp] = {}
        self.newest: dict[int, int] = {}  # tag -> highest number of an operation that has ended

        # Aborted operations that this peer does not retry.  There are two kinds:
        # - One that has already failed here is still reported after a halt, since other peers may
        #   have missed the verdict.  If it were absent, the coordinator would count it as done.
        # - One that this peer has not opened yet fails as soon as it is opened without `retry`.
        self.undone: set[OpId] = set()

    def begin_at(self, first: Counts) -> None:
        """Start numbering at ``first``, the first operations of the view that this peer joins."""
        self.round = round_of(first)
        self.counts = {tag: max(number, self.next(tag)) for tag, number in first}

    def begin_round(self) -> None:
        """Advance the numbering to the first round in which no operation has been opened."""
        self.round = next_round(self.counts)
        # The last tag is always listed, so that the counts show the round before any tag is used.
        self.counts = dict.fromkeys((*self.counts, TAGS_MAX - 1), self.round)

    def next(self, tag: int) -> int:
        """Return the number of the next operation with ``tag``."""
        return self.counts.get(tag, self.round)

    @property
    def in_round(self) -> bool:
        """Whether an operation of the current round has been opened, so the rest must follow."""
        return bool(self.round) and max(self.counts.values(), default=0) > self.round

    def open(self, tag: int, *, retry: bool) -> FleetOp:
        """Number the next operation with ``tag``, and record it as running."""
        number = self.next(tag)
        self.counts[tag] = number + 1
        op = FleetOp(FleetHandle(OpId(tag, number)), retry)
        self.running[op.op] = op
        if retry:  # if it was aborted in advance, the other peers are retrying it
            self.undone.discard(op.op)
        return op

    def take_back(self, op: FleetOp) -> None:
        """Reverse :meth:`open` if ``op`` has no parts and is the newest of its tag."""
        tag = op.op.tag
        number = op.op.number
        if not op.works and self.counts.get(tag) == number + 1:
            self.running.pop(op.op, None)
            self.counts[tag] = number

    def settle(self, verdicts: Mapping[OpId, Verdict]) -> list[FleetOp]:
        """Record which operations the coordinator has aborted after a halt.

        Returns the running ones that are not retried.  The caller has to close and fail them.
        """
        not_retried: list[FleetOp] = []
        for op_id, verdict in verdicts.items():
            if verdict is not Verdict.UNDONE:
                continue
            op = self.running.get(op_id)
            if op is not None and not op.retry:
                not_retried.append(op)
            is_unopened = op_id.number >= self.next(op_id.tag)
            if op in not_retried or is_unopened:
                self.undone.add(op_id)
        return not_retried

    def returned(self, op: FleetOp) -> None:
        """Close an operation that the ring has completed.

        All members took part in it, so all have seen the earlier verdicts.  The aborted operations
        that have already failed here therefore need not be reported any more.
        """
        self.close(op)
        self.undone = {op_id for op_id in self.undone if op_id.number >= self.next(op_id.tag)}

    def close(self, op: FleetOp) -> None:
        """Record that ``op`` has ended, with or without a result."""
        self.running.pop(op.op, None)
        self.newest[op.op.tag] = max(op.op.number, self.newest.get(op.op.tag, -1))

    def waiting(self) -> list[FleetOp]:
        """Return the running operations that are on no ring, in the order of their IDs."""
        return [op for _, op in sorted(self.running.items()) if not op.attempt]

    def begun(self) -> Counts:
        """Return the number of each tag's next operation, for the report after a halt."""
        return tuple(sorted(self.counts.items()))

    def started(self, *, waiting: bool, leaving: bool) -> Counts:
        """Return, for each tag, the first operation that this peer could run in the next view.

        This is the answer to a ``Hold``.  The coordinator chooses the next view's first operations
        from all peers' answers (``first_of`` in :mod:`.protocol.verdicts`).

        Args:
            waiting: the current view has too few members to run operations.
            leaving: this peer leaves the fleet, and opens no further operation.
        """
        counts = dict(self.counts)

        # The view must begin after the operations that were aborted in advance.  A joiner would
        # otherwise wait in one of them for peers that have already given it up.
        for op_id in sorted(self.undone):
            if op_id.number == counts.get(op_id.tag, 0) and not leaving:
                counts[op_id.tag] = op_id.number + 1

        # An operation that has parts but is on no ring can move to the next view.  One without
        # parts stays in the view in which it was opened, unless that view can't run it.
        for op in self.waiting():
            if op.works or waiting:
                counts[op.op.tag] = min(counts[op.op.tag], op.op.number)

        # With rounds a view begins at the start of a round, but a peer may leave in mid-round.
        if self.round and not leaving:
            counts = dict.fromkeys(counts, next_round(counts))
        return tuple(sorted(counts.items()))

    def drained(self, first: Counts) -> bool:
        """Whether all operations before ``first`` have been opened here, and have ended."""
        any_running = any(is_before(op_id, first) for op_id in self.running)
        return not any_running and all(self.next(tag) >= number for tag, number in first)

    def beyond(self, first: Counts) -> list[FleetOp]:
        """Return the running operations from ``first`` on."""
        return [op for op in self.running.values() if not is_before(op.op, first)]

    def over_beyond(self, first: Counts) -> bool:
        """Whether any operation from ``first`` on has already ended."""
        return any(not is_before(OpId(tag, number), first) for tag, number in self.newest.items())

    def states(self) -> tuple[OpState, ...]:
        """Return the report after a halt: the running operations, and those that failed here.

        The coordinator counts an opened operation that is not listed as completed.
        """
        failed = (op_id for op_id in sorted(self.undone) if op_id.number < self.next(op_id.tag))
        running = (op.state() for _, op in sorted(self.running.items()))
        return (*running, *(OpState(op_id, 0, False) for op_id in failed))

    def fail(self, error: FtrainError) -> None:
        """End all running operations with ``error``."""
        running = list(self.running.values())
        self.running = {}
        for op in running:
            op.handle.end(error)


def is_before(op: OpId, first: Counts) -> bool:
    """Whether ``op`` precedes the view that begins at ``first``, and so belongs to an older one."""
    return op.number < first_of_tag(first, op.tag)


class StallDetector:
    """Detects that a ring has pending operations but has moved no byte for ``stall_s``.

    A hung peer closes no connection, so a stall is what makes the coordinator ping the members.
    The ``Fleet`` calls all methods under its lock.
    """

    def __init__(self, stall_s: float) -> None:
        self._stall_s = stall_s
        self._progress = 0  # the ring's frames plus bytes; only a change of it matters
        self._progress_at_s = 0.0  # when it last changed, or the ring was last idle
        self.deadline_s = math.inf  # the length of the deadline
        self._overdue_at_s = math.inf

    def set_deadline(self, seconds: float) -> None:
        """Report a wait for other peers to begin an operation as overdue after ``seconds``."""
        self.deadline_s = seconds
        self._overdue_at_s = time.monotonic() + seconds

    def begin(self) -> None:
        """Start measuring a new ring."""
        self._progress = 0
        self._progress_at_s = time.monotonic()

    def stall(self, ring: Ring) -> Stall:
        """Return whether and why the ring is stalled.  The link thread calls this every tick."""
        now_s = time.monotonic()
        waits_for_peers, should_move = ring.waits()
        if not (waits_for_peers or should_move):
            self._progress = 0
            self._progress_at_s = now_s
            return Stall.NO

        progress = ring.moved + ring.traffic()
        if progress != self._progress:
            self._progress = progress
            self._progress_at_s = now_s
        if now_s - self._progress_at_s <= self._stall_s:
            return Stall.NO

        if should_move:
            return Stall.STUCK
        return Stall.OVERDUE if now_s > self._overdue_at_s else Stall.WAITS
