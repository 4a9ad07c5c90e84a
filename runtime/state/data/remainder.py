"""The rest of an epoch over a map-style dataset that the script has split by rank.

A rank can load only its own shard.  So after a resize it goes through its new shard in its
sampler's order, and leaves out what any rank has used.  That is described by *layers*, one for
each earlier number of ranks: how the shards lay in the whole dataset, and how far each was read.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, chain, islice, repeat
from typing import Any

import numpy as np

from ftrain.checkpoint.formats.codec import decode_tree
from ftrain.runtime.state.data.sampling import Order

_CHUNK = 1 << 14  # indices that are handled at once


def shard_ranges(lengths: Sequence[int], *, strided: bool) -> list[range]:
    """Where shards of these lengths lie in the whole dataset, if ``strided`` or contiguous."""
    count = len(lengths)
    if strided:
        return [range(shard, shard + size * count, count) for shard, size in enumerate(lengths)]
    return [range(end - size, end) for end, size in zip(accumulate(lengths), lengths, strict=True)]


def used_in(shard: range, layers: Sequence[Mapping[str, Any]]) -> np.ndarray:
    """For each sample of ``shard``, whether an earlier rank has used it."""
    used = np.zeros(len(shard), dtype=bool)
    for layer in layers:
        ranges = shard_ranges(layer["lengths"], strided=layer["strided"])
        for old, shuffle, cursor in zip(ranges, layer["shuffles"], layer["cursors"], strict=True):
            if old.stop <= shard.start or shard.stop <= old.start:
                continue
            for indices in _chunks(_permutation(Order(len(old), shuffle)), cursor):
                own, between = np.divmod(old.start + indices * old.step - shard.start, shard.step)
                used[own[(between == 0) & (own >= 0) & (own < len(shard))]] = True
    return used


class Remainder:
    """The samples that this rank still draws, from a record with these entries:

    ``layers``: encoded.  ``shard``: the rank's range in the whole dataset.  ``shuffle``: of its
    order.  ``count``: how many samples each rank draws, so a rank with fewer unused ones repeats
    some.  ``done``: how many of them it had drawn.  ``longest``: the length of the longest shard.
    """

    def __init__(self, record: Mapping[str, Any]) -> None:
        self._record = dict(record)
        shard = range(*record["shard"])
        self._permutation = _permutation(Order(len(shard), record["shuffle"]))
        unused = used_in(shard, decode_tree(record["layers"]))
        np.logical_not(unused, out=unused)
        self._unused = unused if self._permutation is None else unused[self._permutation]
        starts = range(0, len(shard), _CHUNK)
        counts = (np.count_nonzero(self._unused[start : start + _CHUNK]) for start in starts)
        self._before = np.array([0, *accumulate(counts)])  # unused samples before each chunk

    @property
    def start(self) -> int:
        """How many samples of a whole epoch would have been drawn, with as many left as now."""
        record = self._record
        return int(record["longest"] - record["count"] + record["done"])

    def record(self, drawn: int) -> dict[str, Any]:
        """The record after ``drawn`` more samples, with the ``cursor`` for the next layer."""
        done = min(self._record["done"] + drawn, self._record["count"])
        return self._record | {"done": done, "cursor": self._cursor(done)}

    def samples(self, drawn: int) -> Iterator[int]:
        """The indices into the shard that follow ``drawn`` more samples."""
        record, length = self.record(drawn), len(self._unused)
        padded = max(0, record["done"] - int(self._before[-1]))
        passes = repeat(None, record["count"] // max(1, length) + 1)
        padding = (one.tolist() for _ in passes for one in _chunks(self._permutation, length))
        unused = chain.from_iterable(self._unused_from(record["cursor"]))
        samples = chain(unused, islice(chain.from_iterable(padding), padded, None))
        return islice(samples, record["count"] - record["done"])

    def _unused_from(self, cursor: int) -> Iterator[list[int]]:
        for start in range(cursor, len(self._unused), _CHUNK):
            places = start + np.flatnonzero(self._unused[start : start + _CHUNK])
            yield (places if self._permutation is None else self._permutation[places]).tolist()

    def _cursor(self, done: int) -> int:
        """The place in the order of the unused sample that follows ``done`` others."""
        if done >= self._before[-1]:
            return len(self._unused)
        chunk = int(np.searchsorted(self._before, done, side="right")) - 1
        start = chunk * _CHUNK
        places = np.flatnonzero(self._unused[start : start + _CHUNK])
        return start + int(places[done - self._before[chunk]])


def _permutation(order: Order) -> np.ndarray | None:
    return None if order.shuffle is None else order.samples().numpy()


def _chunks(permutation: np.ndarray | None, count: int) -> Iterator[np.ndarray]:
    """The first ``count`` indices of an order, which is unshuffled without a ``permutation``."""
    for start in range(0, count, _CHUNK):
        stop = min(count, start + _CHUNK)
        yield np.arange(start, stop) if permutation is None else permutation[start:stop]
