"""Which chunk goes where in a ring of ranks, without moving a byte.

A collective cuts its elements into one *segment* for each rank of the ring, and every segment into
the same number of *chunks* (some of which may be empty).  Chunks travel to the right only:

* *reduce*: segment ``s`` starts at rank ``s + 1`` with that rank's own elements; every rank adds
  its own, and rank ``s``, the segment's owner, is the last.  So the order of the sum is fixed by
  the ring alone, whatever arrives when, and all ranks get the same bits.
* *gather*: the owner's chunk goes round until it is everywhere.

``all_reduce`` is both, ``reduce_scatter`` the first, ``all_gather`` the second, ``broadcast`` a
gather of segments that all belong to one rank.

What a rank puts into the ring is limited by what it takes out (:attr:`Do.takes_out`), so that the
ring's buffers can't fill up and wait for each other: with one buffer more on each link than chunks
that a rank may have started, one is always free (bubble flow control, Puente et al., ICPP 1999).
Patarasuk and Yuan, "Bandwidth optimal all-reduce algorithms for clusters of workstations", JPDC
2009.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, IntEnum
from typing import NamedTuple

from ftrain._compat import moved_names


class Kind(IntEnum):
    """What a collective does."""

    ALL_REDUCE = 1
    REDUCE_SCATTER = 2
    ALL_GATHER = 3
    BROADCAST = 4


class Phase(IntEnum):
    """What a chunk on its way holds."""

    REDUCE = 1  # a sum of some ranks' elements
    GATHER = 2  # the result
    SPENT = 3  # nothing: it has been everywhere, and its broadcaster may start another one


_REDUCE, _GATHER = Phase.REDUCE, Phase.GATHER  # looking them up in there takes longer


@dataclass(frozen=True, slots=True, order=True)
class OpId:
    """An operation: its tag, and how many with that tag were before it."""

    tag: int
    number: int


class ChunkId(NamedTuple):
    """One chunk of a part of an operation."""

    segment: int
    number: int  # in its segment


@dataclass(frozen=True, slots=True)
class Layout:
    """Cuts ``count`` elements into ``ranks`` segments, and these into chunks.

    For a gather, ``count`` is that of the whole result.  A chunk has at most ``chunk_elements``.
    """

    count: int
    ranks: int
    chunk_elements: int

    @property
    def chunks(self) -> int:
        """The number of chunks per segment, empty ones included."""
        longest = -(-self.count // self.ranks)
        return max(1, -(-longest // self.chunk_elements))

    def segment(self, number: int) -> tuple[int, int]:
        """First element of a segment, and the one behind its last; the first ones are longer."""
        size, longer = divmod(self.count, self.ranks)
        start = number * size + min(number, longer)
        return start, start + size + (number < longer)

    def ids(self) -> list[ChunkId]:
        """All chunks, in order."""
        return [
            ChunkId(segment, number)
            for segment in range(self.ranks)
            for number in range(self.chunks)
        ]

    def chunk(self, chunk: ChunkId) -> tuple[int, int]:
        """First element of a chunk, and the one behind its last."""
        segment, number = chunk
        start, stop = self.segment(segment)
        start += number * self.chunk_elements
        last = start + self.chunk_elements
        if last <= stop:
            return start, last
        return min(start, stop), stop


class Do(Enum):
    """What a rank does with a chunk that came: whether it adds its own elements, keeps that as the
    result, sends it on, and tells the root that it is spent."""

    ADD_AND_SEND = True, False, True
    ADD_AND_KEEP = True, True, False
    ADD_KEEP_AND_SEND = True, True, True
    KEEP = False, True, False
    KEEP_AND_SEND = False, True, True
    KEEP_AND_TELL = False, True, False, True
    NOTHING = False, False, False

    def __init__(self, adds: bool, keeps: bool, sends: bool, tells: bool = False) -> None:
        self.adds, self.keeps, self.sends, self.tells = adds, keeps, sends, tells
        self.takes_out = not sends and not tells  # then this rank may start another chunk


@dataclass(slots=True)
class Plan:
    """One rank's part: what to do with every chunk that comes, and when all is done."""

    _to_start: deque[ChunkId] = field(init=False)
    _awaited: dict[tuple[int, ChunkId], Do] = field(init=False)

    @property
    def done(self) -> bool:
        """Whether everything was started and has arrived."""
        return not self._to_start and not self._awaited

    @property
    def left_to_start(self) -> int:
        """Chunks that this rank has yet to put into the ring."""
        return len(self._to_start)

    def do_with(self, phase: int, chunk: ChunkId) -> Do:
        """What to do with an incoming chunk; ValueError if it is a duplicate, early or unknown."""
        do = self._awaited.get((phase, chunk))
        if do is None:
            raise ValueError(f"chunk {chunk} of phase {phase} is not awaited")
        if phase == _GATHER and (_REDUCE, chunk) in self._awaited:
            raise ValueError(f"the result of {chunk} is not awaited before its sum came here")
        return do

    def arrived(self, phase: int, chunk: ChunkId) -> None:
        """Record that an incoming chunk has been handled."""
        del self._awaited[phase, chunk]


