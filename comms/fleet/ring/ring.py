"""One rank's ring: a thread that receives chunks from the left, reduces them and sends them right.

An *operation* is one collective. It has one or more *parts*, which are tensors such as the buckets
of a step's gradients. The chunks of several operations share the ring, and no operation waits for
another to end. A *lane* is the transport of the link to one neighbour (:mod:`.lanes`). Chunks,
plans and flow-control credits are explained in ``comms/fleet/protocol/ring/ring.py``.

An operation runs like this on every rank:

1. The caller adds each part with :meth:`Ring.put`.
2. The ranks pass a *start barrier* for each part, in BEGUN frames. These also carry a digest of the
   arguments, so that ranks with different sizes or dtypes fail before any chunk is sent.
3. The rank starts its own chunks as its credits allow. It adds to, keeps or forwards each incoming
   chunk, as the part's plan says.
4. Once it has the whole result of all parts, it enters the operation's *end barrier*, in DONE
   frames. A rank of a larger replica group first waits for :meth:`Ring.allow`.
5. When it has passed that barrier, it calls the operation's ``over`` callback. So an operation ends
   on a rank only after all ranks have the whole result.

If a neighbour is lost or breaks the protocol, the ring *breaks*, and is never used again. Its
thread shuts both lanes, which passes the failure on to the neighbours, and calls ``failed``. The
owner then calls :meth:`Ring.halt` to get the unfinished operations. What becomes of them is decided
elsewhere (``comms/fleet/protocol/verdicts.py``).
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
from ftrain.comms.fleet.ring.codec import Repairing, codec_for
from ftrain.comms.fleet.ring.counters import LinkTraffic
from ftrain.comms.fleet.ring.lanes import InLane, OutLane, garbled, lost, read_tcp_state
from ftrain.comms.fleet.ring.part import Operation, Part
from ftrain.comms.fleet.ring.quantise import Scratch
from ftrain.comms.fleet.ring.work import Handle, Work
from ftrain.comms.protocol.handshake import Identity

# These are read for every chunk, and a global is faster than an attribute of an enum.
_CHUNK = FrameKind.CHUNK
_NOTHING = Do.NOTHING

_BARRIERS_MAX = 65536  # bounds the memory that a neighbour can fill by running ahead of this rank
_MISMATCH_MESSAGE = (
    "the ranks do not mean the same by a collective: kind, number of elements, dtype, reduction, "
    "quantisation, root and size of chunks have to be equal on all of them"
)


@dataclass(slots=True)
class _PartStart:
    """One part's start barrier. It exists from the first BEGUN frame or the local ``put``."""

    barrier: RingBarrier
    left_digest: int = 0  # the digest of the left neighbour's arguments; 0 until it has sent one


