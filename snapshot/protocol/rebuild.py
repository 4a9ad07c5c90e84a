"""Decides which survivor decodes each range of a lost node, and when its bytes count as verified.

The lost node's *images*, one snapshot for each of its ranks, are laid end to end, and all offsets
refer to that sequence.  It is cut into chunks, each of which is in one *stripe* of parity
(``placement.py``).  The node that rebuilds it has survivors decode the bytes, and verifies them:

1. The bytes are divided into *pieces*, equally among the survivors.  A piece's *decoder* fetches
   the other inputs from the stripe, and sends the result (:class:`Decode`).
2. A *region* is the range that one digest covers.  It is verified once its pieces have arrived
   (:class:`Verify`).  At first only the images' headers are known as regions.  Each verified region
   may hold the digests of further ones.
3. If a region does not match, the survivors check their inputs to it (:class:`Inspect`), and it is
   decoded again without the damaged ones.

If a survivor dies, its tasks are interrupted.  If the others have enough inputs, they share the
remaining pieces.  Otherwise, as always with one parity row, ``Reconstruction`` waits for that
survivor.  The rebuild fails if damage leaves a stripe with too few inputs.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

# The limits of one request.  A failure loses the requests in flight, so they must not be too large.
RANGE_BYTES_MAX = 64 << 20
RANGE_BYTES_MIN = 256 << 10
# Small regions are verified together, until a task has this many bytes.
_VERIFY_BYTES = 16 << 20


@dataclass(eq=False, slots=True)
class Region:
    """A range of bytes that one digest covers."""

    span: range
    missing: int = 0  # how many of its pieces have not arrived
    mismatches: int = 0  # how often it has failed its verification


@dataclass(eq=False, slots=True)
class Piece:
    """A range that one survivor decodes in one request.  It lies in one image and one stripe."""

    span: range
    turn: int  # selects the decoder among the usable nodes, modulo their number
    regions: list[Region] = field(default_factory=list)  # the regions that wait for it
    damaged: Collection[int] = ()  # the nodes whose input to it is damaged
    arrived: bool = False


@dataclass(frozen=True, slots=True)
class Decode:
    """Task: have the first of ``nodes`` decode a piece from the inputs that all of them hold."""

    piece: Piece
    nodes: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Verify:
    """Task: compare regions with their digests."""

    regions: tuple[Region, ...]


@dataclass(frozen=True, slots=True)
class Inspect:
    """Task: have ``nodes`` compare their inputs to a piece with their own digests."""

    piece: Piece
    nodes: tuple[int, ...]


Task = Decode | Verify | Inspect


class RebuildSchedule:
    """Hands out the tasks of one rebuild, which may end in any order.

    ``snapshot/parity/reconstruction.py`` calls :meth:`take`, runs each task in a worker thread, and
    reports its outcome.  The rebuild has succeeded when :attr:`unverified_bytes` is 0, and has
    failed when :attr:`failure` is set.  Verified bytes are never written again.

    Args:
        images: the byte range of each image to rebuild, in rising order.
        header_bytes: the size of each image's first region.
        chunk_bytes: how much of a node is in one stripe.
        inputs: how many chunks of a stripe, data or parity, decoding needs.
        holders: for each chunk of the lost node, the nodes that have their part of its stripe.
        lanes: how many worker threads the host can run.  The attribute :attr:`lanes` is how many
            this rebuild should use.
        avoided: nodes that decode only what no other node can.  They still supply their inputs.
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
        self.failure = ""  # why the rebuild is impossible; "" while it is possible
        self.unverified_bytes = sum(map(len, images))
        self._chunk_bytes = chunk_bytes
        self._inputs = inputs
        self._holders = holders
        self._avoided = avoided
        self._survivors = max(1, *map(len, holders))  # how many there are

        # Each thread costs connections, so a small rebuild gets few.  But keep every survivor busy.
        lanes = min(lanes, 2 * self.unverified_bytes // RANGE_BYTES_MAX)
        self.lanes = max(lanes, self._survivors, 2)
        # The waiting Decode tasks, by decoder.
        self._queues: dict[int, deque[Decode]] = defaultdict(deque)
        self._running: Counter[int] = Counter()  # the running Decode tasks, by decoder
        self._unverified_regions: deque[Region] = deque()  # all their bytes have arrived
        self._suspect: deque[Piece] = deque()  # pieces that wait for an Inspect task

        self._pieces = list(self._divide(images, header_bytes))
        self._piece_starts = [piece.span.start for piece in self._pieces]
        # Decode the start of each image first, because the digests of all the rest are there.
        early_offsets = {image.start + offset for image in images for offset in (0, header_bytes)}
        for piece in sorted(
            self._pieces, key=lambda candidate: candidate.span.start not in early_offsets
        ):
            self._enqueue(piece)
        for image in images:
            self._add_region(image[:header_bytes])

    def take(self) -> Task | None:
        """Return the next task, or None if there is none until a running one has ended.

        The result is also None once the rebuild has succeeded or failed.
        """
        if self.failure:
            return None

        # Verifying goes first, because it reveals further regions and finds damage early.
        regions = []
        nbytes = 0
        while self._unverified_regions and nbytes < _VERIFY_BYTES:
            regions.append(self._unverified_regions.popleft())
            nbytes += len(regions[-1].span)
        if regions:
            return Verify(tuple(regions))

        if self._suspect:
            piece = self._suspect.popleft()
            return Inspect(piece, self._usable_nodes(piece))

        # Use the decoder with the fewest running tasks, and among those the one with most left to
        # do.
        waiting = [node for node, queue in self._queues.items() if queue]
        if not waiting:
            return None
        node = min(
            waiting, key=lambda decoder: (self._running[decoder], -len(self._queues[decoder]))
        )
        self._running[node] += 1
        return self._queues[node].popleft()

    def decoded(self, task: Decode) -> None:
        """Record that all bytes of the task's piece have arrived."""
        self._running[task.nodes[0]] -= 1
        task.piece.arrived = True
        for region in task.piece.regions:
            region.missing -= 1
            if not region.missing:
                self._unverified_regions.append(region)

    def verified(self, region: Region, further: Iterable[range]) -> None:
        """Record that a region matches its digest.  It holds those of the ``further`` regions."""
        self.unverified_bytes -= len(region.span)
        for span in further:
            self._add_region(span)

    def mismatched(self, region: Region, why: str) -> None:
        """Have a region that does not match its digest inspected and decoded again.

        Each attempt has another decoder and leaves out another input, because parity that was made
        from bad bytes passes the inspection.  After one retry per survivor, the rebuild fails with
        the reason ``why``.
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
        """Queue a task again, because a node did not answer."""
        if isinstance(task, Inspect):
            self._suspect.append(task.piece)
        else:
            self._running[task.nodes[0]] -= 1
            self._queues[task.nodes[0]].appendleft(task)

    def set_holders(
        self, holders: Sequence[Collection[int]], avoided: Collection[int] = ()
    ) -> None:
        """Divide the remaining pieces among these nodes, after an interruption.

        Call this only while no task is running.  The arguments are as for the constructor.
        """
        self._avoided = avoided
        self._holders = holders
        queues = self._queues
        self._queues = defaultdict(deque)
        for queue in queues.values():
            for task in queue:
                # Move on to another decoder, in case the link to this one is broken.  A piece that
                # is retried after a mismatch keeps its turn, so that each attempt omits another
                # input.
                task.piece.turn += not any(region.mismatches for region in task.piece.regions)
                self._enqueue(task.piece)

    def _divide(self, images: Sequence[range], header_bytes: int) -> Iterator[Piece]:
        """Yield the pieces of equal ranges, the same number of ranges for each survivor.

        All links then carry the same load.  A range is split further at the end of an image, a
        header or a stripe, and its pieces share one ``turn``.
        """
        total = self.unverified_bytes
        count = max(self.lanes, -(-total // RANGE_BYTES_MAX))
        count += -count % self._survivors  # rounds up to a multiple
        size = max(RANGE_BYTES_MIN, -(-total // count))
        size += -size % header_bytes

        # Ranges are counted across images, so an image's first cut depends on the bytes before it.
        bytes_before = 0
        for image in images:
            cuts = image[-bytes_before % size :: size]
            for span in self._cut(image, (image.start + header_bytes, *cuts)):
                yield Piece(span, (bytes_before + span.start - image.start) // size)
            bytes_before += len(image)

    def _cut(self, span: range, cuts: Iterable[int] = ()) -> Iterator[range]:
        """Split ``span`` at the borders between stripes, and at the offsets ``cuts``."""
        stripes = span[-span.start % self._chunk_bytes :: self._chunk_bytes]
        for start, stop in pairwise(sorted({span.start, span.stop, *stripes, *cuts})):
            yield range(start, stop)

    def _add_region(self, span: range) -> None:
        """Create the region for ``span``, to be verified once all pieces in it have arrived."""
        region = Region(span)
        first = bisect_right(self._piece_starts, span.start) - 1
        for piece in self._pieces[first : bisect_left(self._piece_starts, span.stop)]:
            if not piece.arrived:
                piece.regions.append(region)
                region.missing += 1
        if not region.missing:
            self._unverified_regions.append(region)

    def _usable_nodes(self, piece: Piece) -> tuple[int, ...]:
        """Return the nodes that have an input to ``piece`` that is not known to be damaged."""
        holders = self._holders[piece.span.start // self._chunk_bytes]
        return tuple(sorted(node for node in holders if node not in piece.damaged))

    def _enqueue(self, piece: Piece) -> None:
        """Choose the piece's decoder and inputs, or fail the rebuild if there are too few."""
        nodes = self._usable_nodes(piece)
        if len(nodes) < self._inputs:
            self.failure = f"{len(nodes)} chunks are sound of a stripe that needs {self._inputs}"
            return

        # The decoder comes first, and the nodes after it in cyclic order supply the other inputs.
        decoders = [node for node in nodes if node not in self._avoided] or nodes
        first = nodes.index(decoders[piece.turn % len(decoders)])
        task = Decode(piece, (*nodes[first:], *nodes[:first])[: self._inputs])
        self._queues[nodes[first]].append(task)
