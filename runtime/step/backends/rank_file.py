"""Writes one rank's file of a checkpoint, when the ranks write checkpoints themselves.

The rank normally copies its state into a buffer in host memory, and writes the file from that
snapshot.  The *capture engine* (``checkpoint/capture/engine.py``) makes the copy.

Elsewhere the engine gets its buffers (*slots*) from a snapshot manager.  Here :class:`LocalSlots`
stands in for that manager, so several of its methods have nothing to do.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable, Sequence
from functools import partial

import torch

from ftrain.checkpoint.capture.engine import CaptureEngine
from ftrain.checkpoint.capture.late_tree import SmallState
from ftrain.checkpoint.capture.live_parts import live_parts
from ftrain.checkpoint.capture.slots import FinishRequest
from ftrain.checkpoint.device import gpus_of, pin_or_warn
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.pinning import PinnedPieces
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.tensors import StateTensor, plan_image
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import MemoryShortError
from ftrain.comms.host.host_memory import host_memory
from ftrain.comms.protocol.messages import Held, VersionId
from ftrain.runtime.base.process_group import raise_if_aborted
from ftrain.runtime.state.tensors.sharding import GroupView
from ftrain.snapshot.memory import map_undumped
from ftrain.snapshot.pages import SpillCheck, place_mapping
from ftrain.snapshot.protocol.memory_plan import LARGE_STATE


class LocalSlots:
    """Gives the capture engine one buffer in this process to copy snapshots into.

    It has the interface through which the engine otherwise gets slots from a snapshot manager.
    """

    def __init__(self, note: Callable[[str], None] = lambda text: None) -> None:
        self._note = note

        # The capture engine reads why a slot was refused.  This class never refuses one.
        self.denied = ""

        # The snapshot in the buffer, and its summary, which is None until it is complete.
        self.image: memoryview | None = None
        self.held: Held | None = None

        # The buffer's memory, the GPUs that copy to it, and its pinning for those.
        self._map: mmap.mmap | None = None
        self.gpus: Sequence[torch.device] | None = None
        self._pinned: PinnedPieces | None = None

    @property
    def nbytes(self) -> int:
        """The size of the buffer; 0 if there is none."""
        return 0 if self._map is None else len(self._map)

    def sealed_image(self) -> memoryview | None:
        """Return the snapshot in the buffer if it is complete, and otherwise None."""
        return None if self.held is None else self.image

    def reserve(self, image_bytes: int) -> None:
        """Allocate a buffer of ``image_bytes`` bytes, unless the present one is large enough.

        Allocating drops the old buffer and the snapshot in it.  Raises MemoryShortError if the
        allocation fails.
        """
        if self._map is None or len(self._map) < image_bytes:
            self.close()
            try:
                self._map = map_undumped(-1, image_bytes)
            except OSError as error:
                raise MemoryShortError(
                    f"no memory for a copy of the training state ({image_bytes} bytes): {error}"
                ) from None
            place_mapping(self._map)

    def begin(self, version: VersionId, wait_s: float | None = None) -> memoryview | None:
        """Return the buffer for a new snapshot, and mark its contents as incomplete.

        Returns None if :meth:`reserve` has not allocated a buffer.  The arguments are not used.
        """
        if self._map is None:
            return None
        self.image = memoryview(self._map)
        self.held = None
        return self.image

    def enter(self) -> None:
        """Pin the buffer's memory, so that copies from the GPUs into it are fast.

        Does nothing if there is no buffer, or if this was done for the buffer before.  If pinning
        fails, the buffer can still be used.
        """
        if self._map is not None and self._pinned is None:
            pin = partial(pin_or_warn, gpus=self.gpus, warn=self._note)
            self._pinned = PinnedPieces(memoryview(self._map), pin)
            self._pinned.pin_all()

    def close(self) -> None:
        """Unpin and drop the buffer."""
        if self._pinned is not None:
            self._pinned.release()
        self._pinned = None
        self._map = None
        self.image = None
        self.held = None

    def enter_more(self) -> bool:
        """Return False, which tells the capture engine that there is no further slot to pin."""
        return False

    def begun(self, version: VersionId) -> None:
        """Do nothing: there is no snapshot manager to tell that a snapshot has begun."""

    def sealed(self, version: VersionId, held: Held) -> None:
        """Mark the snapshot in the buffer as complete, so that :meth:`sealed_image` returns it.

        The capture engine calls this after its copy.  ``held`` is its summary of the snapshot.
        """
        self.held = held

    def fileno(self) -> int:
        """Return -1 in place of a file descriptor: no snapshot manager is connected."""
        return -1

    def poll(self) -> FinishRequest | None:
        """Return None, which tells the capture engine that it has no request to serve.

        Only a snapshot manager would send one, to have a dead rank's snapshot completed.
        """
        return None

    def finished(self, version: VersionId, rank: int, held: Held | None) -> None:
        """Do nothing.  The engine calls this after finishing another rank's snapshot.

        That never happens here, because :meth:`poll` returns no such request.
        """


class RankFileWriter:
    """Writes this rank's file of each checkpoint.

    If there is room, it copies the state to host memory and writes the copy.  Otherwise it
    *streams*: it writes the live tensors piece by piece.  Once it has had to stream, it streams all
    later files too.

    Args:
        note: shows a message to the user.
        streams: stream from the start, because the caller knows that a copy would not fit.
    """

    def __init__(
        self, environment: RankEnvironment, note: Callable[[str], None], *, streams: bool
    ) -> None:
        self._environment = environment
        self._note = note
        self._streams = streams

        # The ranks among which the writing of replicated tensors is divided: all of them.
        world_size = environment.world_size
        self._group = GroupView(environment.rank, world_size, 0, tuple(range(world_size)))

        # The buffer for the copy, and the engine that fills it.  Both are kept between files.
        self._slots = LocalSlots(note)
        self.engine: CaptureEngine | None = None

    def write(
        self,
        store: DurableStore,
        fence: int,
        identity: Callable[[VersionId, int], ImageIdentity],
        version: VersionId,
        tensors: tuple[StateTensor, ...],
        small: SmallState,
        collectives: int,
    ) -> bool:
        """Write this rank's file of checkpoint ``version``, and return True once it is written.

        The state is copied to host memory first if there is room, and is otherwise written straight
        from ``tensors``.  Returns False if the copy fails; ``engine.statistics()`` then has the
        reason.  Errors from ``store`` are raised, and so is that of an aborted collective.

        Args:
            fence: the number of the generation that writes the checkpoint.
            identity: given a version and a rank, returns the header fields that identify the file.
            small: the non-tensor state.
            collectives: how many collectives the rank had enqueued at this step boundary.
        """
        gpus = gpus_of(entry.tensor for entry in tensors)
        raise_if_aborted(gpus)
        rank = self._environment.rank
        chunk_bytes = self._environment.config.snapshot.chunk_bytes
        plan = plan_image(tensors, self._group.share, 0, chunk_bytes)
        if self._streams or not self._has_room_for_copy(plan.total_bytes):
            self._streams = True
            self.close()
            stream = partial(store.write_tensors, fence, identity(version, rank), plan)
            store.with_room(lambda: stream(live_parts(plan, tensors), bytes(small)), self._note)
            return True

        if self.engine is None:
            self.engine = CaptureEngine(
                self._slots,
                identity,
                self._group.share,
                rank=rank,
                chunk_bytes=chunk_bytes,
                compare=False,
                local_ranks=self._environment.local_world_size,
                on_note=self._note,
            )
        self._slots.gpus = gpus
        # If this copy fails, the previous checkpoint's must not be taken for it.
        self._slots.held = None
        self.engine.start(version, tensors, small, collectives)
        self.engine.barrier(float("inf"))
        self.engine.drain(float("inf"))
        image = self._slots.sealed_image()
        if image is None:
            return False
        store.with_room(partial(store.write_image, fence, version, rank, image), self._note)
        return True

    def _has_room_for_copy(self, copy_bytes: int) -> bool:
        """Whether every rank on this host can keep a copy of ``copy_bytes`` in host memory."""
        local_ranks = self._environment.local_world_size
        share_max = self._environment.config.snapshot.memory_share_max
        more_bytes = (copy_bytes - self._slots.nbytes) * local_ranks
        memory = host_memory()
        # The copy is kept for the next checkpoint, so the job would never get a large one back.
        if copy_bytes * local_ranks > LARGE_STATE * memory.limit_bytes:
            return False
        if more_bytes > share_max * memory.free_bytes:
            return False
        return not SpillCheck().is_expected(more_bytes)

    def close(self) -> None:
        """Release the buffer and the engine.  A later :meth:`write` makes new ones."""
        if self.engine is not None:
            self.engine.close()
            self.engine = None
        self._slots.close()
