"""The state of a ring's running operations, which outlives the ring if it breaks.

An :class:`Operation` is one collective, and has a :class:`Part` for each of its tensors, such as
the buckets of one step's gradients. The ``Ring`` owns both while it runs. After a failure,
``Ring.halt`` hands them to the fleet (``comms/fleet/operations.py``). The fleet reports which
chunks are here (:meth:`Part.held`). Depending on its coordinator's verdict, it then finishes the
operation, repairs the parts in the next ring, or undoes them (:meth:`Part.restore`).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from ftrain.comms.fleet.protocol.ring.ring import (
    ChunkId,
    Kind,
    Layout,
    RepairOperation,
    RingOperation,
)
from ftrain.comms.fleet.ring.codec import Codec
from ftrain.comms.fleet.ring.lanes import copy
from ftrain.comms.fleet.ring.work import Work


@dataclass(slots=True)
class Part:
    """One tensor of a running operation: its buffers, and this rank's progress.

    All methods take byte offsets into the whole tensor. The source of an all-gather and the target
    of a reduce-scatter hold only this rank's segment, so :meth:`own` and :meth:`result` translate.
    """

    work: Work
    # `rank` and `layout` are those of the ring in which the operation began, also during a repair.
    rank: int
    layout: Layout
    plan: RingOperation | RepairOperation
    digest: int  # a hash of the arguments that must match on all ranks; 0 in a repair
    codec: Codec
    # The (start, stop) byte ranges of the target that have been copied to `work.backup`.
    saved: set[tuple[int, int]] = field(default_factory=set)
    _result: memoryview = field(init=False)  # the target, or the source on a broadcast's root
    # The offsets in the whole tensor at which `work.source` and `_result` begin.
    _source_start: int = field(init=False)
    _result_start: int = field(init=False)

    def __post_init__(self) -> None:
        work = self.work
        segment_start = self.layout.segment(self.rank)[0] * work.itemsize
        only_sends = work.kind is Kind.BROADCAST and not work.target.nbytes
        self._source_start = segment_start if work.kind is Kind.ALL_GATHER else 0
        self._result = work.source if only_sends else work.target
        self._result_start = segment_start if work.kind is Kind.REDUCE_SCATTER else 0

    def place(self, chunk: ChunkId) -> tuple[int, int]:
        """Return the byte range of a chunk in the whole tensor, as ``(start, stop)``."""
        start, stop = self.layout.chunk(chunk)
        itemsize = self.work.itemsize
        return start * itemsize, stop * itemsize

    def own(self, start: int, stop: int) -> memoryview:
        """Return a view of a byte range of this rank's input."""
        offset = self._source_start
        return self.work.source[start - offset : stop - offset]

    def result(self, start: int, stop: int) -> memoryview:
        """Return a view of a byte range of the result, which on a broadcast's root is its input."""
        offset = self._result_start
        return self._result[start - offset : stop - offset]

    def held(self) -> list[bool]:
        """Return whether this rank has the result of each chunk, in the order of the layout."""
        return [self.plan.holds(chunk) for chunk in self.layout.ids()]

    def save(self, start: int, stop: int) -> None:
        """Copy a byte range of the target to the backup, if the work has one.

        The ring calls this just before it overwrites the range. A repair may write the same range
        again, so only the first call copies: by the second, the original bytes are gone.
        """
        if self.work.backup is not None and stop > start and (start, stop) not in self.saved:
            copy(self.work.target[start:stop], self.work.backup[start:stop])
            self.saved.add((start, stop))

    def restore(self) -> None:
        """Copy the saved ranges back to the target, to undo an aborted operation.

        The ring must be done with this part. Without a backup, the target stays as it is.
        """
        if self.work.backup is not None:
            for start, stop in self.saved:
                self.work.target[start:stop] = self.work.backup[start:stop]
        self.saved.clear()


@dataclass(slots=True)
class Operation:
    """A collective that is running on a ring. The ring's lock protects its fields.

    Attributes:
        over: called by the ring's thread once all ranks have the whole result.
        ask: called by the ring's thread once this rank has the whole result, to ask for
            ``Ring.allow``. It is None if no permission is needed, and after the call.
        allowed: whether this rank may tell the others that it has the whole result.
        parts: the parts that have begun on this rank, by their numbers.
        complete: whether the last part has begun, so that no more will follow.
    """

    over: Callable[[], None]
    ask: Callable[[], None] | None = None
    allowed: bool = True
    parts: dict[int, Part] = field(default_factory=dict)
    complete: bool = False

    @property
    def whole(self) -> bool:
        """Whether this rank has the result of all parts, and has no chunk left to forward."""
        return self.complete and all(part.plan.done for part in self.parts.values())
