"""Keeps a rank's frozen tensors in a frozen block, so that snapshots need not copy them.

An *image* is one rank's snapshot, and its frozen tensors come last.  A *frozen block* is separate
shared memory that holds that last part for many snapshots, while each slot holds only the rest. The
block begins with a *label*, which is derived from its chunks' digests and written last.  So a block
that a dying rank left half written has no label, and no snapshot refers to it.
"""

from __future__ import annotations

import ctypes
import mmap
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch

from ftrain.checkpoint.capture.change_detector import ChangeDetector, TensorPart
from ftrain.checkpoint.capture.chunk_copier import FrozenTensorChangedError
from ftrain.checkpoint.formats.digest import DIGEST_BYTES, digest_of
from ftrain.checkpoint.formats.frozen_block import LABEL_BYTES, has_label, write_label
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan, Segment
from ftrain.checkpoint.tensors import Changes, StateTensor

OpenBlock = Callable[[int, bool], memoryview]
"""``open_block(nbytes, fresh)`` returns the rank's newest block if that has the size ``nbytes``.
Otherwise, or if ``fresh`` is set, it returns a new block of zeros."""

# Frozen tensors of less than this in all get no block, and are copied into every snapshot.
_BLOCK_BYTES_MIN = 1024 * 1024
# Tensors that change twice within this many snapshots are not worth a block.
_STEADY_SNAPSHOTS = 8
# How much is fetched from a GPU at a time.
_TRANSFER_BYTES = 64 * 1024 * 1024
# How much of the block is checked for damage per snapshot, on average.
_SCRUB_BYTES = 1024 * 1024

_memcmp = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)(
    ("memcmp", ctypes.pythonapi)
)


@dataclass(frozen=True, slots=True)
class _Contents:
    """The frozen tensors that a block has to hold, and their layout in it."""

    # For each frozen segment: its offset in the block's data, the segment, and its tensor.
    segments: tuple[tuple[int, Segment, StateTensor], ...]
    nbytes: int
    chunk_bytes: int

    def parts(self) -> list[TensorPart]:
        """Return the segments as tensor parts, which keep the tensors' memory allocated."""
        return [
            TensorPart(segment.name, tensor.tensor, segment.start, segment.nbytes)
            for _, segment, tensor in self.segments
        ]

    def signature(self) -> object:
        """Return a value that is equal for contents that can use the same block and detector.

        They have the same layout, and their tensors are at the same host addresses or on the same
        GPUs.
        """
        places = [
            (offset, seg.name, seg.start, seg.nbytes, tensor.weak.stride, _location_of(tensor))
            for offset, seg, tensor in self.segments
        ]
        return places, self.nbytes, self.chunk_bytes

    def pieces(self) -> Iterator[tuple[int, torch.Tensor]]:
        """Yield all bytes in pieces, each as its offset in the block's data and a host tensor."""
        for (offset, _, _), part in zip(self.segments, self.parts(), strict=True):
            data = part.read()
            for start in range(0, part.nbytes, _TRANSFER_BYTES):
                yield offset + start, data[start : start + _TRANSFER_BYTES].cpu()