class Ring:
    """One rank's end of a ring, with the thread that moves its chunks.

    ``RingRendezvous.join`` makes one for each view, in the rank's process, and the ``Fleet`` owns
    it. Any thread may call the public methods, except that :meth:`close` and :meth:`halt` wait for
    the ring's thread, and so must not be called from its callbacks. All ranks must begin the same
    operations.

    Args:
        rank: this rank's position in the ring.
        ranks: the size of the ring.
        lane_in: the lane from the left neighbour, or None in a ring of one rank.
        lane_out: the lane to the right neighbour, or None in a ring of one rank.
        chunk_bytes: the size limit of a chunk, which must be the same on all ranks.
        starts: this rank's flow-control credits: how many more chunks it may have put into the
            ring than it has taken out.
        failed: called once, by the ring's thread, if the ring breaks. Without this callback, the
            operations from :meth:`begin` end with the error instead.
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
        self.rank = rank
        self.ranks = ranks
        self.moved = 0  # the number of frames received, from which the fleet sees progress
        self._in = lane_in
        self._out = lane_out
        if lane_in is not None and lane_out is not None:
            lane_in.attend(lane_out)
        nobody = Identity("alone", "rank", rank, 0)  # stands for the neighbours in a ring of one
        self._left_peer = lane_in.peer if lane_in is not None else nobody
        self._links = LinkTraffic(
            lane_out.peer if lane_out is not None else nobody, self._left_peer
        )
        self._chunk_bytes = chunk_bytes
        self._on_failure = failed

        # Only the ring's thread changes these.
        self._credits = starts
        self._scratch = Scratch()  # working memory for quantisation
        self._left_has_gone = False  # the left neighbour has sent LEAVE
        self._right_has_gone = False  # the right neighbour has hung up

        # Callers and the ring's thread share the following, under this lock.
        self._lock = threading.Lock()
        self._running: dict[OpId, Operation] = {}  # oldest first
        self._part_starts: dict[tuple[OpId, int], _PartStart] = {}  # by operation and part number
        self._end_barriers: dict[OpId, RingBarrier] = {}
        self._next_op_number = 0  # for `begin`
        self._handles: dict[OpId, Handle] = {}  # for the running operations from `begin`
        self._withdrawn: set[OpId] = set()
        self._error: FtrainError | None = None  # once this is set, the thread stops
        self._closed = False

        self._wake_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)  # ends the thread's poll
        self._thread = threading.Thread(target=self._run, name="ftrain-ring", daemon=True)
        self._thread.start()

    # ------------------------------------------------------------ called from any thread

    def begin(self, work: Work) -> Handle:
        """Begin an operation of one part, and return a handle to wait on.

        This is for a ring without a fleet, as in benchmarks. Operations are numbered in the order
        of the calls, so all ranks must call in the same order. The ring uses the work's memory
        until the handle is over. Raises UsageError for invalid work.
        """
        handle = Handle()
        with self._lock:
            op = OpId(0, self._next_op_number)
            self._next_op_number += 1
            self._handles[op] = handle
        try:
            self.put(op, 0, work, last=True, over=lambda: self._end_handle(op))
        except UsageError:
            del self._handles[op]
            raise

        # If the ring broke earlier, its thread has exited and will not end this handle.
        with self._lock:
            error = self._error
        if error is not None:
            self._end_handle(op, error)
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
        """Begin one part of an operation, without blocking. The fleet calls this for each part.

        A broken ring accepts the part too, and returns it from :meth:`halt`.

        Args:
            op: the operation. Its first part creates it, with that call's ``over`` and ``ask``.
            part: the part's number in the operation, from 0.
            work: the part's buffers and arguments.
            last: whether this is the operation's last part.
            over: called by the ring's thread once all ranks have the whole result.
            ask: called by the ring's thread once this rank has the whole result. If it is given,
                the rank enters the end barrier only after a call of :meth:`allow`.

        Raises:
            UsageError: the work is invalid.
        """
        layout = Layout(work.count, self.ranks, max(1, self._chunk_bytes // work.itemsize))
        work.check(self.rank, layout, self._chunk_bytes)
        plan = RingOperation(work.kind, self.rank, layout, work.root)
        codec = codec_for(work.kind, work.arithmetic, work.quantise, self._scratch)
        digest = xxhash.xxh3_64_intdigest(repr((work.meaning(), self._chunk_bytes)).encode())
        new_part = Part(work, self.rank, layout, plan, digest, codec)

        # In a ring of one rank, `keep_own` overwrites the whole target.
        if self.ranks == 1:
            new_part.save(0, work.target.nbytes)
        work.keep_own(self.rank, layout)
        self._add_part(op, part, new_part, last, Operation(over, ask, allowed=ask is None))

    def allow(self, op: OpId) -> None:
        """Let this rank enter the end barrier of ``op``, in answer to the ``ask`` callback.

        A replica group has one ring for each of its ranks. The fleet calls this when all ranks of
        the group have their results, so that an operation that ends in one ring is complete in all.
        """
        with self._lock:
            if op in self._running and not self._closed:
                self._running[op].allowed = True
                os.eventfd_write(self._wake_fd, 1)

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
        """Begin the repair of a part that an earlier ring left unfinished.

        The fleet calls this instead of :meth:`put` if the survivors of a failure together hold
        every chunk of the result. They then send each other the missing ones. ``op``, ``last``,
        ``over`` and ``ask`` are as in :meth:`put`.

        Args:
            number: the part's number in the operation.
            part: the part as the earlier ring's :meth:`halt` returned it.
            sources: for each chunk that some rank lacks, the rank of this ring that sends it.
        """
        lacks = frozenset(chunk for chunk in sources if not part.plan.holds(chunk))
        plan = RepairOperation(self.rank, self.ranks, sources, lacks)
        # The chunks are final results, so they are copied bit for bit, even if the operation was
        # quantised. `saved` is carried over, so that an interrupted repair can still be undone.
        new_part = Part(part.work, part.rank, part.layout, plan, 0, Repairing(), part.saved)
        self._add_part(op, number, new_part, last, Operation(over, ask, allowed=ask is None))

    def withdraw(self, op: OpId) -> bool:
        """Remove an operation that not all ranks have begun, and return whether that succeeded.

        The fleet calls this at a planned change of members, to run the operation in the next ring
        instead. It fails if the operation is not running, or if this rank has passed the start
        barrier of any of its parts.
        """
        with self._lock:
            operation = self._running.get(op)
            if operation is None or any(
                self._part_starts[op, number].barrier.passed for number in operation.parts
            ):
                return False
            del self._running[op]
            self._withdrawn.add(op)
            return True

    def waits(self) -> tuple[bool, bool]:
        """Return what the running operations wait for. The stall detector asks on every tick.

        Returns:
            Whether a part waits for other ranks to begin it, and whether frames should be moving.
            Both are False for an operation that only waits for its next part from the caller.
        """
        waits_for_start = False
        expects_traffic = False
        with self._lock:
            for op, operation in self._running.items():
                expects_traffic |= operation.whole  # the frames of its end barrier are due
                for number, part in operation.parts.items():
                    all_have_begun = self._part_starts[op, number].barrier.passed
                    waits_for_start |= not all_have_begun
                    expects_traffic |= all_have_begun and not part.plan.done
        return waits_for_start, expects_traffic

    def awaits(self, op: OpId) -> bool:
        """Return whether the left neighbour has begun ``op`` and this rank has not."""
        with self._lock:
            return (op, 0) in self._part_starts and op not in self._running

    def traffic(self) -> int:
        """Return the bytes that both lanes have carried so far, and update the ``sent`` counter.

        Over TCP the kernel counts them, so the number grows even in the middle of a slow chunk.
        """
        if self._in is None or self._out is None:
            return 0
        sent = self._out.traffic()
        self._links.sent.reach(sent)
        return sent + self._in.traffic()

    def links(self) -> LinkTraffic:
        """Update and return the counters of both links. The ring keeps counting in that object."""
        self.traffic()
        if self._out is not None:
            read_tcp_state(self._out.sockets(), self._links.tcp)
        return self._links

    def halt(self) -> dict[OpId, Operation]:
        """Stop the ring at once, and return its unfinished operations.

        The fleet calls this on every survivor after a failure. Once it has returned, the ring does
        not touch the operations' memory again, and their plans say which chunks are here.
        """
        with self._lock:
            self._error = self._error or PeerLostError("the ring was halted")
        self.close()
        with self._lock:
            unfinished = self._running
            self._running = {}
        return unfinished

    def close(self) -> None:
        """Leave the ring, stop its thread and close its lanes. Further calls do nothing.

        If the ring is intact and idle, the right neighbour gets a LEAVE frame, and sees no failure.
        Otherwise the lanes are cut, and operations from :meth:`begin` end with PeerLostError.
        """
        with self._lock:
            if self._closed:
                return
            self._closed = True
            is_orderly = not self._running and self._error is None
            self._error = self._error or PeerLostError("the ring was closed here")
            os.eventfd_write(self._wake_fd, 1)

        # The thread may be blocked inside a lane, where `_wake_fd` does not reach it.
        if not is_orderly:
            self._shut_lanes()
        self._thread.join()

        if self._out is not None:
            self._out.close(is_orderly)
        if self._in is not None and not self._left_has_gone:  # LEAVE has closed it already
            self._in.close()
        os.close(self._wake_fd)

    def _add_part(
        self, op: OpId, number: int, part: Part, last: bool, new_operation: Operation
    ) -> None:
        """Hand a part to the ring's thread. ``new_operation`` is used if it is the first part."""
        with self._lock:
            operation = self._running.setdefault(op, new_operation)
            operation.parts[number] = part
            operation.complete = last
            self._part_start(op, number).barrier.reach()
            if not self._closed:
                os.eventfd_write(self._wake_fd, 1)

    def _end_handle(self, op: OpId, error: FtrainError | None = None) -> None:
        """End the handle of an operation from :meth:`begin`, unless it has been ended already."""
        handle = self._handles.pop(op, None)
        if handle is not None:
            handle.end(error)

    # ------------------------------------------------------------ the ring's thread

    def _run(self) -> None:
        """Serve the ring until it breaks or is closed, then tell the neighbours and the owner."""
        error: FtrainError
        try:
            with np.errstate(all="ignore"):  # inf and nan are ordinary values in a reduction
                self._event_loop()
            assert self._error is not None
            error = self._error
        except FtrainError as raised:
            # The error is stored in this ring. Its traceback would close a reference cycle, and
            # keep the ring and the callers' tensors alive until a full garbage collection.
            error = raised.with_traceback(None)
            error.__context__ = None
        except BaseException as raised:  # even after a bug, no caller may be left waiting
            error = StateError(f"the ring's thread failed: {raised!r}")

        with self._lock:
            self._error = self._error or error
            is_orderly = self._closed and not self._running
            was_closed = self._closed

        # HALT makes the right neighbour raise the same UsageError, instead of a lost connection.
        with suppress(FtrainError):
            is_mismatch = isinstance(error, UsageError)
            if self._out is not None and (is_orderly or is_mismatch):
                self._out.say(Head(FrameKind.HALT if is_mismatch else FrameKind.LEAVE))
        if not is_orderly:
            self._shut_lanes()

        if self._on_failure is None:
            for op in list(self._handles):
                self._end_handle(op, error)
        elif not was_closed:
            self._on_failure(error)

    def _event_loop(self) -> None:
        """Wait for callers and for both lanes, and handle their events until ``_error`` is set."""
        poll = select.poll()
        poll.register(self._wake_fd, select.POLLIN)
        lane_in = self._in
        lane_out = self._out
        in_fd = lane_in.fileno() if lane_in is not None else -1
        if lane_in is not None:
            poll.register(in_fd, select.POLLIN)
        out_mask = 0  # the events for which `lane_out` is registered

        while self._error is None:
            # Watch the outgoing lane for a hang-up, and for free space if it has a backlog.
            if lane_out is not None and not self._right_has_gone:
                wanted_mask = select.POLLRDHUP | (select.POLLOUT if lane_out.behind else 0)
                if wanted_mask != out_mask:
                    poll.register(lane_out, wanted_mask)
                    out_mask = wanted_mask

            # Poll can't see data that TLS has buffered. Then don't block, and add the event.
            if lane_in is not None and not self._left_has_gone and lane_in.buffered:
                ready = dict(poll.poll(0))
                ready[in_fd] = select.POLLIN
                events = list(ready.items())
            else:
                events = poll.poll()

            for fd, event in events:
                if fd == self._wake_fd:
                    with suppress(BlockingIOError):
                        os.eventfd_read(self._wake_fd)
                    self._on_wake()
                elif lane_in is not None and fd == in_fd:
                    if not self._receive_frame(lane_in):
                        poll.unregister(fd)
                        self._left_has_gone = True
                elif lane_out is not None and event & ~select.POLLOUT:
                    # The right neighbour has hung up, which it may do once it needs nothing more.
                    self._right_has_gone = True
                    self._raise_if_neighbour_needed(lane_out, "it closed the connection")
                    poll.unregister(fd)
                elif lane_out is not None:
                    lane_out.catch_up()

    def _receive_frame(self, lane: InLane) -> bool:
        """Receive and handle the next frame, and return False if it was the lane's last.

        A protocol violation is raised as PeerGarbledError, which names the neighbour.
        """
        try:
            return self._on_frame(lane, lane.next())
        except RemoteProtocolError as error:
            raise garbled(lane.peer, str(error)) from None

    def _on_frame(self, lane: InLane, head: Head) -> bool:
        """Handle one frame from the left neighbour, and return False if it was the lane's last."""
        self.moved += 1
        if head.word is _CHUNK:
            self._on_chunk(lane, head)
            return True
        if head.word is FrameKind.LEAVE:
            self._raise_if_neighbour_needed(lane, "it left in the middle of a collective")
            lane.close()
            return False
        if head.word is FrameKind.HALT:
            raise self._mismatch_error()
        if head.word not in (FrameKind.BEGUN, FrameKind.DONE):
            raise RemoteProtocolError(f"{head.word.name} came in the middle of a ring's life")

        self._record_barrier_frame(head)
        self._start_chunks()
        self._advance_barriers(head.op)
        return True

    def _record_barrier_frame(self, head: Head) -> None:
        """Give a BEGUN or DONE frame to its barrier, even if this rank has not begun the part."""
        with self._lock:
            if max(len(self._part_starts), len(self._end_barriers)) > _BARRIERS_MAX:
                raise RemoteProtocolError(f"words came about more than {_BARRIERS_MAX} parts ahead")
            if head.word is FrameKind.BEGUN:
                part_start = self._part_start(head.op, head.part)
                part_start.left_digest = head.value
                barrier = part_start.barrier
            else:
                barrier = self._end_barrier(head.op)
            try:
                barrier.heard(head.number)
            except ValueError as error:
                raise RemoteProtocolError(str(error)) from None

    def _on_chunk(self, lane: InLane, head: Head) -> None:
        """Check an incoming chunk against its part's plan, process it, and record the progress."""
        with self._lock:
            operation = self._running.get(head.op)
            part = operation.parts.get(head.part) if operation is not None else None
        # The neighbour may have passed the start barrier just before this rank withdrew. That is a
        # race and not its fault, so it is reported as a lost link and not as a protocol violation.
        if head.op in self._withdrawn:
            raise lost(lane.peer, "it went on with what was taken back here")
        if part is None:
            raise RemoteProtocolError(f"a chunk came of {head.op}, which is not under way")
        chunk = ChunkId(head.segment, head.number)
        try:
            action = part.plan.do_with(head.phase, chunk)
        except ValueError as error:
            raise RemoteProtocolError(str(error)) from None

        self._process_chunk(lane, head, part, action, chunk)
        self._links.received.add(head.nbytes)
        if action.sends:
            self._links.posted.add(head.nbytes)

        # Record the chunk only after processing it. If the link breaks in the middle of the
        # payload, the plan must not claim a half-written chunk, which a repair would then spread.
        part.plan.arrived(head.phase, chunk)
        self._credits += action.takes_out
        self._start_chunks()
        if part.plan.done:
            self._advance_barriers(head.op)

    def _process_chunk(
        self, lane: InLane, head: Head, part: Part, action: Do, chunk: ChunkId
    ) -> None:
        """Read a chunk's payload from ``lane``, and add to, keep or forward it as ``action`` says.

        Adding changes the bytes. So the outgoing header then gets ``value=0``, which makes the
        outgoing lane compute a new checksum. A result that is only forwarded keeps its checksum.
        """
        codec = part.codec
        lane_out = self._out
        assert lane_out is not None
        start, stop = part.place(chunk)
        expected = 0 if action is _NOTHING else codec.wire_bytes(stop - start)
        if head.nbytes != expected:
            raise RemoteProtocolError(f"a chunk of {head.nbytes} bytes came instead of {expected}")

        if action is _NOTHING:
            return
        if not action.keeps:
            codec.add_and_send(lane, part.own(start, stop), lane_out, head._replace(value=0))
            return

        # The chunk goes into the result, so back up the bytes that it overwrites.
        part.save(start, stop)
        target = part.result(start, stop)
        onward = lane_out if action.sends else None
        if action.adds:
            result_head = head._replace(phase=Phase.GATHER, value=0)
            codec.add_and_keep(lane, part.own(start, stop), target, self.ranks, onward, result_head)
        else:
            codec.keep(lane, target, onward, head)
        if action.tells:
            lane_out.say(_chunk_head(head.op, head.part, Phase.SPENT, chunk, 0))

    def _on_wake(self) -> None:
        """Send whatever has become due because a caller added a part or called :meth:`allow`."""
        # A neighbour that left while the ring was idle may be needed by the new part.
        if self._left_has_gone:
            ended_lane: InLane | OutLane | None = self._in
        else:
            ended_lane = self._out if self._right_has_gone else None
        if ended_lane is not None:
            self._raise_if_neighbour_needed(ended_lane, "it has left the ring")

        self._start_chunks()
        with self._lock:
            ops = list(self._running)
        for op in ops:
            self._advance_barriers(op)

    def _start_chunks(self) -> None:
        """Put as many of this rank's own chunks into the ring as it has credits."""
        while self._credits > 0:
            with self._lock:
                next_part = self._next_part_to_start()
            if next_part is None:
                return
            op, number, part = next_part
            # Compare the digests and send any pending BEGUN frame first, so that ranks with
            # different arguments learn of that before they get a chunk of an unexpected size.
            self._advance_barriers(op)

            self._credits -= 1
            phase, chunk = part.plan.start()
            is_repair = isinstance(part.plan, RepairOperation)
            view_of = part.result if is_repair else part.own
            values = view_of(*part.place(chunk))
            head = _chunk_head(op, number, phase, chunk, part.codec.wire_bytes(values.nbytes))
            assert self._out is not None
            part.codec.send(values, self._out, head)
            self._links.posted.add(head.nbytes)
            if part.plan.done:
                self._advance_barriers(op)

    def _next_part_to_start(self) -> tuple[OpId, int, Part] | None:
        """Return the operation, number and part that starts the next chunk, with the lock held.

        A part can start a chunk if it has one left and has passed its start barrier. The highest
        priority goes first, and then the oldest part.
        """
        best: tuple[OpId, int, Part] | None = None
        for op, operation in self._running.items():
            for number, part in operation.parts.items():
                if not part.plan.left_to_start or not self._part_starts[op, number].barrier.passed:
                    continue
                if best is None or part.work.priority > best[2].work.priority:
                    best = op, number, part
        return best

    def _advance_barriers(self, op: OpId) -> None:
        """Send an operation's due BEGUN and DONE frames, and end it if all ranks have the result.

        This is called whenever a barrier may have changed. It raises if the left neighbour has
        begun a part with other arguments.
        """
        frames: list[Head] = []
        with self._lock:
            operation = self._running.get(op)
            if operation is None:  # it has not begun on this rank, or has ended
                return

            for number, part in operation.parts.items():
                part_start = self._part_starts[op, number]
                if part_start.left_digest not in (0, part.digest):
                    raise self._mismatch_error()
                if count := part_start.barrier.to_say():
                    frames.append(Head(FrameKind.BEGUN, op, number, count, value=part.digest))

            end_barrier = self._end_barrier(op)
            ask = None
            if operation.whole and all(
                self._part_starts[op, number].barrier.passed for number in operation.parts
            ):
                ask = operation.ask
                operation.ask = None  # so that it is called only once
                if operation.allowed:
                    end_barrier.reach()
            if count := end_barrier.to_say():
                frames.append(Head(FrameKind.DONE, op, 0, count))

            is_over = end_barrier.passed
            if is_over:
                del self._running[op], self._end_barriers[op]
                for number in operation.parts:
                    del self._part_starts[op, number]

        # The callbacks run without the lock, because they may call this ring's methods.
        try:
            if not self._right_has_gone and self._out is not None:
                for frame in frames:
                    self._out.say(frame)
            if ask is not None:
                ask()
        finally:
            # Sending fails if the right neighbour has just died. All ranks have the result anyway,
            # and `halt` would not return this operation, so it must end here.
            if is_over:
                operation.over()

    def _mismatch_error(self) -> FtrainError:
        """Return the error for a collective whose arguments differ from the left neighbour's."""
        if self._on_failure is None:
            return UsageError(_MISMATCH_MESSAGE)
        # Name the neighbour, because the fleet may go on without one of the two ranks.
        return garbled(self._left_peer, _MISMATCH_MESSAGE)

    def _raise_if_neighbour_needed(self, lane: InLane | OutLane, why: str) -> None:
        """Raise PeerLostError if a running operation needs the departed neighbour on ``lane``."""
        with self._lock:
            if any(self._needs_all(op, operation) for op, operation in self._running.items()):
                raise lost(lane.peer, why)

    def _needs_all(self, op: OpId, operation: Operation) -> bool:
        """Return whether an operation must fail because a neighbour has left, with the lock held.

        In a fleet's ring, an operation that not all ranks have begun is spared. The neighbour has
        moved on to the next ring, so this rank is about to be told to :meth:`withdraw` the
        operation and follow.
        """
        if operation.whole:
            return False
        started = [self._part_starts[op, number].barrier.passed for number in operation.parts]
        return self._on_failure is None or any(started)

    # ------------------------------------------------------------ helpers for all threads

    def _part_start(self, op: OpId, part: int) -> _PartStart:
        """Return a part's start barrier, creating it if necessary. The lock must be held."""
        part_start = self._part_starts.get((op, part))
        if part_start is None:
            part_start = _PartStart(RingBarrier(self.ranks))
            self._part_starts[op, part] = part_start
        return part_start

    def _end_barrier(self, op: OpId) -> RingBarrier:
        """Return an operation's end barrier, creating it if necessary. The lock must be held."""
        barrier = self._end_barriers.get(op)
        if barrier is None:
            barrier = RingBarrier(self.ranks)
            self._end_barriers[op] = barrier
        return barrier

    def _shut_lanes(self) -> None:
        """Cut both links, which wakes the ring's thread if it is blocked in a lane.

        The descriptors stay open until :meth:`close` has joined that thread.
        """
        for lane in (self._in, self._out):
            if lane is not None:
                lane.shut()


def _chunk_head(op: OpId, part: int, phase: Phase, chunk: ChunkId, nbytes: int) -> Head:
    return Head(FrameKind.CHUNK, op, part, chunk.number, phase, chunk.segment, nbytes=nbytes)
