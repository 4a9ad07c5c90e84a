"""Checks that the ranks' samplers together cover an epoch, on a few hundred of its samples."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from numbers import Integral
from typing import Any

import msgspec

SAMPLES_MAX = 10_000_000  # in the dataset; each rank may have to list all of them
_WATCHED = 512
# Padding repeats some samples, and ``drop_last`` leaves some out.
_MISSING_SHARE = 0.05


class Watched(msgspec.Struct, frozen=True):
    """Which of the watched samples one rank draws in an epoch."""

    population: int  # of watched samples in the dataset
    batch: int  # the largest that the rank draws
    length: int  # of the dataset
    drawn: list[int]


def watch(entries: Iterable[Any], length: int) -> bytes:
    """The encoded :class:`Watched` for a sampler's ``entries``; empty unless they are indices."""
    # An odd stride, so that it does not follow a split by rank.
    stride = length // _WATCHED | 1
    drawn: list[int] = []
    largest = 1
    for count, entry in enumerate(islice(entries, length + 1)):
        batch = entry if isinstance(entry, list | tuple) else [entry]
        if count == length or not all(isinstance(one, Integral) for one in batch[:1]):
            return b""
        largest = max(largest, len(batch))
        drawn += (int(one) for one in batch if one % stride == 0)
    population = len(range(0, length, stride))
    return msgspec.msgpack.encode(Watched(population, largest, length, drawn))


def missing_share(encoded: Sequence[bytes]) -> float:
    """The share of the dataset that the ranks leave out because they draw each other's samples.

    0 if their samples add up, or if that can't be told.
    """
    if not all(encoded):
        return 0.0
    ranks = [msgspec.msgpack.decode(one, type=Watched) for one in encoded]
    first = ranks[0]
    if any(one.length != first.length for one in ranks):  # each has a dataset of its own
        return 0.0
    padding = len(ranks) * max(one.batch for one in ranks) / first.length
    allowed = _MISSING_SHARE + padding
    if any(len(set(one.drawn)) < (1 - _MISSING_SHARE) * len(one.drawn) for one in ranks):
        return 0.0  # the sampler draws with replacement
    # Ranks that share a batch draw the same samples, and count once.
    parts = {frozenset(one.drawn) for one in ranks}
    expected = min(first.population, sum(map(len, parts)))
    share = (expected - len(frozenset().union(*parts))) / first.population
    return share if share > allowed else 0.0
