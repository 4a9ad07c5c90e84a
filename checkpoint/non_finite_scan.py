"""Finds NaN and infinity in a checkpoint's tensors by their bits, without torch."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

import numpy as np

from ftrain.checkpoint.formats.segment_reader import Scratch, SegmentReader

# The integer type of the same size, and infinity's bits; without the sign, NaN is above them.
_INFINITY = {
    "float8_e5m2": ("u1", 0x7C),
    "float16": ("<u2", 0x7C00),
    "complex32": ("<u2", 0x7C00),
    "bfloat16": ("<u2", 0x7F80),
    "float32": ("<u4", 0x7F80_0000),
    "complex64": ("<u4", 0x7F80_0000),
    "float64": ("<u8", 0x7FF0 << 48),
    "complex128": ("<u8", 0x7FF0 << 48),
}
_BLOCK = 1 << 20  # elements that are looked at together
_NAMED_MAX = 4


@dataclass(slots=True)
class NonFinite:
    """The names of the tensors that were looked at, and of those with such values."""

    seen: set[str] = field(default_factory=set)
    nan: set[str] = field(default_factory=set)
    infinite: set[str] = field(default_factory=set)

    @property
    def names(self) -> set[str]:
        """The tensors with a NaN or an infinity."""
        return self.nan | self.infinite

    def add(self, name: str, dtype: str, data: memoryview) -> None:
        """Look at whole elements of a tensor."""
        if dtype not in _INFINITY:
            return
        self.seen.add(name)
        kind, infinity = _INFINITY[dtype]
        words = np.frombuffer(data, kind)
        magnitude = words.dtype.type(np.iinfo(words.dtype).max >> 1)
        for start in range(0, len(words), _BLOCK):
            largest = int((words[start : start + _BLOCK] & magnitude).max())
            if largest >= infinity:
                (self.nan if largest > infinity else self.infinite).add(name)

    def add_chunk(self, reader: SegmentReader, chunk: int, data: memoryview) -> None:
        """Look at the tensors in a chunk of a file."""
        start = chunk * reader.chunk_bytes
        for piece in reader.plan.pieces(chunk):
            part = data[piece.offset - start : piece.offset - start + piece.nbytes]
            self.add(piece.segment.name, piece.segment.dtype, part)

    def new_since(self, earlier: NonFinite) -> set[str]:
        """The tensors that were finite in ``earlier``, or had no NaN, and no longer are."""
        return earlier.seen & (self.nan - earlier.nan | self.infinite - earlier.names)


def scan(readers: Iterable[SegmentReader], names: Collection[str]) -> NonFinite:
    """Read only the chunks that hold these tensors; raises ``CorruptionError``."""
    found, scratch = NonFinite(), Scratch()
    for reader in readers:
        for chunk in range(reader.chunks):
            if any(piece.segment.name in names for piece in reader.plan.pieces(chunk)):
                found.add_chunk(reader, chunk, reader.read(chunk, scratch))
    return found


def names_text(names: Collection[str]) -> str:
    """The first few names, for a message."""
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return ", ".join(sorted(names)[:_NAMED_MAX]) + more