@dataclass(slots=True)
class RingOperation(Plan):
    """One rank's plan for a collective."""

    kind: Kind
    rank: int
    layout: Layout
    root: int = 0  # of a broadcast

    def __post_init__(self) -> None:
        self._to_start = deque(
            ChunkId(segment, number)
            for number in range(self.layout.chunks)
            for segment in self._starts()
        )
        self._awaited = {
            (phase, ChunkId(segment, number)): do
            for phase in Phase
            for segment in self._arrivals(phase)
            for do in (self._do_with(phase, segment),)
            for number in range(self.layout.chunks)
        }

    def holds(self, chunk: ChunkId) -> bool:
        """Whether this rank has a chunk of the result; always False for a reduce-scatter."""
        if self.kind is Kind.REDUCE_SCATTER:
            return False
        own = self.rank == self._owner(chunk.segment)
        phase = Phase.REDUCE if own and self.kind is Kind.ALL_REDUCE else Phase.GATHER
        return (phase, chunk) not in self._awaited

    def start(self) -> tuple[Phase, ChunkId]:
        """Put the next chunk of one's own into the ring."""
        return self._first_phase(), self._to_start.popleft()

    def _do_with(self, phase: Phase, segment: int) -> Do:
        if phase is Phase.SPENT:
            return Do.NOTHING
        if phase is Phase.GATHER:
            if (self.rank + 1) % self.layout.ranks != self._owner(segment):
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
        return self.root if self.kind is Kind.BROADCAST else segment

    def _starts(self) -> tuple[int, ...]:
        """Segments that this rank puts into the ring."""
        ranks = self.layout.ranks
        if ranks == 1:
            return ()
        if self.kind is Kind.BROADCAST:
            return tuple(range(ranks)) if self._is_root else ()
        if self.kind is Kind.ALL_GATHER:
            return (self.rank,)
        return ((self.rank - 1) % ranks,)

    def _arrivals(self, phase: Phase) -> tuple[int, ...]:
        """Segments that come from the left in a phase."""
        ranks = self.layout.ranks
        if ranks == 1:
            return ()
        if phase is Phase.SPENT:
            return tuple(range(ranks)) if self._is_root else ()
        if self._is_root:
            return ()
        if phase is Phase.REDUCE:
            if self._first_phase() is Phase.GATHER:
                return ()
            return tuple(s for s in range(ranks) if s != (self.rank - 1) % ranks)
        if self.kind is Kind.REDUCE_SCATTER:
            return ()
        return tuple(s for s in range(ranks) if self._owner(s) != self.rank)


@dataclass(slots=True)
class RepairOperation(Plan):
    """One rank's plan for completing a result, maybe of an earlier ring, that ranks hold in parts.

    ``ranks`` is the size of the present ring.  ``sources`` gives, in order, the sender of each
    chunk that some rank lacks, and ``lacks`` the chunks that this rank lacks.
    """

    rank: int
    ranks: int
    sources: Mapping[ChunkId, int]
    lacks: frozenset[ChunkId]

    def __post_init__(self) -> None:
        own = [chunk for chunk, source in self.sources.items() if source == self.rank]
        self._to_start = deque(own)
        self._awaited = dict(map(self._awaits, self.sources))

    def holds(self, chunk: ChunkId) -> bool:
        """Whether the chunk is here."""
        return chunk not in self.lacks or (Phase.GATHER, chunk) not in self._awaited

    def start(self) -> tuple[Phase, ChunkId]:
        """Put the next chunk into the ring."""
        return Phase.GATHER, self._to_start.popleft()

    def _awaits(self, chunk: ChunkId) -> tuple[tuple[int, ChunkId], Do]:
        source = self.sources[chunk]
        if source == self.rank:
            return (Phase.SPENT, chunk), Do.NOTHING
        last = (self.rank + 1) % self.ranks == source
        return (Phase.GATHER, chunk), Do.KEEP_AND_TELL if last else Do.KEEP_AND_SEND


__getattr__ = moved_names(__name__)
