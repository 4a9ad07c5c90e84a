"""Compares the old and the new ranks' map-style datasets, to find how the script has split them.

A few entries of each old shard were saved as digests.  If the new ranks find them where strided or
contiguous shards would have them, every sample's place in the whole dataset is known.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data.dataset_summary import entry_digest, probed_places
from ftrain.runtime.state.data.position import DataPosition
from ftrain.runtime.state.data.remainder import shard_ranges, used_in
from ftrain.runtime.state.data.repeats import repeat_notice

_Rank = Mapping[str, Any]
_Gather = Callable[[Any], list[Any]]
_NOT_FOUND = (
    "ftrain does not find the earlier samples in strided or contiguous parts, so they are split "
    "in another way or are other ones"
)


def is_split_again(length: int, ranks: int, new_length: int, new_ranks: int) -> bool:
    """Whether a rank's number of samples has followed the number of ranks."""
    difference = abs(length * ranks - new_length * new_ranks)
    return length != new_length and ranks != new_ranks and difference < ranks + new_ranks


class _Side:
    """The shards of the old or the new ranks.  Ranks may share one, as in tensor parallelism."""

    def __init__(self, ranks: Sequence[_Rank], shards: Sequence[_Rank], *, distinct: bool) -> None:
        keys = [(one["length"], one["probes"]) for one in shards]
        first: dict[Any, int] = {}
        for rank, key in enumerate(keys):
            first.setdefault(rank if distinct else key, rank)
        numbers = {key: number for number, key in enumerate(first)}
        self.shard_of = [numbers[rank if distinct else key] for rank, key in enumerate(keys)]
        self.ranks = [ranks[rank] for rank in first.values()]  # one for each shard
        self.keys = [keys[rank] for rank in first.values()]
        self.lengths: list[int] = [length for length, _ in self.keys]
        self.total = sum(self.lengths)


