"""Shards an epoch over replica groups that do not all draw a batch in every step."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace

import torch

from ftrain.runtime.state.data.sampling import Order, Stretch

Turn = tuple[int | None, int]
"""One draw: where this group's samples begin among those of all groups, or None if it has none;
and how many all groups have."""


class Turns:
    """Each draw takes the next samples of the epoch's order, so none is drawn twice.

    A loader prefetches along the turns that are expected.  If they change, those batches are
    discarded, and its workers go on.

    Args:
        upcoming: returns the current turn, followed by the expected ones.
        offset, size: of this rank's batch among its group's samples.
    """

    def __init__(
        self, upcoming: Callable[[], Iterator[Turn]], offset: int, size: int, drop_last: bool
    ) -> None:
        self._upcoming, self._offset, self._size = upcoming, offset, size
        self._drop_last = drop_last
        self._order, self._samples = Order(0, None), torch.empty(0)
        self._current = 0, 0  # the draw's index, and the samples that all groups had before it
        self._fetched: deque[tuple[int, int]] = deque()  # index and first sample of each batch
        self._next: Iterator[tuple[int, int]] = iter(())  # those that it fetches after them
        self._ended = False  # the loader has seen the end of its batches

    def take(self, stretch: Stretch, index: int) -> Stretch | None:
        """Begin draw ``index``; returns the position after it, or None at the epoch's end."""
        assert stretch.order is not None
        if stretch.order != self._order:
            self._order, self._samples = stretch.order, stretch.order.samples()
        start, total = stretch.left(index)[1], next(self._upcoming())[1]
        self._current = index, start
        if not self._fits(start, total):
            return None
        return replace(stretch, since=index + 1, start=start + total, again=())

    def redirect(self) -> int | None:
        """Make the current draw's batch the next one, after as many prefetched ones as this
        returns.  None: that takes a new iterator."""
        if self._fetched and self._fetched[0] == next(self._expected()):
            return 0
        self._next = self._expected()
        return None if self._ended else len(self._fetched)

    @property
    def newest(self) -> int:
        """The draw to which the newest of :meth:`batches` belongs."""
        return self._fetched[-1][0]

    def delivered(self) -> None:
        """The loader has yielded a batch."""
        self._fetched.popleft()

    def batches(self) -> Iterator[list[int]]:
        """For a new iterator of the loader: this rank's samples, from the current draw on."""
        self._fetched.clear()
        self._next, self._ended = self._expected(), False
        return self._batches()

    def _batches(self) -> Iterator[list[int]]:
        while batch := next(self._next, None):
            self._fetched.append(batch)
            places = (torch.arange(self._size) + batch[1]) % self._order.length
            yield self._samples[places].tolist()
        self._ended = True

    def _expected(self) -> Iterator[tuple[int, int]]:
        index, start = self._current
        for first, total in self._upcoming():
            if not self._fits(start, total):
                return
            if first is not None:
                yield index, start + first + self._offset
            index, start = index + 1, start + total

    def _fits(self, start: int, total: int) -> bool:
        return start + (max(1, total) if self._drop_last else 1) <= self._order.length