class FrozenTensors:
    """One rank's frozen block, and the proof for each snapshot that the block is still right.

    The capture engine owns this.  For each snapshot, the training thread calls :meth:`prepare` and
    :meth:`expect` at the boundary, and the capture thread then calls :meth:`finish`.

    A change gets a new block, because earlier snapshots need the old one.  After frequent changes,
    and without ``open_block``, there is no block, and each slot holds the frozen tensors itself.
    """

    def __init__(self, open_block: OpenBlock | None, note: Callable[[str], None]) -> None:
        self.bytes_copied = 0  # into blocks, by this process
        self._open_block = open_block
        self._note = note
        self._plan: ImagePlan | None = None
        self._contents: _Contents | None = None  # None if the plan has no block
        self._signature: object = None  # the signature of those contents
        self._detector: ChangeDetector | None = None  # None while no block is open
        self._data = memoryview(b"")  # the block without its label
        self._digests = b""  # the digests of its chunks, joined
        self._needs_fresh_block = False  # the newest block is known to be wrong
        self._is_verified = False  # the tensors were checked for the current snapshot
        self._snapshot_count = 0
        self._changed_at_snapshot = -_STEADY_SNAPSHOTS  # the count at the latest change
        self._scrubbed_chunks = 0  # how many were checked for damage

    @property
    def block_bytes(self) -> int:
        """How many bytes at the end of the current image are in the block; 0 without a block."""
        return self._contents.nbytes if self._contents is not None else 0

    def slot_bytes(self, plan: ImagePlan, tensors: Sequence[StateTensor]) -> int:
        """Return the size of a slot for images of this plan, which excludes their block."""
        contents = self._contents_of(plan, tensors)
        return plan.total_bytes - (contents.nbytes if contents is not None else 0)

    def prepare(self, plan: ImagePlan, tensors: Sequence[StateTensor], *, verify: bool) -> None:
        """Check the block at a step boundary, and fill a new one if the plan needs that.

        A slow check for changes is left to :meth:`finish`, where a change costs the snapshot.
        ``verify`` forces the check here.  Raises what ``open_block`` raises.
        """
        self._snapshot_count += 1
        self._is_verified = False

        # A new plan keeps the block if the frozen tensors and their offsets are the same.
        if plan is not self._plan:
            self._plan = plan
            self._contents = self._contents_of(plan, tensors)
            signature = self._contents and self._contents.signature()
            if signature != self._signature and self._detector is not None:
                self._drop_block(changed="" if signature is None else "the set of tensors")
            self._signature = signature
            if self._detector is not None and self._contents is not None:
                # A GPU tensor that has moved may well have new values, so check it at once.
                verify |= self._detector.follow(self._contents.parts())

        if self._detector is not None:
            self._detector.launch_sums()
        if self._detector is not None and (verify or self._detector.is_quick):
            self._is_verified = True
            if name := self._detector.changed():
                self._drop_block(changed=name)
                self._needs_fresh_block = True

        if self._contents is not None and self._detector is None:
            self._fill_block(self._contents)
            self._is_verified = True

    def expect(self, writer: ImageWriter) -> bool:
        """Put the block's digests into an image's chunk table, at the boundary.

        The chunks are marked complete if :meth:`prepare` has checked the tensors.  Always returns
        True, which tells the copier that the frozen tensors need no copy.
        """
        writer.expect_block(self._digests)
        if self._is_verified:
            writer.finish_block()
        return True

    def finish(self, writer: ImageWriter) -> None:
        """Make the remaining checks in the capture thread, and mark the block's chunks complete.

        Raises FrozenTensorChangedError if a tensor has changed or the block is damaged.  The next
        snapshot then copies the tensors again.
        """
        assert self._detector is not None
        problem = ""
        if not self._is_verified and (name := self._detector.changed()):
            self._drop_block(changed=name)
            problem = f"{name} changed though it is frozen"
        elif self._is_damaged():
            self._drop_block()
            problem = "the copy of the frozen tensors is damaged"
        if problem:
            self._needs_fresh_block = True
            raise FrozenTensorChangedError(problem)
        writer.finish_block()

    def close(self) -> None:
        """Release the block, and stop tracking writes to the tensors."""
        self._drop_block()

    def _contents_of(self, plan: ImagePlan, tensors: Sequence[StateTensor]) -> _Contents | None:
        """Return what the block for ``plan`` has to hold, or None if the plan gets no block."""
        frozen = {t.name: t for t in tensors if t.changes is Changes.NEVER}
        segments: list[Segment] = [s for s in plan.segments if s.name in frozen]
        if self._open_block is None or sum(s.nbytes for s in segments) < _BLOCK_BYTES_MIN:
            return None
        block_start = segments[0].offset  # the plan puts this at the start of a chunk
        # Readers map the block's data directly after the slot, which works only with whole pages.
        if (plan.layout.data_offset + block_start) % mmap.PAGESIZE or LABEL_BYTES % mmap.PAGESIZE:
            self._open_block = None
            self._note(
                f"frozen parameters can't be shared with memory pages of {mmap.PAGESIZE} bytes: "
                "every snapshot holds its own copy of them, which takes more time and memory"
            )
            return None
        placed = tuple((s.offset - block_start, s, frozen[s.name]) for s in segments if s.nbytes)
        return _Contents(placed, plan.layout.data_bytes - block_start, plan.chunk_bytes)

    def _drop_block(self, changed: str = "") -> None:
        """Stop using the open block.  ``changed`` names what has changed, if that is the reason.

        After two changes in quick succession, this process uses no more blocks.
        """
        if self._detector is not None:
            self._detector.close()
        self._detector = None
        self._data = memoryview(b"")
        if not changed:
            return

        if self._snapshot_count - self._changed_at_snapshot < _STEADY_SNAPSHOTS:
            self._open_block = None
            self._contents = None
            self._note(
                f"frozen parameters keep changing ({changed}): every snapshot holds its own copy "
                "of them from now on, which takes more time and memory"
            )
        self._changed_at_snapshot = self._snapshot_count

    def _fill_block(self, contents: _Contents) -> None:
        """Open a block with ``contents``: the rank's newest if it is equal, or else a new one.

        A restarted rank thus reuses the block that its predecessor left.
        """
        assert self._open_block is not None
        nbytes = LABEL_BYTES + contents.nbytes
        fresh = self._needs_fresh_block
        # If anything below fails, the next attempt does not compare the old block again.
        self._needs_fresh_block = True
        block = self._open_block(nbytes, fresh)
        digests = b"" if fresh else _digests_if_equal(block, contents)
        if not digests:
            # Earlier snapshots may use a block that has a label, so it must not be overwritten.
            if any(block[:DIGEST_BYTES]):
                block = self._open_block(nbytes, True)
            base = _address(block) + LABEL_BYTES
            for offset, piece in contents.pieces():
                ctypes.memmove(base + offset, piece.data_ptr(), len(piece))
            digests = _hash_chunks(block, contents.chunk_bytes)
            write_label(block, digests)
            self.bytes_copied += contents.nbytes

        self._detector = ChangeDetector(contents.parts())
        self._data = block[LABEL_BYTES:]
        self._digests = digests
        self._needs_fresh_block = False

    def _is_damaged(self) -> bool:
        """Hash the block's next chunk if one is due, and return whether its digest is wrong.

        Later snapshots don't rewrite the block, so without this scrub its damage would stay.
        """
        assert self._contents is not None
        size = self._contents.chunk_bytes
        # Check one chunk in so many snapshots that the average is ``_SCRUB_BYTES``.
        if self._snapshot_count % max(1, size // _SCRUB_BYTES):
            return False

        chunk = self._scrubbed_chunks % (len(self._digests) // DIGEST_BYTES)
        self._scrubbed_chunks += 1
        expected = self._digests[chunk * DIGEST_BYTES :][:DIGEST_BYTES]
        return digest_of(self._data[chunk * size :][:size]) != expected


def _location_of(tensor: StateTensor) -> object:
    """Return the address of a host tensor, or the device of any other."""
    return tensor.tensor.data_ptr() if tensor.counter.is_cpu else tensor.device


def _address(block: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(block))


def _hash_chunks(block: memoryview, chunk_bytes: int) -> bytes:
    """Return the digests of a block's chunks, joined."""
    starts = range(LABEL_BYTES, len(block), chunk_bytes)
    return b"".join(digest_of(block[start : start + chunk_bytes]) for start in starts)


def _digests_if_equal(block: memoryview, contents: _Contents) -> bytes:
    """Return the digests of a complete, undamaged block that holds ``contents``; else b""."""
    base = _address(block) + LABEL_BYTES
    if not any(block[:DIGEST_BYTES]):  # no label: the block was never completed
        return b""
    if any(
        _memcmp(base + offset, piece.data_ptr(), len(piece)) for offset, piece in contents.pieces()
    ):
        return b""

    digests = _hash_chunks(block, contents.chunk_bytes)
    return digests if has_label(block, digests) else b""
