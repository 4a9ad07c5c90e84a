"""Decides which survivor decodes each range of a lost node, and when its bytes count as verified.

Offsets are into the lost node's snapshots, one behind the other. A *region* is what one digest
covers. At first only the headers are known, and each verified region may name further ones.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

RANGE_BYTES_MAX = 64 << 20  # of one request; a failure loses what is under way
RANGE_BYTES_MIN = 256 << 10
_VERIFY_BYTES = 16 << 20  # small regions are verified together


@dataclass(eq=False, slots=True)
class Region:
    """Bytes that are verified together."""

    span: range
    missing: int = 0  # pieces that have not arrived
    mismatches: int = 0


@dataclass(eq=False, slots=True)
class Piece:
    """A range within one snapshot and one stripe."""

    span: range
    turn: int  # rotates the survivors
    regions: list[Region] = field(default_factory=list)  # that wait for it
    damaged: Collection[int] = ()  # nodes
    arrived: bool = False


@dataclass(frozen=True, slots=True)
class Decode:
    """Have the first of ``nodes`` decode a piece from the parts that they all hold."""

    piece: Piece
    nodes: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Verify:
    """Compare regions with their digests."""

    regions: tuple[Region, ...]


@dataclass(frozen=True, slots=True)
class Inspect:
    """Have ``nodes`` compare their inputs to a piece with their own digests."""

    piece: Piece
    nodes: tuple[int, ...]


Task = Decode | Verify | Inspect


class RebuildSchedule:
    """Hands out tasks, which may end in any order. Verified bytes are never written again.

    Args:
        images: the snapshots to rebuild, in rising order.
        header_bytes: the size of each one's first region.
        chunk_bytes: how much of a node is in one stripe.
        inputs: the parts of a stripe that decoding needs.
        holders: for each chunk of the lost node, the nodes that have their part of its stripe.
        lanes: how many tasks the host can run at once; :attr:`lanes` is how many it should.
        avoided: nodes that decode only what no other node can.  They still supply their parts.
    """

    def __init__(
        self,
        images: Sequence[range],
        header_bytes: int,
        chunk_bytes: int,
        inputs: int,
        holders: Sequence[Collection[int]],
        lanes: int,
        avoided: Collection[int] = (),
    ) -> None:
        self.failure = ""  # why the rebuild is impossible
        self.unverified_bytes = sum(map(len, images))
        self._chunk_bytes = chunk_bytes
        self._inputs = inputs
        self._holders = holders
        self._avoided = avoided
        self._survivors = max(1, *map(len, holders))
        lanes = min(lanes, 2 * self.unverified_bytes // RANGE_BYTES_MAX)  # each costs connections
        self.lanes = max(lanes, self._survivors, 2)
        self._queues: dict[int, deque[Decode]] = defaultdict(deque)  # by the node that decodes
        self._running: Counter[int] = Counter()
        self._complete: deque[Region] = deque()
        self._suspect: deque[Piece] = deque()
        self._pieces = list(self._divide(images, header_bytes))
        self._starts = [piece.span.start for piece in self._pieces]
        heads = {image.start + offset for image in images for offset in (0, header_bytes)}
        for piece in sorted(self._pieces, key=lambda one: one.span.start not in heads):
            self._enqueue(piece)
        for image in images:
            self._expect(image[:header_bytes])

    def take(self) -> Task | None:
        """The next task; None until another one has ended, and at the end."""
        if self.failure:
            return None
        regions, nbytes = [], 0
        while self._complete and nbytes < _VERIFY_BYTES:
            regions.append(self._complete.popleft())
            nbytes += len(regions[-1].span)
        if regions:
            return Verify(tuple(regions))
        if self._suspect:
            piece = self._suspect.popleft()
            return Inspect(piece, self._usable(piece))
        waiting = [node for node, queue in self._queues.items() if queue]
        if not waiting:
            return None
        node = min(waiting, key=lambda one: (self._running[one], -len(self._queues[one])))
        self._running[node] += 1
        return self._queues[node].popleft()

    def decoded(self, task: Decode) -> None:
        """All bytes of the piece have arrived."""
        self._running[task.nodes[0]] -= 1
        task.piece.arrived = True
        for region in task.piece.regions:
            region.missing -= 1
            if not region.missing:
                self._complete.append(region)

    def verified(self, region: Region, further: Iterable[range]) -> None:
        """The region matches its digest, and holds the digests of the ``further`` ones."""
        self.unverified_bytes -= len(region.span)
        for span in further:
            self._expect(span)

    def mismatched(self, region: Region, why: str) -> None:
        """The region does not match its digest.

        Each attempt has another decoder and leaves out another input, because parity that was made
        from bad bytes passes the inspection.
        """
        region.mismatches += 1
        if region.mismatches > self._survivors:
            self.failure = self.failure or why
            return
        spans = list(self._cut(region.span))
        region.missing = len(spans)
        self._suspect += [Piece(span, region.mismatches, [region]) for span in spans]

    def inspected(self, task: Inspect, damaged: Collection[int]) -> None:
        """Record which nodes' inputs to the piece are damaged, and queue the piece again."""
        task.piece.damaged = damaged
        self._enqueue(task.piece)

    def interrupted(self, task: Decode | Inspect) -> None:
        """A node did not answer: the task is handed out again."""
        if isinstance(task, Inspect):
            self._suspect.append(task.piece)
        else:
            self._running[task.nodes[0]] -= 1
            self._queues[task.nodes[0]].appendleft(task)

    def set_holders(
        self, holders: Sequence[Collection[int]], avoided: Collection[int] = ()
    ) -> None:
        """Divide what is left among these nodes; only while no task is running."""
        self._avoided = avoided
        self._holders = holders
        queues, self._queues = self._queues, defaultdict(deque)
        for queue in queues.values():
            for task in queue:
                task.piece.turn += not any(region.mismatches for region in task.piece.regions)
                self._enqueue(task.piece)  # for another decoder, in case one link is broken

    def _divide(self, images: Sequence[range], header_bytes: int) -> Iterator[Piece]:
        """Equal ranges, the same number for each survivor, so that all links carry the same."""
        total = self.unverified_bytes
        count = max(self.lanes, -(-total // RANGE_BYTES_MAX))
        count += -count % self._survivors
        size = max(RANGE_BYTES_MIN, -(-total // count))
        size += -size % header_bytes
        before = 0
        for image in images:
            cuts = image[-before % size :: size]
            for span in self._cut(image, (image.start + header_bytes, *cuts)):
                yield Piece(span, (before + span.start - image.start) // size)
            before += len(image)

    def _cut(self, span: range, cuts: Iterable[int] = ()) -> Iterator[range]:
        stripes = span[-span.start % self._chunk_bytes :: self._chunk_bytes]
        for start, stop in pairwise(sorted({span.start, span.stop, *stripes, *cuts})):
            yield range(start, stop)

    def _expect(self, span: range) -> None:
        region = Region(span)
        first = bisect_right(self._starts, span.start) - 1
        for piece in self._pieces[first : bisect_left(self._starts, span.stop)]:
            if not piece.arrived:
                piece.regions.append(region)
                region.missing += 1
        if not region.missing:
            self._complete.append(region)

    def _usable(self, piece: Piece) -> tuple[int, ...]:
        holders = self._holders[piece.span.start // self._chunk_bytes]
        return tuple(sorted(node for node in holders if node not in piece.damaged))

    def _enqueue(self, piece: Piece) -> None:
        nodes = self._usable(piece)
        if len(nodes) < self._inputs:
            self.failure = f"{len(nodes)} chunks are sound of a stripe that needs {self._inputs}"
            return
        decoders = [node for node in nodes if node not in self._avoided] or nodes
        first = nodes.index(decoders[piece.turn % len(decoders)])
        task = Decode(piece, (*nodes[first:], *nodes[:first])[: self._inputs])
        self._queues[nodes[first]].append(task)
