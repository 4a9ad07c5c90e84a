"""Makes the fingerprints of snapshots.  Their cost does not grow with the data."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

import numpy as np
import torch
import xxhash

from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan, Segment
from ftrain.comms.monitoring.fingerprints import SAMPLE_SMALL_BYTES_MAX, StateSample

WORD_BYTES = 8
_WORDS_MAX = 4096  # of a snapshot, unless it has so many tensors that each gets the minimum
_WORDS_PER_TENSOR = range(2, 9)
_TENSORS_MAX = 4096


@dataclasses.dataclass(frozen=True, slots=True)
class SampledWords:
    """The 8-byte words ``first``, ``first + stride``, … of a segment."""

    segment: Segment
    first: int
    stride: int
    count: int

    @property
    def width(self) -> int:
        """The bytes of each word that belong to the segment."""
        return min(WORD_BYTES, self.segment.nbytes)


class SnapshotSampler:
    """Reads the same few words of each tensor from every snapshot of one plan.

    A snapshot's sample ends before the tensors that are in a frozen block, which come last.
    """

    def __init__(self, plan: ImagePlan) -> None:
        self.plan = plan
        rows = [(s.name, s.dtype, s.start, s.nbytes, s.offset) for s in plan.segments]
        self.layout = xxhash.xxh3_64_intdigest(repr((rows, plan.chunk_bytes)).encode()) or 1
        segments = [s for s in plan.segments if s.nbytes]
        segments = segments[:: -(-len(segments) // _TENSORS_MAX) or 1]
        each = _WORDS_MAX // max(1, len(segments))
        each = min(max(each, _WORDS_PER_TENSOR[0]), _WORDS_PER_TENSOR[-1])
        self.words: list[SampledWords] = []
        for segment in segments:
            count = max(1, min(each, segment.nbytes // WORD_BYTES))
            stride = segment.nbytes // WORD_BYTES // count
            self.words.append(SampledWords(segment, stride // 2, stride, count))
        self._indices = np.array(
            [
                words.segment.offset // WORD_BYTES + words.first + number * words.stride
                for words in self.words
                for number in range(words.count)
            ],
            dtype=np.int64,
        )

    def sample(self, step: int, writer: ImageWriter) -> StateSample:
        """Sample a complete snapshot."""
        data = np.frombuffer(writer.data, np.uint64)
        words = data[self._indices[: self._indices.searchsorted(len(data))]].tobytes()
        small = bytes(writer.small) if len(writer.small) <= SAMPLE_SMALL_BYTES_MAX else b""
        return StateSample(step, self.layout, words, small)

    def tensors(self, sample: StateSample) -> Iterator[tuple[Segment, torch.Tensor]]:
        """The sampled elements of each tensor; the sample must have this :attr:`layout`."""
        for segment, data in self._split(sample):
            dtype = getattr(torch, segment.dtype)
            if not dtype.is_complex:
                yield segment, torch.frombuffer(bytearray(data), dtype=dtype)

    def changed(self, first: StateSample, second: StateSample) -> list[Segment]:
        """The segments that have other bits in two samples of this :attr:`layout`."""
        pairs = zip(self._split(first), self._split(second), strict=False)
        return [segment for (segment, old), (_, new) in pairs if old != new]

    def _split(self, sample: StateSample) -> Iterator[tuple[Segment, bytes]]:
        at = 0
        for words in self.words:
            if at < len(sample.words):
                yield words.segment, sample.words[at : at + words.count * words.width]
            at += words.count * WORD_BYTES


def sample_digest(sample: StateSample) -> int:
    """A nonzero digest of the sampled elements."""
    return xxhash.xxh3_64_intdigest(sample.words) or 1


def tensors_digest(writer: ImageWriter) -> int:
    """A digest of every byte of a complete snapshot's tensors, made from its chunks' digests."""
    return xxhash.xxh3_64_intdigest(writer.digests) or 1
