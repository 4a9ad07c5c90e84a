"""What a rank brings into a collective, and what it holds until that is over."""

from __future__ import annotations

import threading
from dataclasses import dataclass

from ftrain.comms.errors import FtrainError, UsageError
from ftrain.comms.fleet.protocol.ring.ring import Kind, Layout
from ftrain.comms.fleet.ring.arithmetic import Arithmetic
from ftrain.comms.fleet.ring.quantise import Quantisation


@dataclass(frozen=True, slots=True)
class Work:
    """What a rank brings into a collective.

    ``source`` and ``target`` are bytes: of all elements, or of the rank's own segment where a
    collective takes or leaves only that.  They may be the same memory.  What an all-reduce or a
    broadcast overwrites is first copied to ``backup``, if that is given (as long as the target), so
    that it can be restored.  The root of a broadcast gives a source only, the others a target.
    """

    kind: Kind
    count: int  # elements of the whole
    itemsize: int
    source: memoryview
    target: memoryview
    arithmetic: Arithmetic | None = None
    root: int = 0
    quantise: Quantisation | None = None  # of an all-reduce that is a sum or an average
    priority: int = 0  # chunks of what has a higher one are put into the ring first
    backup: memoryview | None = None

    def meaning(self) -> str:
        """What has to be equal on all ranks, in words."""
        same = (self.kind, self.count, self.itemsize, self.root, self.arithmetic, self.quantise)
        return repr(same)

    def check(self, rank: int, layout: Layout, chunk_bytes: int) -> None:
        """Raises UsageError for what can't be a collective."""
        reduces = self.kind in (Kind.ALL_REDUCE, Kind.REDUCE_SCATTER)
        if reduces and self.arithmetic is None:
            raise UsageError("a reduction needs to know how chunks are combined")
        if not 0 <= self.root < layout.ranks:
            raise UsageError(f"there is no rank {self.root} in a ring of {layout.ranks}")
        if self.itemsize > chunk_bytes:
            raise UsageError(f"an element of {self.itemsize} bytes is larger than a chunk")
        start, stop = layout.segment(rank)
        takes = stop - start if self.kind is Kind.ALL_GATHER else self.count
        leaves = stop - start if self.kind is Kind.REDUCE_SCATTER else self.count
        gives_only = self.kind is Kind.BROADCAST and rank == self.root
        takes_only = self.kind is Kind.BROADCAST and rank != self.root
        if not takes_only and self.source.nbytes != takes * self.itemsize:
            raise UsageError(f"the source has {self.source.nbytes} bytes, not {takes} elements")
        if not gives_only and (
            self.target.nbytes != leaves * self.itemsize or self.target.readonly
        ):
            raise UsageError(
                f"the target has to be writable and to have {leaves} elements: it has "
                f"{self.target.nbytes} bytes"
            )

    def keep_own(self, rank: int, layout: Layout) -> None:
        """Copy the part of the result that no neighbour sends from the source to the target."""
        if self.kind is Kind.ALL_GATHER:
            start, stop = layout.segment(rank)
            self.target[start * self.itemsize : stop * self.itemsize] = self.source
        elif layout.ranks == 1 and self.kind is not Kind.BROADCAST:
            self.target[:] = self.source


class Handle:
    """A collective that is under way."""

    def __init__(self) -> None:
        self._over = threading.Event()
        self.error: FtrainError | None = None  # that :meth:`wait` raises

    @property
    def over(self) -> bool:
        """Whether :meth:`wait` would return or raise at once."""
        return self._over.is_set()

    def wait(self, timeout_s: float | None = None) -> None:
        """Return once every rank has the result.

        Raises what ended the collective, or TimeoutError, after which one may wait again.
        """
        if not self._over.wait(timeout_s):
            raise TimeoutError(f"the collective is not over after {timeout_s} s")
        if self.error is not None:
            raise type(self.error)(*self.error.args)

    def end(self, error: FtrainError | None = None) -> None:
        """Mark the collective as ended, with ``error`` if it failed."""
        self.error = error
        self._over.set()
