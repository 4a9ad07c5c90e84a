"""Divides replicated state among the nodes that write a checkpoint, so that it is stored once.

In memory each node has a whole copy of a share, split into one part per local rank.  On disk each
part is cut into one stripe per node.  A writer works out its stripe by itself, and publishing
checks that the stripes fit together (summary.py).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

from msgspec import structs

from ftrain.checkpoint.formats.dtypes import item_bytes
from ftrain.checkpoint.formats.image_plan import ImagePlan, Segment, lay_out
from ftrain.checkpoint.formats.summary import PartRow, segments_by_share, whole_part
from ftrain.checkpoint.protocol.rank_sets import ranks_of
from ftrain.comms.protocol.messages import Share

# A reader opens a file for each stripe, so a small part is not spread over many nodes.
_STRIPE_BYTES_MIN = 8 * 1024 * 1024
_STRIPES_ALWAYS = 8


class Writers:
    """The nodes that write one checkpoint.

    Each has ``local_world`` consecutive ranks.  Those of the ``absent`` ranks write nothing.
    """

    def __init__(self, local_world: int, absent: Collection[int] = ()) -> None:
        self._local_world = local_world
        self._absent = {rank // local_world for rank in absent}
        self._replicas: dict[tuple[str, int], list[int]] = {}

    def turn(self, share: Share, rank: int) -> tuple[int, int]:
        """The number of ``rank``'s node among those that hold the same part, and their count."""
        if (share.key, share.parts) not in self._replicas:
            self._replicas[share.key, share.parts] = self._nodes(share)
        nodes, node = self._replicas[share.key, share.parts], rank // self._local_world
        number = bisect_left(nodes, node)
        return (number, len(nodes)) if nodes[number : number + 1] == [node] else (0, 1)

    def _nodes(self, share: Share) -> list[int]:
        """Nodes with another number of the share's ranks have other parts, and a copy of theirs."""
        try:
            counts = Counter(rank // self._local_world for rank in ranks_of(share.key))
        except ValueError:  # names no ranks, so no replica is known
            return []
        return [n for n, count in counts.items() if count == share.parts and n not in self._absent]


@dataclass(frozen=True, slots=True)
class Stripes:
    """The tensor bytes of an image that go into its file."""

    plan: ImagePlan  # of the file
    sources: dict[int, int]  # offset in the image's data, by that of a segment in the file's
    parts: list[PartRow]


class StripeCutter:
    """Cuts stripes from images of one plan."""

    def __init__(self, plan: ImagePlan) -> None:
        self._plan = plan
        self._parts = [_Part(*found) for found in segments_by_share(plan).items()]

    def cut(self, rank: int, writers: Writers) -> Stripes | None:
        """What ``rank``'s file gets; None: the whole image."""
        turns = [writers.turn(part.share, rank) for part in self._parts]
        if all(count == 1 for _, count in turns):
            return None
        cut = [part.stripe(*turn) for part, turn in zip(self._parts, turns, strict=True)]
        kept = sorted((s for _, segments in cut for s in segments), key=lambda s: s.offset)
        placed = lay_out(kept)
        return Stripes(
            ImagePlan(placed, self._plan.shares, 0, self._plan.chunk_bytes),
            {new.offset: old.offset for new, old in zip(placed, kept, strict=True) if new.nbytes},
            [row for row, _ in cut],
        )


class _Part:
    """A rank's segments of one share, as one run of bytes."""

    def __init__(self, share: Share, segments: Sequence[Segment]) -> None:
        self.share = share
        self._row = whole_part(share, segments)
        self._empty = [segment for segment in segments if not segment.nbytes]
        self._segments = [segment for segment in segments if segment.nbytes]
        self._starts = [0, *accumulate(segment.nbytes for segment in self._segments)]

    def stripe(self, number: int, replicas: int) -> tuple[PartRow, list[Segment]]:
        nbytes = self._row.nbytes
        count = min(replicas, max(_STRIPES_ALWAYS, nbytes // _STRIPE_BYTES_MIN))
        number = (number - self.share.part * count) % replicas  # other parts go to other nodes
        start, stop = (nbytes * min(bound, count) // count for bound in (number, number + 1))
        segments = [*self._between(start, stop), *(self._empty if number == 0 else ())]
        return structs.replace(self._row, start=start, stop=stop), segments

    def _between(self, start: int, stop: int) -> Iterator[Segment]:
        """Both bounds are rounded down to whole elements, so neighbouring stripes still meet."""
        for number in range(bisect_right(self._starts, start) - 1, bisect_left(self._starts, stop)):
            segment, at = self._segments[number], self._starts[number]
            item = item_bytes(segment.dtype)
            first = max(start - at, 0) // item * item
            last = min(stop - at, segment.nbytes) // item * item
            if first < last:
                start_byte, offset = segment.start + first, segment.offset + first
                yield replace(segment, start=start_byte, nbytes=last - first, offset=offset)
