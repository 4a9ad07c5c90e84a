"""Finds out whether tensors have changed, without keeping a copy of them.

``frozen_tensors.py`` uses this to prove, for each snapshot, that its stored copy is still right.
``Tensor._version`` misses writes through ``.data`` and NumPy, so every check covers every byte. A
tensor in host memory is hashed, unless the kernel confirms that none of its pages was written
(``write_tracker.py``).  For a tensor on a GPU, the GPU computes checksums (``checksums.py``).
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import torch

from ftrain.checkpoint.capture.checksums import SummedPiece, short_checksum
from ftrain.checkpoint.capture.copying import bytes_of
from ftrain.checkpoint.capture.write_tracker import TrackedPages, WriteTracker
from ftrain.checkpoint.formats.digest import digest_of

# Comparing a smaller part with a copy is faster than asking the kernel.
_TRACKED_BYTES_MIN = 64 * 1024
# This many bytes are hashed in a fraction of a millisecond.
_QUICK_BYTES_MAX = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class TensorPart:
    """A range of the bytes of a tensor."""

    name: str
    tensor: torch.Tensor
    start: int  # in bytes, counted as if the tensor were contiguous
    nbytes: int

    def read(self) -> torch.Tensor:
        """Return the current bytes of the range, as a uint8 tensor on the tensor's device."""
        return bytes_of(self.tensor)[self.start : self.start + self.nbytes]


class _HostPart:
    """A part in host memory, with its initial digest and the means to avoid hashing it again."""

    def __init__(self, part: TensorPart, tracker: WriteTracker | None) -> None:
        self.part = part
        self.pages: TrackedPages | None = None
        # The address and a copy of each range outside the tracked pages: the two unaligned ends, or
        # all of a small part.  Empty if only a hash can find a change.
        self._saved_ranges: list[tuple[int, bytes]] = []
        # What a check has to hash at most, if nothing was written.
        self.hashed_bytes = part.nbytes

        tensor = part.tensor
        if tensor.is_contiguous():
            start = tensor.data_ptr() + part.start
            stop = start + part.nbytes
            ranges = [(start, stop)] if part.nbytes < _TRACKED_BYTES_MIN else []
            # A GPU writes to pinned memory without touching the page table.
            if not ranges and tracker is not None and not tensor.is_pinned():
                self.pages = tracker.track(start, part.nbytes)
            if self.pages is not None:
                ranges = [(start, self.pages.start), (self.pages.stop, stop)]
                self.hashed_bytes = 0
            self._saved_ranges = [(low, ctypes.string_at(low, high - low)) for low, high in ranges]
        self._initial_digest = self._hash()

    def needs_hash(self) -> bool:
        """Whether the part may have changed.  False is certain; True calls for :meth:`differs`."""
        if not self._saved_ranges or (self.pages is not None and self.pages.written()):
            return True
        return any(
            ctypes.string_at(address, len(saved)) != saved for address, saved in self._saved_ranges
        )

    def differs(self) -> bool:
        """Hash the part, and return whether its bytes differ from the initial ones."""
        if self.pages is not None:
            # Reset before hashing, so that the next check sees a write that races with the hash.
            self.pages.reset()
        return self._hash() != self._initial_digest

    def _hash(self) -> bytes:
        return digest_of(self.part.read().numpy().data)


class ChangeDetector:
    """Compares parts of tensors with the values that they had when the detector was created.

    A check has two stages: the training thread calls :meth:`launch_sums` at a step boundary, and
    then it or the capture thread calls :meth:`changed`.

    Host tensors must stay at their addresses.  The detector keeps no GPU memory allocated, and
    enqueues its GPU work in the caller's current stream.
    """

    def __init__(self, parts: Sequence[TensorPart]) -> None:
        self._tracker: WriteTracker | None = None
        self._gpu_pieces: dict[torch.device, list[SummedPiece]] = {}
        self.follow(parts)
        on_host = [part for part in parts if part.tensor.is_cpu]
        self._initial_sums = self._enqueue_sums()
        self._newest_sums = self._initial_sums

        # Without the kernel's help, each check hashes the large parts.
        if on_host:
            with suppress(OSError):
                self._tracker = WriteTracker()
        self._host_parts = [_HostPart(part, self._tracker) for part in on_host]

        hashed_bytes = sum(host_part.hashed_bytes for host_part in self._host_parts)
        self.is_quick = not self._gpu_pieces and hashed_bytes <= _QUICK_BYTES_MAX
        """Whether :meth:`changed` is fast enough for the training thread to call in every step."""

    def follow(self, parts: Sequence[TensorPart]) -> bool:
        """Find the same GPU parts at their present addresses, and return whether any has moved."""
        storages_before = self._storages()
        self._gpu_pieces = {}
        for part in parts:
            if not part.tensor.is_cpu:
                summed = SummedPiece(part.tensor, part.start, part.nbytes)
                self._gpu_pieces.setdefault(part.tensor.device, []).append(summed)
        return storages_before != self._storages()

    def launch_sums(self) -> None:
        """Enqueue the checksums of the GPU parts, which :meth:`changed` will compare."""
        self._newest_sums = self._enqueue_sums()

    def changed(self) -> str:
        """Return the name of a tensor that has changed, or "" if none has.

        Host parts are judged as they are now, and GPU parts as of :meth:`launch_sums`.  For a GPU
        the result names only the device.  Don't use the detector again once it has found a change.
        """
        # Ask about all parts before hashing any.  Parts may share pages, and hashing one resets the
        # record of writes to them.
        suspects = [host_part for host_part in self._host_parts if host_part.needs_hash()]
        for host_part in suspects:
            if host_part.differs():
                return host_part.part.name

        for device, expected in self._initial_sums.items():
            if not torch.equal(self._newest_sums[device], expected):
                return f"a tensor on {device}"
        return ""

    def close(self) -> None:
        """Stop tracking writes."""
        if self._tracker is not None:
            self._tracker.close()

    def _storages(self) -> list[object]:
        """Return references to the GPU parts' storages, which show whether a part has moved."""
        return [piece.tensor.storage for pieces in self._gpu_pieces.values() for piece in pieces]

    def _enqueue_sums(self) -> dict[torch.device, torch.Tensor]:
        """Enqueue the GPU parts' checksums, and return them as one tensor for each device."""
        return {device: short_checksum(pieces) for device, pieces in self._gpu_pieces.items()}
