"""A ring of ranks that moves and adds up chunks: the engine of :class:`RingOperation`.

One thread serves what comes from the left neighbour, chunk by chunk: it is added to or kept, and
sent on.  Chunks of several operations share the ring; none waits for another one's end.

An operation has one or more *parts* (tensors, say the buckets of a step's gradients): each begins
on its own, and the operation is over when all ranks have the whole result of all parts.

A ring that breaks stays broken: whoever made it is told, has it :meth:`Ring.halt`, and learns what
was under way and how much of it is here.  What becomes of that is not the ring's business.
"""

from __future__ import annotations

import os
import select
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass

import numpy as np
import xxhash

from ftrain.comms.errors import (
    FtrainError,
    PeerLostError,
    RemoteProtocolError,
    StateError,
    UsageError,
)
from ftrain.comms.fleet.protocol.ring.chunk_frames import FrameKind, Head
from ftrain.comms.fleet.protocol.ring.ring import (
    ChunkId,
    Do,
    Layout,
    OpId,
    Phase,
    RepairOperation,
    RingOperation,
)
from ftrain.comms.fleet.protocol.ring.ring_barrier import RingBarrier
from ftrain.comms.fleet.ring.codec import Plain, codec_for
from ftrain.comms.fleet.ring.counters import LinkTraffic
from ftrain.comms.fleet.ring.lanes import InLane, OutLane, garbled, lost, read_tcp_state
from ftrain.comms.fleet.ring.part import Operation, Part
from ftrain.comms.fleet.ring.quantise import Scratch
from ftrain.comms.fleet.ring.work import Handle, Work
from ftrain.comms.protocol.handshake import Identity

_CHUNK, _NOTHING = FrameKind.CHUNK, Do.NOTHING  # looking them up in there takes longer
_AHEAD_MAX = 65536  # parts that a neighbour may have begun before this rank
_UNEQUAL = (
    "the ranks do not mean the same by a collective: kind, number of elements, dtype, reduction, "
    "quantisation, root and size of chunks have to be equal on all of them"
)


@dataclass(slots=True)
class _Begun:
    """One part's start barrier; control frames may arrive before the part begins here."""

    barrier: RingBarrier
    digest: int = 0  # that the left neighbour says


