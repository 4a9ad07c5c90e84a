"""Finds out whether tensors have changed, without keeping a copy of them.

``Tensor._version`` misses writes through ``.data`` and NumPy, so every check covers every byte. In
host memory that is a hash, which is skipped for pages that the kernel knows to be unwritten. A GPU
computes checksums itself.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import torch

from ftrain.checkpoint.capture.checksums import SummedPiece, checksums
from ftrain.checkpoint.capture.copying import bytes_of
from ftrain.checkpoint.capture.write_tracker import TrackedPages, WriteTracker
from ftrain.checkpoint.formats.digest import digest_of

_TRACKED_BYTES_MIN = 64 * 1024  # less is compared faster than the kernel is asked
_QUICK_BYTES_MAX = 4 * 1024 * 1024  # hashed in a fraction of a millisecond


@dataclass(frozen=True, slots=True)
class TensorPart:
    """A range of the bytes of a tensor."""

    name: str
    tensor: torch.Tensor
    start: int
    nbytes: int

    def read(self) -> torch.Tensor:
        """The bytes as they are now, on the tensor's device."""
        return bytes_of(self.tensor)[self.start : self.start + self.nbytes]


class _HostPart:
    """A part in host memory, and what it held at first."""

    def __init__(self, part: TensorPart, tracker: WriteTracker | None) -> None:
        self.part = part
        self.pages: TrackedPages | None = None
        self._copies: list[tuple[int, bytes]] = []  # by address: what lies outside of those pages
        self.hashed_bytes = part.nbytes  # in every check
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
            self._copies = [(low, ctypes.string_at(low, high - low)) for low, high in ranges]
        self._digest = self._hash()

    def needs_hash(self) -> bool:
        """Whether it may have changed, as far as a quick look can tell."""
        if not self._copies or (self.pages is not None and self.pages.written()):
            return True
        return any(ctypes.string_at(address, len(copy)) != copy for address, copy in self._copies)

    def differs(self) -> bool:
        """Whether it has changed."""
        if self.pages is not None:
            self.pages.reset()  # first, so that no write falls between the two
        return self._hash() != self._digest

    def _hash(self) -> bytes:
        return digest_of(self.part.read().numpy().data)


class ChangeDetector:
    """Compares parts of tensors with what they were when it was created.

    Host tensors must stay at their addresses. GPU memory is not kept allocated, and GPU work goes
    to the current stream.
    """

    def __init__(self, parts: Sequence[TensorPart]) -> None:
        self._tracker: WriteTracker | None = None
        self._on_devices: dict[torch.device, list[SummedPiece]] = {}
        self.follow(parts)
        on_host = [part for part in parts if part.tensor.is_cpu]
        self._first = self._newest = self._sums()
        if on_host:
            with suppress(OSError):
                self._tracker = WriteTracker()
        self._on_host = [_HostPart(part, self._tracker) for part in on_host]
        hashed_bytes = sum(one.hashed_bytes for one in self._on_host)
        self.is_quick = not self._on_devices and hashed_bytes <= _QUICK_BYTES_MAX
        """Whether the training thread can afford :meth:`changed` in every step."""

    def follow(self, parts: Sequence[TensorPart]) -> bool:
        """Track the same parts at their present GPU addresses; returns whether any has moved."""
        before, self._on_devices = self._storages(), {}
        for part in parts:
            if not part.tensor.is_cpu:
                summed = SummedPiece(part.tensor, part.start, part.nbytes)
                self._on_devices.setdefault(part.tensor.device, []).append(summed)
        return before != self._storages()

    def launch_sums(self) -> None:
        """Enqueue the GPUs' checksums. :meth:`changed` judges their tensors as of this call."""
        self._newest = self._sums()

    def changed(self) -> str:
        """The name of something that has changed, or "". After a change the detector is spent."""
        suspects = [one for one in self._on_host if one.needs_hash()]  # all first: they may overlap
        for one in suspects:
            if one.differs():
                return one.part.name
        for device, expected in self._first.items():
            if not torch.equal(self._newest[device], expected):
                return f"a tensor on {device}"
        return ""

    def close(self) -> None:
        """Stop tracking writes."""
        if self._tracker is not None:
            self._tracker.close()

    def _storages(self) -> list[object]:
        return [one.tensor.storage for pieces in self._on_devices.values() for one in pieces]

    def _sums(self) -> dict[torch.device, torch.Tensor]:
        return {device: checksums(pieces) for device, pieces in self._on_devices.items()}
