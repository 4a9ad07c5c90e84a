"""Tests whether the ranks of a stream or a custom sampler take turns in one order of the samples.

If they do, the old ranks have used a beginning of that order, and the new ranks can go on after
it.  The test rebuilds the last batches of some old ranks from the new ranks' samples, and compares
their digests with the saved ones.  It costs one more fast-forward.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Protocol

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data.sampling import Stretch
from ftrain.runtime.state.values.digests import replay_digests

_REPORTED = 64  # items between two reports of progress


@dataclass(frozen=True, slots=True)
class Reader:
    """How to read a rank's epoch item by item.  An item is a sample, or else a whole batch."""

    name: str
    items: Callable[[], Iterator[Any]] | None  # None: only the loader's workers can read them
    size: int = 1  # items in a batch of the old ranks
    collate: Callable[[list[Any]], Any] = lambda items: items[0]
    same_size: bool = True  # the new ranks' batches have as many
    skips_samples: bool = False  # it can continue inside a batch
    samples: int = 1  # for each one that the position counts


class _Ranks(Protocol):
    @property
    def rank(self) -> int: ...
    @property
    def world_size(self) -> int: ...
    @property
    def report_progress(self) -> Callable[[], None]: ...
    def gather(self, value: Any) -> list[Any]: ...


def turn_size(
    ranks: _Ranks, reader: Reader, before: Stretch, consumed: int, digests: Sequence[int | None]
) -> int:
    """How many items a rank takes in its turn, one or a batch; 0 if the ranks don't take turns.

    ``consumed``: by the old ranks, whose last batches have these ``digests``.  All ranks call it.
    """
    old_world, size = len(digests), reader.size
    end = consumed * size // (before.world * before.batch)  # items that each old rank has used
    known = None not in digests and before.world == old_world and not before.wraps and end >= size
    witnesses = sorted({0, old_world // 2, old_world - 1})
    # For each size of turn and witness: which new rank has each item of its last batch, and where.
    places = {
        turn: [
            [
                _moved(index, rank, turn, old_world, ranks.world_size)
                for index in range(end - size, end)
            ]
            for rank in witnesses
        ]
        for turn in ({1, size if reader.same_size else 1} if known else ())
    }
    wanted = {i for each in places.values() for one in each for r, i in one if r == ranks.rank}
    found = ranks.gather(_read(reader, wanted, ranks.report_progress))
    expected = [digests[rank] for rank in witnesses]
    matches = (
        turn
        for turn, batches in sorted(places.items())
        if [_digest(reader, found, batch) for batch in batches] == expected
    )
    verdicts = set(ranks.gather(next(matches, 0)))
    return int(verdicts.pop()) if len(verdicts) == 1 else 0


def _moved(index: int, rank: int, turn: int, old_world: int, world: int) -> tuple[int, int]:
    """The new rank that has an old rank's item, and its index there."""
    rounds, inside = divmod(index, turn)
    rounds, owner = divmod(rounds * old_world + rank, world)
    return owner, rounds * turn + inside


def _read(reader: Reader, wanted: set[int], report: Callable[[], None]) -> dict[int, bytes]:
    found = {}
    if wanted and reader.items is not None:
        try:
            for index, item in enumerate(islice(reader.items(), max(wanted) + 1)):
                if index in wanted:
                    found[index] = encode_tree(item)
                if index % _REPORTED == 0:
                    report()
        except Exception:  # the script's code, or an item that can't be sent: the test fails
            return {}
    return found


def _digest(
    reader: Reader, found: Sequence[dict[int, bytes]], batch: Sequence[tuple[int, int]]
) -> int | None:
    try:
        items = [decode_tree(found[rank][index]) for rank, index in batch]
        values = replay_digests(reader.collate(items))[0]
    except Exception:  # an item is missing, or the script's collate function refuses them
        return None
    # A batch without readable values would match any other.
    return None if values == replay_digests(None)[0] else values
