"""Operations of a ring that are under way, and the memory of their parts."""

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
    """One tensor of an operation that is under way.

    Its bytes are counted from the beginning of the whole, also where a rank has only its own
    segment of what is gathered or left of a sum.
    """

    work: Work
    rank: int  # in the ring in which it began
    layout: Layout
    plan: RingOperation | RepairOperation
    digest: int
    codec: Codec
    saved: set[tuple[int, int]] = field(default_factory=set)  # bytes of the target, in the backup
    _own_start: int = field(init=False)
    _result: memoryview = field(init=False)
    _result_start: int = field(init=False)

    def __post_init__(self) -> None:
        work = self.work
        segment = self.layout.segment(self.rank)[0] * work.itemsize
        gives_only = work.kind is Kind.BROADCAST and not work.target.nbytes
        self._own_start = segment if work.kind is Kind.ALL_GATHER else 0
        self._result = work.source if gives_only else work.target
        self._result_start = segment if work.kind is Kind.REDUCE_SCATTER else 0

    def place(self, chunk: ChunkId) -> tuple[int, int]:
        """First byte of a chunk, and the one behind its last."""
        start, stop = self.layout.chunk(chunk)
        itemsize = self.work.itemsize
        return start * itemsize, stop * itemsize

    def own(self, start: int, stop: int) -> memoryview:
        """A byte range of this rank's input."""
        before = self._own_start
        return self.work.source[start - before : stop - before]

    def result(self, start: int, stop: int) -> memoryview:
        """A byte range of the result buffer, which on a broadcast's root is the source."""
        before = self._result_start
        return self._result[start - before : stop - before]

    def held(self) -> list[bool]:
        """For each chunk, whether its result is here."""
        return [self.plan.holds(chunk) for chunk in self.layout.ids()]

    def save(self, start: int, stop: int) -> None:
        """Copy a range of the input to the backup, if any, before it is first overwritten."""
        if self.work.backup is not None and stop > start and (start, stop) not in self.saved:
            copy(self.work.target[start:stop], self.work.backup[start:stop])
            self.saved.add((start, stop))

    def restore(self) -> None:
        """Restore the overwritten input from the backup."""
        if self.work.backup is not None:
            for start, stop in self.saved:
                self.work.target[start:stop] = self.work.backup[start:stop]
        self.saved.clear()


@dataclass(slots=True)
class Operation:
    """A collective in progress on a ring: its parts and callbacks."""

    over: Callable[[], None]
    ask: Callable[[], None] | None = None  # whether the others may hear that all of it is here
    allowed: bool = True
    parts: dict[int, Part] = field(default_factory=dict)
    complete: bool = False  # its last part has begun

    @property
    def whole(self) -> bool:
        """Whether all of its result is here, and nothing has to be passed on."""
        return self.complete and all(part.plan.done for part in self.parts.values())