class Shards:
    """The shards before and after a resize."""

    def __init__(self, old: _Side, new: _Side, *, probed: bool) -> None:
        self._old, self._new, self._probed = old, new, probed

    @classmethod
    def find(cls, old: Sequence[_Rank], new: Sequence[_Rank]) -> Shards | None:
        """The shards; None if the data is not map-style, or if all ranks have the same."""
        probed = all("shard" in one["dataset"] for one in (*old, *new))
        if not probed and not all("samples" in one["dataset"] for one in (*old, *new)):
            return None
        before, after = ([_shard(one["dataset"], probed) for one in side] for side in (old, new))
        # Entries that tell nothing about the samples can't show that two ranks have the same.
        distinct = not all(one["telling"] for one in (*before, *after)) and (
            is_split_again(before[0]["length"], len(old), after[0]["length"], len(new))
            or any(len({one["length"] for one in side}) > 1 for side in (before, after))
        )
        sides = _Side(old, before, distinct=distinct), _Side(new, after, distinct=distinct)
        return cls(*sides, probed=probed) if any(len(one.keys) > 1 for one in sides) else None

    def resume(
        self, rank: int, gather: _Gather, position: DataPosition, state: Mapping[str, Any]
    ) -> tuple[dict[str, Any], str, str]:
        """The changes to the saved ``state``, a warning, and how the dataset has changed."""
        old, new = self._old, self._new
        used = [_used(*one) for one in zip(old.ranks, old.lengths, strict=True)]
        kept = all(before == after for before, after in zip(old.keys, new.keys, strict=False))
        if kept and len(old.keys) != len(new.keys):
            return {}, self._own_datasets(used) if state["index"] else "", ""
        shard = new.shard_of[rank]
        strided = self._strided(shard, gather, position.resharder.shard_source)
        change = self._change()
        not_found = self._probed and strided is None and not kept
        if not state["index"]:
            if not_found and not change:
                change = f"may have changed: {_NOT_FOUND}"
            return {}, "", change
        with position.rehearsing(state) as layout:
            edits = {"dealt": replace(layout, since=state["index"]).record() | {"consumed": 0}}
        cause = (
            f"the script splits its dataset by rank, in {len(old.keys)} parts before and "
            f"{len(new.keys)} now"
        )
        obstacle = "ftrain can't tell which samples the old ranks have used"
        if not_found:
            obstacle = _NOT_FOUND
        repeats = sum(used) + max(new.lengths) * len(new.lengths) - new.total
        again = repeat_notice(repeats, f"{cause}. The epoch starts again: {obstacle}", bound=True)
        if not all(one["known_order"] for one in new.ranks):
            return edits | {"remainder": None}, again if sum(used) else "", change
        layers = self._layers(strided, state)
        own = shard_ranges(new.lengths, strided=bool(strided))[shard]
        unused = gather(len(own) - int(used_in(own, layers).sum()))
        count = 0 if used == old.lengths and not layers else max(unused)
        edits["remainder"] = {
            "layers": encode_tree(layers),
            "shard": [own.start, own.stop, own.step],
            "shuffle": layout.order and layout.order.shuffle,
            "count": count,
            "done": 0,
            "longest": max(new.lengths),
        }
        if not layers:
            return edits, again if count and sum(used) else "", change
        repeats = sum(count - one for one in dict(zip(new.shard_of, unused, strict=True)).values())
        cause += ", and the ranks whose parts have fewer unused samples must take as many steps"
        return edits, repeat_notice(repeats, cause) if repeats else "", change

    def _strided(self, shard: int, gather: _Gather, source: Any) -> bool | None:
        """Whether the shards are strided or contiguous; None if that is not known."""
        if not self._probed:
            return None
        counts = gather([self._matches(shard, source, strided) for strided in (False, True)])
        fitting = [
            strided
            for strided in (False, True)
            if all(one[strided] is not None for one in counts)
            and sum(one[strided] for one in counts) > 1
        ]
        return fitting[0] if len(fitting) == 1 else None

    def _matches(self, shard: int, source: Any, strided: bool) -> int | None:
        """How many saved entries are in their place in this rank's shard; None if one is not."""
        own, count = shard_ranges(self._new.lengths, strided=strided)[shard], 0
        ranges = shard_ranges(self._old.lengths, strided=strided)
        for old, (length, probes) in zip(ranges, self._old.keys, strict=True):
            for number, place in enumerate(probed_places(length)):
                if old[place] in own:
                    digest = entry_digest(source, own.index(old[place]))[0]
                    if digest != probes[number * len(digest) : (number + 1) * len(digest)]:
                        return None
                    count += 1
        return count

    def _layers(self, strided: bool | None, state: Mapping[str, Any]) -> list[dict[str, Any]]:
        """What has been used, as :mod:`remainder` describes it; empty if that is not known."""
        if strided is None:
            return []
        old = self._old
        orders = [_order(*one) for one in zip(old.ranks, old.lengths, strict=True)]
        known = [one for one in orders if one is not None]
        if len(known) < len(orders):
            return []
        layer = {
            "strided": strided,
            "lengths": old.lengths,
            "shuffles": [shuffle for shuffle, _ in known],
            "cursors": [cursor for _, cursor in known],
        }
        earlier = state.get("remainder")
        return [*(decode_tree(earlier["layers"]) if earlier else ()), layer]

    def _change(self) -> str:
        old, new = self._old, self._new
        # A script may drop or pad a few samples, to give all ranks as many.
        if abs(old.total - new.total) >= max(len(old.keys), len(new.keys)):
            return f"has changed: all ranks together have {new.total} samples, and had {old.total}"
        return ""

    def _own_datasets(self, used: Sequence[int]) -> str:
        """The warning if the ranks that remain have kept their datasets, and go on in them."""
        old, new = self._old, self._new
        kept = len(new.keys)
        lost = sum(old.lengths[kept:]) - sum(used[kept:])
        lost += sum(min(used[0], length) for length in new.lengths[len(old.keys) :])
        if not lost:
            return ""
        return (
            f"{lost} samples of this epoch are left out: each rank has a dataset of its own, and "
            f"there were {len(old.keys)} before and are {kept} now. Split one dataset by the world "
            "size, or use a DistributedSampler"
        )


def _shard(summary: Mapping[str, Any], probed: bool) -> Mapping[str, Any]:
    if probed:
        shard: Mapping[str, Any] = summary["shard"]
        return shard
    return {"length": summary["samples"], "probes": summary["digest"], "telling": False}


def _used(rank: _Rank, length: int) -> int:
    """How many samples of its shard an old rank has used, at most."""
    dealt = rank["dealt"]
    return min(length, int(dealt["consumed"] // dealt["world"])) if dealt else 0


def _order(rank: _Rank, length: int) -> tuple[Any, int] | None:
    """How an old rank has shuffled its shard, and how far it has come; None if that is unknown."""
    if remainder := rank["remainder"]:
        return remainder["shuffle"], remainder["cursor"]
    dealt = rank["dealt"]
    if rank["dataset"]["shard"]["listed"]:
        return None, _used(rank, length)
    if dealt["world"] == 1 and dealt["order"] and dealt["order"]["length"] == length:
        return dealt["order"]["shuffle"], _used(rank, length)
    return None
