"""The summary in a segment file's footer: what the file holds, without a row for each tensor.

Publishing reads only this.  Its *parts* prove that the files together are complete, and its
*blocks* go into the manifest's index (file_index.py).  A model has thousands of tensors but few
shapes, so tensors of one shape share a block.
"""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Annotated

import msgspec

from ftrain.checkpoint.boxes import boxes_of
from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.formats.dtypes import item_bytes
from ftrain.checkpoint.formats.image_plan import ImagePlan, Segment
from ftrain.checkpoint.protocol.rank_sets import ranks_of
from ftrain.comms.errors import IncompleteError
from ftrain.comms.protocol.messages import Share

_NAMES_MAX = 8  # a block of more tensors does not list them

Natural = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Shape = Annotated[tuple[Natural, ...], msgspec.Meta(max_length=64)]


class PartRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The bytes ``[start, stop)`` of a rank's part of a share, which has ``nbytes``."""

    key: str
    part: Natural
    parts: Natural
    layout: str  # digest of the part's slices; "": the rank needs the share, but has none of it
    nbytes: Natural = 0
    start: Natural = 0
    stop: Natural = 0


class BlockRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The elements ``[start, stop)`` of one box, in some tensors of one global shape."""

    owner: str
    shape: Shape
    origin: Shape
    box: Shape
    start: Natural
    stop: Natural
    names: tuple[int, ...]  # name_hash of each tensor; empty: many


class Summary(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a file holds.  The digests tell which files need not both be read for metadata."""

    names: str  # digest of the tensors' names, owners, dtypes and shapes
    small: str  # digest of the non-sharded state
    parts: list[PartRow]
    blocks: list[BlockRow]


def name_hash(name: str) -> int:
    """A tensor's name in a block.  A collision only makes a reader open one more file."""
    return zlib.crc32(name.encode())


def segments_by_share(plan: ImagePlan) -> dict[Share, list[Segment]]:
    """The segments of each of the plan's shares, in order."""
    found: dict[str, list[Segment]] = {share.key: [] for share in plan.shares}
    for segment in plan.segments:
        found[segment.share].append(segment)
    return {share: found[share.key] for share in plan.shares}


def whole_part(share: Share, segments: Sequence[Segment]) -> PartRow:
    """The row of a file that has all of a rank's part of ``share``."""
    nbytes = sum(segment.nbytes for segment in segments)
    layout = _digest([(s.name, s.dtype, s.place, s.shape, s.start, s.nbytes) for s in segments])
    return PartRow(share.key, share.part, share.parts, layout, nbytes, 0, nbytes)


def needed_parts(shares: Iterable[Share]) -> list[PartRow]:
    """The rows of a file that has only a rank's non-sharded state."""
    return [PartRow(share.key, share.part, share.parts, "") for share in shares]


def has_small(summary: Summary, digests: Sequence[str]) -> bool:
    """Whether the file's small state is the one whose chunks have these digests."""
    return summary.small == _digest(digests)


def summarise(
    plan: ImagePlan, small_digests: Sequence[str], parts: Sequence[PartRow] | None = None
) -> Summary:
    """The summary of a file with ``plan``'s data; ``parts`` None: its parts are whole."""
    if parts is None:
        parts = [whole_part(*found) for found in segments_by_share(plan).items()]
    blocks: dict[tuple[str, Shape, Shape, Shape, int, int], list[str]] = defaultdict(list)
    for s in plan.segments:
        if s.nbytes and s.place.skips:
            # A block only says where to look, so each box of a packed shard is listed whole.
            for box in boxes_of([s.box]):
                where = s.place.owner, s.place.shape, box.origin, box.shape, 0, box.volume
                blocks[where].append(s.name)
        elif s.nbytes:
            item, place = item_bytes(s.dtype), s.place
            span = s.start // item, (s.start + s.nbytes) // item
            blocks[place.owner, place.shape, place.origin, s.shape, *span].append(s.name)
    return Summary(
        _digest([(s.name, s.place.owner, s.dtype, s.place.shape) for s in plan.segments]),
        _digest(small_digests),
        list(parts),
        [
            BlockRow(*where, tuple(map(name_hash, names)) if len(names) <= _NAMES_MAX else ())
            for where, names in blocks.items()
        ],
    )


def require_complete(summaries: Iterable[Summary], where: str, lost: Collection[str] = ()) -> None:
    """Raise ``IncompleteError`` unless these files hold all of every share but the ``lost``,
    which include the shares of some of their ranks."""
    gone = [set(ranks_of(key)) for key in lost]
    stripes: dict[tuple[str, int, int, str], list[PartRow]] = defaultdict(list)
    for summary in summaries:
        for row in summary.parts:
            if not any(ranks.issuperset(ranks_of(row.key)) for ranks in gone):
                stripes[row.key, row.parts, row.part, row.layout].append(row)
    held: dict[tuple[str, int], set[int]] = defaultdict(set)
    for (key, parts, part, layout), rows in stripes.items():
        end = 0
        for row in sorted(rows, key=lambda row: row.start):
            end = max(end, row.stop) if row.start <= end else end
        if end < rows[0].nbytes:
            raise IncompleteError(
                f"{where} lacks some of the state that ranks {key} replicate: a node did not write "
                "its stripe, or the nodes hold different tensors"
            )
        if layout:
            held[key, parts].add(part)
    whole = {key for (key, parts), found in held.items() if len(found) == parts}
    for key, _, _, layout in stripes:
        if not layout and key not in whole:
            raise IncompleteError(f"{where} lacks the tensors of ranks {key}: no node wrote them")


def _digest(values: object) -> str:
    return digest_of(msgspec.msgpack.encode(values)).hex()
