"""Makes the fingerprints of batches and snapshots.  Their cost does not grow with the data."""

from __future__ import annotations

import dataclasses
from collections import UserDict
from collections.abc import Iterator
from itertools import islice
from typing import Any

import numpy as np
import torch
import xxhash

from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan, Segment
from ftrain.comms.fingerprints import SAMPLE_SMALL_BYTES_MAX, StateSample

_BATCH_VALUES_MAX = 32
_ELEMENTS_MAX = 1024  # of each tensor, array or string in a batch
_DEPTH_MAX = 4
_WORD = 8
_WORDS_MAX = 4096  # of a snapshot, unless it has so many tensors that each gets the minimum
_WORDS_PER_TENSOR = range(2, 9)
_TENSORS_MAX = 4096


def batch_digest(batch: Any) -> int:
    """A digest of a sample of the batch's values in host memory; 0 if it has none.

    It calls no method of the script's own classes, and reads nothing from a GPU.
    """
    hasher, empty = xxhash.xxh3_64(), True
    for value in islice(_values(batch, 0), _BATCH_VALUES_MAX):
        if data := _sample(value):
            hasher.update(data)
            empty = False
    return 0 if empty else hasher.intdigest() or 1


def _values(value: Any, depth: int) -> Iterator[Any]:
    kind = type(value)
    if issubclass(kind, UserDict):  # a tokenizer's output
        value = vars(value).get("data")
    elif dataclasses.is_dataclass(kind) and kind.__dictoffset__:
        value = vars(value)
    kind = type(value)
    if issubclass(kind, dict):
        inner = iter(dict.values(value))
    elif issubclass(kind, list | tuple):
        inner = (list if issubclass(kind, list) else tuple).__iter__(value)
    else:
        yield value
        return
    for one in islice(inner, _BATCH_VALUES_MAX if depth < _DEPTH_MAX else 0):
        yield from _values(one, depth + 1)


def _sample(value: Any) -> bytes:
    kind = type(value)
    if kind is torch.Tensor and value.is_cpu:
        try:
            return _tensor_sample(value.detach())
        except (TypeError, RuntimeError):  # sparse, nested, quantized
            return b""
    if kind is np.ndarray and not value.dtype.hasobject and not value.dtype.names:
        return bytes(value.flat[:: _stride(value.size)].tobytes())
    if kind in (str, bytes):
        return repr(value[:_ELEMENTS_MAX]).encode()
    return repr(hash(value)).encode() if kind in (int, float, bool) and value == value else b""


def _tensor_sample(tensor: torch.Tensor) -> bytes:
    """Through a copy: after ``numpy()`` the script could no longer resize the tensor."""
    stride = _stride(tensor.numel())
    if tensor.is_contiguous():
        sample = tensor.view(-1)[::stride].clone(memory_format=torch.contiguous_format)
    else:
        sample = tensor.take(torch.arange(0, tensor.numel(), stride, device="cpu"))
    return bytes(sample.view(torch.uint8).numpy().tobytes())


def _stride(elements: int) -> int:
    return (elements // _ELEMENTS_MAX) | 1  # odd: an even one may see a single column


class SnapshotSampler:
    """Reads the same few words of each tensor from every snapshot of one plan."""

    def __init__(self, writer: ImageWriter) -> None:
        self.plan: ImagePlan = writer.plan
        self.data_bytes = len(writer.data)  # the rest is in a frozen block
        rows = [(s.name, s.dtype, s.start, s.nbytes, s.offset) for s in self.plan.segments]
        self.layout = xxhash.xxh3_64_intdigest(repr((rows, self.plan.chunk_bytes)).encode()) or 1
        inside = [s for s in self.plan.segments if s.nbytes and s.offset < self.data_bytes]
        inside = inside[:: -(-len(inside) // _TENSORS_MAX) or 1]
        each = _WORDS_MAX // max(1, len(inside))
        each = min(max(each, _WORDS_PER_TENSOR[0]), _WORDS_PER_TENSOR[-1])
        self._segments = [(s, max(1, min(each, s.nbytes // _WORD))) for s in inside]
        self._indices = np.array(
            [
                s.offset // _WORD + (s.nbytes // _WORD) * (2 * number + 1) // (2 * count)
                for s, count in self._segments
                for number in range(count)
            ],
            dtype=np.int64,
        )

    def fits(self, writer: ImageWriter) -> bool:
        """Whether it can read this snapshot."""
        return writer.plan is self.plan and len(writer.data) == self.data_bytes

    def sample(self, step: int, writer: ImageWriter) -> StateSample:
        """Of a complete snapshot."""
        words = np.frombuffer(writer.data, np.uint64)[self._indices].tobytes()
        small = bytes(writer.small) if len(writer.small) <= SAMPLE_SMALL_BYTES_MAX else b""
        return StateSample(step, self.layout, words, small)

    def tensors(self, sample: StateSample) -> Iterator[tuple[Segment, torch.Tensor]]:
        """The sampled elements of each tensor; the sample must have this :attr:`layout`."""
        at = 0
        for segment, count in self._segments:
            data = bytearray(sample.words[at : at + min(count * _WORD, segment.nbytes)])
            if not (dtype := getattr(torch, segment.dtype)).is_complex:
                yield segment, torch.frombuffer(data, dtype=dtype)
            at += count * _WORD


def tensors_digest(writer: ImageWriter) -> int:
    """Of every byte of a complete snapshot's tensors, from the digests of its chunks."""
    return xxhash.xxh3_64_intdigest(writer.digests) or 1
