"""Finds NaN and infinity in tensors and checkpoints by their bits, without torch."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from enum import IntEnum

import numpy as np

from ftrain.checkpoint.formats.segment_reader import Scratch, SegmentReader

_NAMED_MAX = 4
# The bytes of a real number, the lowest bit pattern that is not finite, and the lowest NaN.
_FORMATS = {
    "float64": (8, 0x7FF << 52, (0x7FF << 52) + 1),
    "float32": (4, 0x7F800000, 0x7F800001),
    "bfloat16": (2, 0x7F80, 0x7F81),
    "float16": (2, 0x7C00, 0x7C01),
    "float8_e5m2": (1, 0x7C, 0x7D),
    "float8_e4m3fn": (1, 0x7F, 0x7F),
}
_FORMATS |= {f"complex{2 * bits}": _FORMATS[f"float{bits}"] for bits in (16, 32, 64)}
_ONLY_NAN = {"float8_e4m3fnuz": 0x80, "float8_e5m2fnuz": 0x80, "float8_e8m0fnu": 0xFF}


class Worst(IntEnum):
    """The worst kind of value in a tensor."""

    FINITE = 0
    INFINITE = 1
    NAN = 2


def is_float(dtype: str) -> bool:
    """Whether :func:`worst_in` can scan that type."""
    return dtype in _FORMATS or dtype in _ONLY_NAN


def worst_in(data: memoryview, dtype: str) -> Worst:
    """The worst value among floats in host memory, found without the GIL or torch's threads."""
    if dtype in _ONLY_NAN:
        return Worst.NAN if (np.frombuffer(data, "u1") == _ONLY_NAN[dtype]).any() else Worst.FINITE
    size, infinite, nan = _FORMATS[dtype]
    # As signed integers the largest positive number is the maximum; as unsigned, the negative one.
    positive = int(np.frombuffer(data, f"i{size}").max())
    negative = int(np.frombuffer(data, f"u{size}").max()) - (1 << 8 * size - 1)
    largest = max(positive, negative)
    return Worst.NAN if largest >= nan else Worst.INFINITE if largest >= infinite else Worst.FINITE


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
        if not is_float(dtype):
            return
        self.seen.add(name)
        if data.nbytes and (worst := worst_in(data, dtype)):
            (self.nan if worst is Worst.NAN else self.infinite).add(name)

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
