"""One rank's arguments to a collective (:class:`Work`), and the handle on which it waits.

``comms/fleet/collectives.py`` and the replica strategies describe a tensor as a ``Work``, and the
fleet passes that to ``Ring.put``. ``comms/fleet/protocol/ring/ring.py`` defines *segment* and
*chunk*.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass

from ftrain.comms.errors import FtrainError, UsageError
from ftrain.comms.fleet.protocol.ring.ring import Kind, Layout
from ftrain.comms.fleet.ring.arithmetic import Arithmetic
from ftrain.comms.fleet.ring.quantise import Quantisation


@dataclass(frozen=True, slots=True)
class Work:
    """One rank's buffers and arguments for one tensor of a collective.

    The buffers are byte views of CPU memory, and ``source`` and ``target`` may be the same memory.
    The ring's thread uses them until the operation has ended or the ring is halted.

    Attributes:
        kind: the kind of collective.
        count: the number of elements of the whole tensor, over all segments.
        itemsize: the size of an element in bytes.
        source: the input. In an all-gather, it is only this rank's segment. In a broadcast, only
            the root needs one.
        target: the output. In a reduce-scatter, it is only this rank's segment. The root of a
            broadcast needs none.
        arithmetic: the reduction and dtype, which an all-reduce or a reduce-scatter requires.
        root: the sending rank of a broadcast.
        quantise: how to compress the chunks of an all-reduce that is a sum or an average. With
            None, they are sent as they are.
        priority: among running operations, the highest priority starts its chunks first.
        backup: an optional buffer of the target's size, for an all-reduce or a broadcast. Each
            chunk of the target is copied there before it is overwritten, so that the target can be
            restored if the operation is aborted.
    """

    kind: Kind
    count: int
    itemsize: int
    source: memoryview
    target: memoryview
    arithmetic: Arithmetic | None = None
    root: int = 0
    quantise: Quantisation | None = None
    priority: int = 0
    backup: memoryview | None = None

    def meaning(self) -> str:
        """Return the arguments that must be equal on all ranks, as text.

        Neighbours compare a digest of this text before they exchange any chunk.
        """
        shared = (self.kind, self.count, self.itemsize, self.root, self.arithmetic, self.quantise)
        return repr(shared)

    def check(self, rank: int, layout: Layout, chunk_bytes: int) -> None:
        """Raise UsageError unless the arguments and buffer sizes are valid on ``rank``."""
        reduces = self.kind in (Kind.ALL_REDUCE, Kind.REDUCE_SCATTER)
        if reduces and self.arithmetic is None:
            raise UsageError("a reduction needs to know how chunks are combined")
        if not 0 <= self.root < layout.ranks:
            raise UsageError(f"there is no rank {self.root} in a ring of {layout.ranks}")
        if self.itemsize > chunk_bytes:
            raise UsageError(f"an element of {self.itemsize} bytes is larger than a chunk")

        start, stop = layout.segment(rank)
        source_count = stop - start if self.kind is Kind.ALL_GATHER else self.count
        target_count = stop - start if self.kind is Kind.REDUCE_SCATTER else self.count
        only_sends = self.kind is Kind.BROADCAST and rank == self.root
        only_receives = self.kind is Kind.BROADCAST and rank != self.root
        if not only_receives and self.source.nbytes != source_count * self.itemsize:
            raise UsageError(
                f"the source has {self.source.nbytes} bytes, not {source_count} elements"
            )
        if not only_sends and (
            self.target.nbytes != target_count * self.itemsize or self.target.readonly
        ):
            raise UsageError(
                f"the target has to be writable and to have {target_count} elements: it has "
                f"{self.target.nbytes} bytes"
            )

    def keep_own(self, rank: int, layout: Layout) -> None:
        """Copy from the source to the target whatever result no neighbour will send.

        That is this rank's segment in an all-gather, and the whole of a reduction in a ring of one
        rank. ``Ring.put`` calls this before the collective begins.
        """
        if self.kind is Kind.ALL_GATHER:
            start, stop = layout.segment(rank)
            self.target[start * self.itemsize : stop * self.itemsize] = self.source
        elif layout.ranks == 1 and self.kind is not Kind.BROADCAST:
            self.target[:] = self.source


class Handle:
    """The outcome of a running collective, for which any thread can wait.

    ``Ring.begin`` returns one, and the fleet returns its subclass ``FleetHandle``. Whichever thread
    ends the collective, usually the ring's, calls :meth:`end`.
    """

    def __init__(self) -> None:
        self._over = threading.Event()
        self.error: FtrainError | None = None  # why the collective failed, if it has

    @property
    def over(self) -> bool:
        """Whether the collective has ended, so that :meth:`wait` would not block."""
        return self._over.is_set()

    def wait(self, timeout_s: float | None = None) -> None:
        """Block until every rank has the result.

        Raises the error that ended the collective, or TimeoutError after ``timeout_s``. After a
        timeout the collective keeps running, and the caller may wait again.
        """
        if not self._over.wait(timeout_s):
            raise TimeoutError(f"the collective is not over after {timeout_s} s")
        if self.error is not None:
            # Raise a copy, because several handles and waiting threads may share the error.
            raise type(self.error)(*self.error.args)

    def end(self, error: FtrainError | None = None) -> None:
        """Mark the collective as ended, with ``error`` if it failed."""
        self.error = error
        self._over.set()
