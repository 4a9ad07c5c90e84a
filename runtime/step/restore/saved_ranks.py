"""What the ranks of a snapshot or checkpoint have saved, without the bytes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from ftrain.checkpoint.formats.image_plan import Segment
from ftrain.runtime.state.models.modules import current_name
from ftrain.runtime.state.tensors.sharding import ranks_of


@dataclass(frozen=True, slots=True)
class SavedRanks:
    """Ranks that have saved tensors of the same names and owners.  ``segments`` are the first's."""

    topology: str
    ranks: Sequence[int]
    segments: Sequence[Segment]


def segments_by_name(saved: Iterable[SavedRanks]) -> dict[str, list[Segment]]:
    """The segments of each tensor, by its name without wrappers."""
    found: dict[str, list[Segment]] = defaultdict(list)
    for ranks in saved:
        for segment in ranks.segments:
            found[current_name(segment.name)].append(segment)
    return dict(found)


def owned_by(owners: Iterable[str], ranks: set[int]) -> set[str]:
    """The ``owners`` that include one of the ``ranks``."""
    return {owner for owner in owners if not owner or not ranks.isdisjoint(ranks_of(owner))}