class Ring:
    """One rank's place in a ring.

    Every rank brings in the same operations; those without an :class:`OpId` in the same order.

    Args:
        lane_in, lane_out: from the left neighbour and to the right one; None in a ring of one rank.
        chunk_bytes: the size limit of a chunk; the same on all ranks.
        starts: chunks that this rank may have put in and not yet seen taken out.
        failed: called once, by the ring's thread, when it breaks.  By default whatever is under way
            then ends with the error.
    """

    def __init__(
        self,
        rank: int,
        ranks: int,
        lane_in: InLane | None,
        lane_out: OutLane | None,
        *,
        chunk_bytes: int,
        starts: int,
        failed: Callable[[FtrainError], None] | None = None,
    ) -> None:
        self.rank, self.ranks = rank, ranks
        self.moved = 0  # chunks and control frames that came so far
        self._in, self._out = lane_in, lane_out
        if lane_in is not None and lane_out is not None:
            lane_in.attend(lane_out)
        alone = Identity("alone", "rank", rank, 0)
        self._left = lane_in.peer if lane_in is not None else alone
        self._links = LinkTraffic(lane_out.peer if lane_out is not None else alone, self._left)
        self._chunk_bytes = chunk_bytes
        self._startable = starts
        self._failed = failed
        self._scratch = Scratch()  # of the ring's thread
        self._left_over = self._right_over = False  # who has left, once it needed nothing more
        self._lock = threading.Lock()  # of what follows, which :meth:`put` changes as well
        self._running: dict[OpId, Operation] = {}
        self._begun: dict[tuple[OpId, int], _Begun] = {}
        self._done: dict[OpId, RingBarrier] = {}
        self._numbered = 0  # operations that :meth:`begin` gave a number
        self._handles: dict[OpId, Handle] = {}
        self._withdrawn: set[OpId] = set()
        self._error: FtrainError | None = None
        self._closed = False
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._thread = threading.Thread(target=self._serve, name="ftrain-ring", daemon=True)
        self._thread.start()

    # ------------------------------------------------------------ from any thread

    def begin(self, work: Work) -> Handle:
        """Begin a one-part operation, numbered in call order; UsageError for invalid work.

        The ring owns the memory until the handle is over.
        """
        handle = Handle()
        with self._lock:
            op, self._numbered = OpId(0, self._numbered), self._numbered + 1
            self._handles[op] = handle
        try:
            self.put(op, 0, work, last=True, over=lambda: self._end(op))
        except UsageError:
            del self._handles[op]
            raise
        with self._lock:
            error = self._error
        if error is not None:
            self._end(op, error)
        return handle

    def put(
        self,
        op: OpId,
        part: int,
        work: Work,
        *,
        last: bool,
        over: Callable[[], None],
        ask: Callable[[], None] | None = None,
    ) -> None:
        """Begin a part of an operation; UsageError for invalid work.  A broken ring just holds it.

        The ring's thread calls ``over`` when all ranks have the whole result, and ``ask``, if any,
        when this rank has it.  The others are then told only once ``ask`` leads to :meth:`allow`.
        """
        layout = Layout(work.count, self.ranks, max(1, self._chunk_bytes // work.itemsize))
        work.check(self.rank, layout, self._chunk_bytes)
        plan = RingOperation(work.kind, self.rank, layout, work.root)
        codec = codec_for(work.kind, work.arithmetic, work.quantise, self._scratch)
        digest = xxhash.xxh3_64_intdigest(repr((work.meaning(), self._chunk_bytes)).encode())
        made = Part(work, self.rank, layout, plan, digest, codec)
        if self.ranks == 1:
            made.save(0, work.target.nbytes)
        work.keep_own(self.rank, layout)
        self._put(op, part, made, last, Operation(over, ask, allowed=ask is None))

    def allow(self, op: OpId) -> None:
        """Let the other ranks be told that this one has the whole result of ``op``."""
        with self._lock:
            if op in self._running and not self._closed:
                self._running[op].allowed = True
                os.eventfd_write(self._wake, 1)

    def mend(
        self,
        op: OpId,
        number: int,
        part: Part,
        sources: Mapping[ChunkId, int],
        *,
        last: bool,
        over: Callable[[], None],
        ask: Callable[[], None] | None = None,
    ) -> None:
        """Repair a part that an earlier ring left unfinished, from the chunks that ranks hold."""
        lacks = frozenset(chunk for chunk in sources if not part.plan.holds(chunk))
        plan = RepairOperation(self.rank, self.ranks, sources, lacks)
        made = Part(part.work, part.rank, part.layout, plan, 0, Plain(None), part.saved)
        self._put(op, number, made, last, Operation(over, ask, allowed=ask is None))

    def withdraw(self, op: OpId) -> bool:
        """Take back what not all ranks have begun; False when all have, as far as is known here."""
        with self._lock:
            operation = self._running.get(op)
            if operation is None or any(
                self._begun[op, number].barrier.passed for number in operation.parts
            ):
                return False
            del self._running[op]
            self._withdrawn.add(op)
            return True

    def waits(self) -> tuple[bool, bool]:
        """Whether parts wait for other ranks to begin them, and whether something ought to move:
        not while all parts that have begun are here, and more of the operation follow."""
        waits = moves = False
        with self._lock:
            for op, operation in self._running.items():
                moves |= operation.whole
                for number, part in operation.parts.items():
                    passed = self._begun[op, number].barrier.passed
                    waits |= not passed
                    moves |= passed and not part.plan.done
        return waits, moves

    def awaits(self, op: OpId) -> bool:
        """Whether the left neighbour has begun an operation that has not begun here."""
        with self._lock:
            return (op, 0) in self._begun and op not in self._running

    def traffic(self) -> int:
        """Bytes that the kernel has moved for this ring, both ways: grows while anything moves."""
        if self._in is None or self._out is None:
            return 0
        sent = self._out.traffic()
        self._links.sent.reach(sent)
        return sent + self._in.traffic()

    def links(self) -> LinkTraffic:
        """What has gone over the links so far; goes on counting."""
        self.traffic()
        if self._out is not None:
            read_tcp_state(self._out.sockets(), self._links.tcp)
        return self._links

    def halt(self) -> dict[OpId, Operation]:
        """Stop at once, and say what was under way; the memory is the ring's no more."""
        with self._lock:
            self._error = self._error or PeerLostError("the ring was halted")
        self.close()
        with self._lock:
            running, self._running = self._running, {}
        return running

    def close(self) -> None:
        """Leave the ring; what is under way here ends with PeerLostError."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
            in_order = not self._running and self._error is None
            self._error = self._error or PeerLostError("the ring was closed here")
            os.eventfd_write(self._wake, 1)
        if not in_order:
            self._shut()
        self._thread.join()
        if self._out is not None:
            self._out.close(in_order)
        if self._in is not None and not self._left_over:
            self._in.close()
        os.close(self._wake)

    def _put(self, op: OpId, number: int, part: Part, last: bool, fresh: Operation) -> None:
        with self._lock:
            operation = self._running.setdefault(op, fresh)
            operation.parts[number] = part
            operation.complete = last
            self._barriers(op, number).barrier.reach()
            if not self._closed:
                os.eventfd_write(self._wake, 1)

    def _end(self, op: OpId, error: FtrainError | None = None) -> None:
        handle = self._handles.pop(op, None)
        if handle is not None:
            handle.end(error)

    # ------------------------------------------------------------ the thread

    def _serve(self) -> None:
        error: FtrainError
        try:
            with np.errstate(all="ignore"):  # inf and nan are values like others
                self._serve_all()
            assert self._error is not None
            error = self._error
        except FtrainError as raised:
            # Its frames would keep this ring, and callers' tensors, until a full collection.
            error = raised.with_traceback(None)
            error.__context__ = None
        except BaseException as raised:  # whatever it is, nobody may wait for this thread for ever
            error = StateError(f"the ring's thread failed: {raised!r}")
        with self._lock:
            self._error = self._error or error
            in_order = self._closed and not self._running
            closed = self._closed
        with suppress(FtrainError):
            unequal = isinstance(error, UsageError)
            if self._out is not None and (in_order or unequal):
                self._out.say(Head(FrameKind.HALT if unequal else FrameKind.LEAVE))
        if not in_order:
            self._shut()
        if self._failed is None:
            for op in list(self._handles):
                self._end(op, error)
        elif not closed:
            self._failed(error)

    def _serve_all(self) -> None:
        poll = select.poll()
        poll.register(self._wake, select.POLLIN)
        lane_in, out = self._in, self._out
        from_left = lane_in.fileno() if lane_in is not None else -1
        if lane_in is not None:
            poll.register(from_left, select.POLLIN)
        watched = 0  # of the lane to the right
        while self._error is None:
            if out is not None and not self._right_over:
                wanted = select.POLLRDHUP | (select.POLLOUT if out.behind else 0)
                if wanted != watched:
                    poll.register(out, wanted)
                    watched = wanted
            if lane_in is not None and not self._left_over and lane_in.buffered:
                events = list({**dict(poll.poll(0)), from_left: select.POLLIN}.items())
            else:
                events = poll.poll()
            for fd, event in events:
                if fd == self._wake:
                    with suppress(BlockingIOError):
                        os.eventfd_read(self._wake)
                    self._go_on()
                elif lane_in is not None and fd == from_left:
                    if not self._hear_lane(lane_in):
                        poll.unregister(fd)
                        self._left_over = True
                elif out is not None and event & ~select.POLLOUT:
                    self._right_over = True  # it may, once this rank has nothing more for it
                    self._raise_if_undone(out, "it closed the connection")
                    poll.unregister(fd)
                elif out is not None:
                    out.catch_up()

    def _hear_lane(self, lane: InLane) -> bool:
        """Take what comes next; PeerGarbledError, which says whose it is, for garbage."""
        try:
            return self._take(lane, lane.next())
        except RemoteProtocolError as error:
            raise garbled(lane.peer, str(error)) from None

    def _take(self, lane: InLane, head: Head) -> bool:
        """Handle one frame; False when nothing follows on this lane."""
        self.moved += 1
        if head.word is _CHUNK:
            self._take_chunk(lane, head)
            return True
        if head.word is FrameKind.LEAVE:
            self._raise_if_undone(lane, "it left in the middle of a collective")
            lane.close()
            return False
        if head.word is FrameKind.HALT:
            raise self._unequal()
        if head.word not in (FrameKind.BEGUN, FrameKind.DONE):
            raise RemoteProtocolError(f"{head.word.name} came in the middle of a ring's life")
        self._hear(head)
        self._start()
        self._speak(head.op)
        return True

    def _hear(self, head: Head) -> None:
        with self._lock:
            if max(len(self._begun), len(self._done)) > _AHEAD_MAX:
                raise RemoteProtocolError(f"words came about more than {_AHEAD_MAX} parts ahead")
            if head.word is FrameKind.BEGUN:
                begun = self._barriers(head.op, head.part)
                begun.digest = head.value
                barrier = begun.barrier
            else:
                barrier = self._done_of(head.op)
            try:
                barrier.heard(head.number)
            except ValueError as error:
                raise RemoteProtocolError(str(error)) from None

    def _take_chunk(self, lane: InLane, head: Head) -> None:
        with self._lock:
            operation = self._running.get(head.op)
            part = operation.parts.get(head.part) if operation is not None else None
        if head.op in self._withdrawn:
            raise lost(lane.peer, "it went on with what was taken back here")
        if part is None:
            raise RemoteProtocolError(f"a chunk came of {head.op}, which is not under way")
        chunk = ChunkId(head.segment, head.number)
        try:
            do = part.plan.do_with(head.phase, chunk)
        except ValueError as error:
            raise RemoteProtocolError(str(error)) from None
        self._do(lane, head, part, do, chunk)
        self._links.received.add(head.nbytes)
        if do.sends:
            self._links.posted.add(head.nbytes)
        part.plan.arrived(head.phase, chunk)  # not before: who is cut off there has only a half
        self._startable += do.takes_out
        self._start()
        if part.plan.done:
            self._speak(head.op)

    def _do(self, lane: InLane, head: Head, part: Part, do: Do, chunk: ChunkId) -> None:
        codec, out = part.codec, self._out
        assert out is not None
        start, stop = part.place(chunk)
        expected = 0 if do is _NOTHING else codec.wire_bytes(stop - start)
        if head.nbytes != expected:
            raise RemoteProtocolError(f"a chunk of {head.nbytes} bytes came instead of {expected}")
        if do is _NOTHING:
            return
        if not do.keeps:
            codec.add_and_send(lane, part.own(start, stop), out, head._replace(value=0))
            return
        part.save(start, stop)
        target, onward = part.result(start, stop), out if do.sends else None
        if do.adds:
            sent = head._replace(phase=Phase.GATHER, value=0)
            codec.add_and_keep(lane, part.own(start, stop), target, self.ranks, onward, sent)
        else:  # the same chunk has the same checksum
            codec.keep(lane, target, onward, head)
        if do.tells:
            out.say(_head(head.op, head.part, Phase.SPENT, chunk, 0))

    def _go_on(self) -> None:
        """Send the chunks and control frames that newly begun parts allow."""
        gone = self._in if self._left_over else self._out if self._right_over else None
        if gone is not None:
            self._raise_if_undone(gone, "it has left the ring")
        self._start()
        with self._lock:
            ops = list(self._running)
        for op in ops:
            self._speak(op)

    def _start(self) -> None:
        """Send as many of this rank's own chunks as flow control allows."""
        while self._startable > 0:
            with self._lock:
                found = self._startable_part()
            if found is None:
                return
            op, number, part = found
            self._speak(op)  # ranks that do not mean the same hear of it before a chunk comes
            self._startable -= 1
            phase, chunk = part.plan.start()
            repairs = isinstance(part.plan, RepairOperation)
            read = part.result if repairs else part.own
            own = read(*part.place(chunk))
            head = _head(op, number, phase, chunk, part.codec.wire_bytes(own.nbytes))
            assert self._out is not None
            part.codec.send(own, self._out, head)
            self._links.posted.add(head.nbytes)
            if part.plan.done:
                self._speak(op)

    def _startable_part(self) -> tuple[OpId, int, Part] | None:
        """The part that sends next: by priority, then age, among those with a chunk ready."""
        best: tuple[OpId, int, Part] | None = None
        for op, operation in self._running.items():
            for number, part in operation.parts.items():
                if not part.plan.left_to_start or not self._begun[op, number].barrier.passed:
                    continue
                if best is None or part.work.priority > best[2].work.priority:
                    best = op, number, part
        return best

    def _speak(self, op: OpId) -> None:
        """Send an operation's due control frames, and end it once all ranks are done."""
        controls: list[Head] = []
        with self._lock:
            operation = self._running.get(op)
            if operation is None:  # not begun here, or over since
                return
            for number, part in operation.parts.items():
                begun = self._begun[op, number]
                if begun.digest not in (0, part.digest):
                    raise self._unequal()
                if ranks := begun.barrier.to_say():
                    controls.append(Head(FrameKind.BEGUN, op, number, ranks, value=part.digest))
            done = self._done_of(op)
            ask = None
            if operation.whole and all(
                self._begun[op, number].barrier.passed for number in operation.parts
            ):
                ask, operation.ask = operation.ask, None
                if operation.allowed:
                    done.reach()
            if ranks := done.to_say():
                controls.append(Head(FrameKind.DONE, op, 0, ranks))
            if over := done.passed:
                del self._running[op], self._done[op]
                for number in operation.parts:
                    del self._begun[op, number]
        try:
            if not self._right_over and self._out is not None:
                for control in controls:
                    self._out.say(control)
            if ask is not None:
                ask()
        finally:  # a neighbour that dies just now takes no result back
            if over:
                operation.over()

    def _unequal(self) -> FtrainError:
        """The error for an operation that differs from the left neighbour's."""
        if self._failed is None:
            return UsageError(_UNEQUAL)
        return garbled(self._left, _UNEQUAL)  # whoever made the ring may go on without one of them

    def _raise_if_undone(self, lane: InLane | OutLane, why: str) -> None:
        with self._lock:
            if any(self._needs_all(op, operation) for op, operation in self._running.items()):
                raise lost(lane.peer, why)

    def _needs_all(self, op: OpId, operation: Operation) -> bool:
        """Whether an operation can't do without a neighbour that has left.

        In a ring that somebody watches over, what that one has not begun waits to be withdrawn:
        it left for the next ring, and the message to follow it is on its way.
        """
        if operation.whole:
            return False
        begun = [self._begun[op, number].barrier.passed for number in operation.parts]
        return self._failed is None or any(begun)

    # ------------------------------------------------------------ inside

    def _barriers(self, op: OpId, part: int) -> _Begun:
        found = self._begun.get((op, part))
        if found is None:
            found = self._begun[op, part] = _Begun(RingBarrier(self.ranks))
        return found

    def _done_of(self, op: OpId) -> RingBarrier:
        found = self._done.get(op)
        if found is None:
            found = self._done[op] = RingBarrier(self.ranks)
        return found

    def _shut(self) -> None:
        """Wake whoever waits in a lane; descriptors stay until the thread is gone."""
        for lane in (self._in, self._out):
            if lane is not None:
                lane.shut()


def _head(op: OpId, part: int, phase: Phase, chunk: ChunkId, nbytes: int) -> Head:
    return Head(FrameKind.CHUNK, op, part, chunk.number, phase, chunk.segment, nbytes=nbytes)
