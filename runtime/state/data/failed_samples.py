"""Finds out which sample a map-style loader has raised on, and puts that into words.

Where torch loads one sample after another, the sample is the one that it had come to.  Otherwise,
as with ``__getitems__`` or an error of the collate function, the samples are loaded again singly.
If that shows no single sample to be at fault, all of the batch's indices are named.
"""

from __future__ import annotations

import operator
import time
import traceback
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from torch.utils.data import ConcatDataset, Subset

_SEARCH_S = 10.0  # from the start of the failed load: an error may come from a long timeout
_SEARCH_FAILURES_MAX = 3  # without a sample that loads; then the source is probably unavailable
_NAMED_MAX = 64
_INDEX_CHARACTERS_MAX = 200


class TrackedIndices(list[Any]):
    """A batch's indices, which remember how far they were iterated."""

    _items: list[Any]
    _cursor: Iterator[Any] | None = None

    def __iter__(self) -> Iterator[Any]:
        self._items = self.copy()
        self._cursor = iter(self._items)
        return self._cursor

    def reached(self) -> list[Any]:
        """The index at which the iteration has stopped, as a list; empty if it has ended."""
        if self._cursor is None:
            return []
        # An iterator that stands at the last item sees a further one, and an exhausted one doesn't.
        self._items.append(None)
        left = operator.length_hint(self._cursor)
        return [self._items[-left - 1]] if 0 < left < len(self._items) else []


def loads_in_turn(dataset: Any) -> bool:
    """Whether only torch's own code sees a batch's indices, and loads one sample at a time."""
    if getattr(type(dataset), "__getitems__", None) is Subset.__getitems__:
        dataset = dataset.dataset
    return not getattr(dataset, "__getitems__", None)


def search(
    fetch: Callable[[list[Any]], Any], indices: list[Any], error: Exception, began_s: float
) -> list[Any]:
    """The first of ``indices`` that raises like ``error`` on its own, as a list; else all of them.

    Another sample has to load, or the cause may be the data's source, or the batch's size.
    """
    failing: list[Any] = []
    loaded = False
    for index in indices if len(indices) > 1 else ():
        if len(failing) >= _SEARCH_FAILURES_MAX or time.monotonic() - began_s > _SEARCH_S:
            break
        try:
            fetch([index])
        except Exception as alone:  # whatever the script's dataset raises
            if _origin(alone) != _origin(error):
                break
            failing.append(index)
        else:
            loaded = True
        if failing and loaded:
            return failing[:1]
    return indices


def _origin(error: Exception) -> tuple[object, ...]:
    """The error's type and the line that has raised it.  Its message may have an address in it."""
    *_, (frame, line) = traceback.walk_tb(error.__traceback__)
    return type(error), frame.f_code, line


def describe(dataset: Any, indices: Sequence[Any]) -> str:
    """Name the samples, also by their indices in the dataset behind a Subset or ConcatDataset."""
    text = f"the {'sample at' if len(indices) == 1 else 'samples at'} {_place(dataset, indices)}"
    inner, inner_indices = _innermost(dataset, indices)
    return text if inner is dataset else f"{text} ({_place(inner, inner_indices)})"


def _place(dataset: Any, indices: Sequence[Any]) -> str:
    listed = ", ".join(map(_index_text, indices[:_NAMED_MAX]))
    if len(indices) > _NAMED_MAX:
        listed += f" and {len(indices) - _NAMED_MAX} more"
    return f"{'index' if len(indices) == 1 else 'indices'} {listed} of {type(dataset).__name__}"


def _index_text(index: Any) -> str:
    try:
        return str(operator.index(index))
    except TypeError:  # a sampler may yield any key
        return repr(index)[:_INDEX_CHARACTERS_MAX]


def _innermost(dataset: Any, indices: Sequence[Any]) -> tuple[Any, Sequence[Any]]:
    while True:
        try:
            inner = _inside(dataset, map(operator.index, indices))
        except TypeError, IndexError:  # the index itself is wrong, or is no number
            inner = None
        if inner is None:
            return dataset, indices
        dataset, indices = inner


def _inside(dataset: Any, indices: Iterable[int]) -> tuple[Any, list[Any]] | None:
    """The one dataset to which torch's own wrapper passes these indices, and what it passes."""
    getters = [getattr(type(dataset), name, None) for name in ("__getitem__", "__getitems__")]
    if getters == [Subset.__getitem__, Subset.__getitems__]:
        return dataset.dataset, [dataset.indices[index] for index in indices]
    if getters != [ConcatDataset.__getitem__, None]:
        return None
    ends = dataset.cumulative_sizes
    places = [range(ends[-1])[index] for index in indices]
    part, *others = {bisect_right(ends, place) for place in places}
    start = ends[part - 1] if part else 0
    return None if others else (dataset.datasets[part], [place - start for place in places])
