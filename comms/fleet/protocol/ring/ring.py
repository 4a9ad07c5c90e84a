"""The schedule of a ring collective: what each rank does with each chunk, without I/O.

``comms/fleet/ring/ring.py`` executes these plans. A *rank* is here a position in the ring.

A collective cuts its elements into one *segment* for each rank, and every segment into the same
number of *chunks*, some of which may be empty. Rank ``s`` is the *owner* of segment ``s``. Chunks
travel only to the right, from rank ``r`` to rank ``r + 1``, in up to two phases:

1. *Reduce.* Rank ``s + 1`` sends its own elements of segment ``s``. Each following rank adds its
   elements and forwards the sum, which is complete at the owner.
2. *Gather.* The owner sends the finished chunk on. Each rank keeps a copy and forwards the chunk,
   until it has reached the owner's left neighbour.

``all_reduce`` has both phases, ``reduce_scatter`` only the first, and ``all_gather`` only the
second. ``broadcast`` is a gather in which the root owns all segments. The order of a sum depends on
the ring's order alone, not on timing, and all ranks get the same bits. This is the algorithm of
Patarasuk and Yuan, "Bandwidth optimal all-reduce algorithms for clusters of workstations", JPDC
2009.

**Flow control.** If the buffers of all links were full, every rank would wait for its right
neighbour. So a rank has a fixed number of *credits*. It spends one to *start* a chunk, that is, to
put a new chunk into the ring, and regains one when a chunk leaves the ring at this rank
(``Do.takes_out``). Each link has one buffer more than a rank has credits, so some buffer is always
free (bubble flow control, Puente et al., ICPP 1999).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, IntEnum
from typing import NamedTuple


class Kind(IntEnum):
    """The kind of a collective."""

    ALL_REDUCE = 1
    REDUCE_SCATTER = 2
    ALL_GATHER = 3
    BROADCAST = 4


class Phase(IntEnum):
    """What a travelling chunk contains."""

    REDUCE = 1  # the sum of the elements of the ranks that it has passed
    GATHER = 2  # the final result
    # No data. In a broadcast or a repair, some ranks start more chunks than end at them, and would
    # run out of credits. So a chunk's last receiver returns the credit to the rank that started it.
    SPENT = 3


# These are read for every chunk, and a global is faster than an attribute of an enum.
_REDUCE = Phase.REDUCE
_GATHER = Phase.GATHER


@dataclass(frozen=True, slots=True, order=True)
class OpId:
    """Identifies one collective operation, equally on all ranks."""

    tag: int  # chosen by the caller; all ranks begin the operations of one tag in the same order
    number: int  # increases with each operation of this tag


class ChunkId(NamedTuple):
    """Identifies a chunk within one tensor of an operation."""

    segment: int
    number: int  # the chunk's index in its segment


@dataclass(frozen=True, slots=True)
class Layout:
    """Cuts ``count`` elements into ``ranks`` segments, and these into chunks.

    ``count`` is the length of the whole tensor: the output of an all-gather, or the input of a
    reduce-scatter. A chunk has at most ``chunk_elements`` elements.
    """

    count: int
    ranks: int
    chunk_elements: int

    @property
    def chunks(self) -> int:
        """The number of chunks per segment, empty ones included."""
        longest_segment = -(-self.count // self.ranks)  # rounded up
        return max(1, -(-longest_segment // self.chunk_elements))

    def segment(self, number: int) -> tuple[int, int]:
        """Return the range of elements of segment ``number``, as ``(start, stop)``.

        If ``count`` does not divide evenly, the first segments have one element more.
        """
        size, remainder = divmod(self.count, self.ranks)
        start = number * size + min(number, remainder)
        return start, start + size + (number < remainder)

    def ids(self) -> list[ChunkId]:
        """Return the IDs of all chunks, in the order of their elements."""
        return [
            ChunkId(segment, number)
            for segment in range(self.ranks)
            for number in range(self.chunks)
        ]

    def chunk(self, chunk: ChunkId) -> tuple[int, int]:
        """Return the range of elements of a chunk, as ``(start, stop)``. It may be empty."""
        segment, number = chunk
        start, segment_stop = self.segment(segment)
        start += number * self.chunk_elements
        stop = start + self.chunk_elements
        if stop <= segment_stop:
            return start, stop
        return min(start, segment_stop), segment_stop


class Do(Enum):
    """What a rank does with a chunk from its left neighbour.

    Each member's value gives the first four of these attributes.

    Attributes:
        adds: the rank adds its own elements to the chunk.
        keeps: the rank stores the chunk, after any addition, in its result.
        sends: the rank forwards the chunk to its right neighbour.
        tells: the rank sends a SPENT chunk to its right neighbour, which started this chunk.
        takes_out: the chunk leaves the ring here, so this rank regains a credit.
    """

    ADD_AND_SEND = True, False, True  # a partial sum, on a rank other than its owner
    ADD_AND_KEEP = True, True, False  # a partial sum on its owner, in a reduce-scatter
    ADD_KEEP_AND_SEND = True, True, True  # a partial sum on its owner, in an all-reduce
    KEEP = False, True, False  # a result on its last receiver
    KEEP_AND_SEND = False, True, True  # a result that further ranks need
    KEEP_AND_TELL = False, True, False, True  # as KEEP, but in a broadcast or a repair
    NOTHING = False, False, False  # a SPENT chunk

    def __init__(self, adds: bool, keeps: bool, sends: bool, tells: bool = False) -> None:
        self.adds = adds
        self.keeps = keeps
        self.sends = sends
        self.tells = tells
        self.takes_out = not sends and not tells


@dataclass(slots=True)
class Plan:
    """The chunks of one tensor that a rank has yet to start or to receive.

    Subclasses fill in both collections, and the ring's thread works them off. For each incoming
    chunk it calls :meth:`do_with`, carries out that action, and then calls :meth:`arrived`.
    """

    _to_start: deque[ChunkId] = field(init=False)  # in the order of sending
    # The action for each (phase, chunk) that has yet to come from the left neighbour.
    _awaited: dict[tuple[int, ChunkId], Do] = field(init=False)

    @property
    def done(self) -> bool:
        """Whether this rank has started all of its chunks, and handled all that it awaits."""
        return not self._to_start and not self._awaited

    @property
    def left_to_start(self) -> int:
        """The number of chunks that this rank has yet to put into the ring."""
        return len(self._to_start)

    def do_with(self, phase: int, chunk: ChunkId) -> Do:
        """Return the action for an incoming chunk.

        Raises:
            ValueError: the chunk is unknown or a duplicate, or it claims to be a result although
                this rank has not added its elements yet.
        """
        action = self._awaited.get((phase, chunk))
        if action is None:
            raise ValueError(f"chunk {chunk} of phase {phase} is not awaited")
        if phase == _GATHER and (_REDUCE, chunk) in self._awaited:
            raise ValueError(f"the result of {chunk} is not awaited before its sum came here")
        return action

    def arrived(self, phase: int, chunk: ChunkId) -> None:
        """Record that an incoming chunk has been handled."""
        del self._awaited[phase, chunk]


@dataclass(slots=True)
class RingOperation(Plan):
    """One rank's plan for one tensor of a collective.

    A ring of one rank sends nothing, so its plan is done from the start.
    """

    kind: Kind
    rank: int
    layout: Layout
    root: int = 0  # the sending rank of a broadcast; other kinds ignore it

    def __post_init__(self) -> None:
        self._to_start = deque(
            ChunkId(segment, number)
            for number in range(self.layout.chunks)
            for segment in self._segments_to_start()
        )
        self._awaited = {
            (phase, ChunkId(segment, number)): action
            for phase in Phase
            for segment in self._incoming_segments(phase)
            for action in (self._action_for(phase, segment),)  # computed once per segment
            for number in range(self.layout.chunks)
        }

    def holds(self, chunk: ChunkId) -> bool:
        """Return whether this rank has the final result of ``chunk``.

        After a failure, the fleet's coordinator uses this to decide whether the survivors can
        repair the operation. It is always False for a reduce-scatter, which can't be repaired,
        because only a chunk's owner ever has its result.
        """
        if self.kind is Kind.REDUCE_SCATTER:
            return False

        # In an all-reduce, the owner makes the result from the partial sum. Other ranks receive it.
        # The owner in an all-gather or a broadcast has it from the start, and never awaits it.
        is_owner = self.rank == self._owner(chunk.segment)
        phase = Phase.REDUCE if is_owner and self.kind is Kind.ALL_REDUCE else Phase.GATHER
        return (phase, chunk) not in self._awaited

    def start(self) -> tuple[Phase, ChunkId]:
        """Remove and return the next chunk that this rank puts into the ring, with its phase."""
        return self._first_phase(), self._to_start.popleft()

    def _action_for(self, phase: Phase, segment: int) -> Do:
        """Return what this rank does with the chunks of ``segment`` that come in ``phase``."""
        if phase is Phase.SPENT:
            return Do.NOTHING

        if phase is Phase.GATHER:
            right_neighbour = (self.rank + 1) % self.layout.ranks
            if right_neighbour != self._owner(segment):
                return Do.KEEP_AND_SEND
            return Do.KEEP_AND_TELL if self.kind is Kind.BROADCAST else Do.KEEP

        if segment != self.rank:
            return Do.ADD_AND_SEND
        return Do.ADD_AND_KEEP if self.kind is Kind.REDUCE_SCATTER else Do.ADD_KEEP_AND_SEND

    @property
    def _is_root(self) -> bool:
        return self.kind is Kind.BROADCAST and self.rank == self.root

    def _first_phase(self) -> Phase:
        reduces = self.kind in (Kind.ALL_REDUCE, Kind.REDUCE_SCATTER)
        return Phase.REDUCE if reduces else Phase.GATHER

    def _owner(self, segment: int) -> int:
        """Return the rank that is the first to have the result of ``segment``."""
        return self.root if self.kind is Kind.BROADCAST else segment

    def _segments_to_start(self) -> tuple[int, ...]:
        """Return the segments that this rank puts into the ring."""
        ranks = self.layout.ranks
        if ranks == 1:
            return ()
        if self.kind is Kind.BROADCAST:
            return tuple(range(ranks)) if self._is_root else ()
        if self.kind is Kind.ALL_GATHER:
            return (self.rank,)
        # A sum starts to the right of its owner, so it passes all other ranks before the owner.
        return ((self.rank - 1) % ranks,)

    def _incoming_segments(self, phase: Phase) -> tuple[int, ...]:
        """Return the segments that this rank receives in ``phase``."""
        ranks = self.layout.ranks
        if ranks == 1:
            return ()

        # The root of a broadcast receives only its credits, and no other rank receives any.
        if phase is Phase.SPENT:
            return tuple(range(ranks)) if self._is_root else ()
        if self._is_root:
            return ()

        # A rank receives the partial sums of all segments but the one that it starts.
        if phase is Phase.REDUCE:
            if self._first_phase() is Phase.GATHER:
                return ()
            return tuple(s for s in range(ranks) if s != (self.rank - 1) % ranks)

        # A rank receives the results of all segments that it does not own.
        if self.kind is Kind.REDUCE_SCATTER:
            return ()
        return tuple(s for s in range(ranks) if self._owner(s) != self.rank)


@dataclass(slots=True)
class RepairOperation(Plan):
    """One rank's plan for completing a result that a failure has left spread over the survivors.

    The repair runs in the next ring, but its chunk IDs refer to the :class:`Layout` of the ring in
    which the operation began. Each chunk that some survivor lacks is broadcast once round the ring
    by a rank that has it. All other ranks store it, including those that had it already.

    Attributes:
        rank: this rank's position in the new ring.
        ranks: the size of the new ring.
        sources: the sending rank of each chunk that some rank lacks, in the order of sending.
        lacks: the chunks that this rank lacked when the repair began.
    """

    rank: int
    ranks: int
    sources: Mapping[ChunkId, int]
    lacks: frozenset[ChunkId]

    def __post_init__(self) -> None:
        to_send = [chunk for chunk, source in self.sources.items() if source == self.rank]
        self._to_start = deque(to_send)
        self._awaited = dict(map(self._awaited_entry, self.sources))

    def holds(self, chunk: ChunkId) -> bool:
        """Return whether this rank has the result of ``chunk``, from before or from this repair."""
        return chunk not in self.lacks or (Phase.GATHER, chunk) not in self._awaited

    def start(self) -> tuple[Phase, ChunkId]:
        """Remove and return the next chunk that this rank puts into the ring, with its phase."""
        return Phase.GATHER, self._to_start.popleft()

    def _awaited_entry(self, chunk: ChunkId) -> tuple[tuple[int, ChunkId], Do]:
        """Return the key and the value of ``chunk`` in ``_awaited``."""
        source = self.sources[chunk]
        if source == self.rank:
            return (Phase.SPENT, chunk), Do.NOTHING
        is_last_receiver = (self.rank + 1) % self.ranks == source
        return (Phase.GATHER, chunk), Do.KEEP_AND_TELL if is_last_receiver else Do.KEEP_AND_SEND
