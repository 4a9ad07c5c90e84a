"""Quantises chunks of float32, float16 or bfloat16 values to eight or four bits each.

The ring's quantised all-reduce (``codec.py``) and DiLoCo's error feedback use this. Each value
becomes an integer *code*. A *packed* chunk is two little-endian float32, ``base`` and ``step``,
followed by the codes::

    min-max      value = base + code * step      base is the least value
    zero-point   value = (code - base) * step    base is the code of 0.0, a whole number
    either       value = base                    if step is 0; the codes are then 0

These are the min-max and zero-point-scale schemes of Prime Intellect's PCCL (arXiv 2505.14065).
PCCL has one range for a whole segment, whereas each chunk has its own here.

All ranks must decode the same bits from a packed chunk, on any processor. Hence these rules:

* Rounding is half to even. Every operation is an IEEE 754 float32 operation, and a multiplication
  is never fused with an addition.
* ``step`` is the range divided by the number of steps, but at least :data:`STEP_MIN`. All decoded
  values are then multiples of 2^-126, so none is subnormal. A loaded library can make a processor
  treat subnormals as zero, and two ranks would then differ.

There are two special cases:

* A chunk of equal values is stored exactly.
* A chunk with an infinity, a NaN or a value beyond :data:`MAGNITUDE_MAX` decodes to NaN in every
  element, so that no part of it can be mistaken for a result.

With four bits, two codes share a byte. Within each *piece* of :data:`PIECE` elements, the first
half, with the middle element, goes into the low bits, and the second half into the high bits. That
lets NumPy shift whole vectors. All work is done by NumPy's and torch's kernels, on the calling
thread alone and without the GIL.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum

import numpy as np
import torch
from numpy.typing import NDArray

from ftrain.comms.errors import UsageError

# Chunks are processed in pieces of this many elements. A piece stays in a core's cache, and does
# not exceed torch's grain size, so torch uses one thread for it.
PIECE = 32768
MAGNITUDE_MAX = 2.0**126  # a chunk's range can be twice this, and must still fit into float32
STEP_MIN = 2.0**-103  # the last bit of such a float32 is worth 2^-126, the least normal number
QUANTISED = (torch.float32, torch.float16, torch.bfloat16)  # the dtypes that can be quantised

_HEADER = struct.Struct("<ff")  # base and step
_Floats = NDArray[np.float32]


class Scheme(IntEnum):
    """The range of values that a quantised chunk's codes cover."""

    MIN_MAX = 1  # from the chunk's least value to its largest
    ZERO_POINT = 2  # that range, extended to include 0.0, which is represented exactly


@dataclass(frozen=True, slots=True)
class Quantisation:
    """How an all-reduce compresses its chunks. All members must use the same settings.

    Args:
        scheme: the range of values that the codes cover.
        bits: the size of each value's code, 8 or 4.

    Raises:
        UsageError: ``bits`` is neither 8 nor 4.
    """

    scheme: Scheme = Scheme.MIN_MAX
    bits: int = 8

    def __post_init__(self) -> None:
        if self.bits not in (4, 8):
            raise UsageError(f"values are quantised to 8 or 4 bits, not {self.bits}")

    @property
    def steps(self) -> int:
        """The number of steps between the smallest and the largest code."""
        return int(2**self.bits) - 1

    def packed_bytes(self, elements: int) -> int:
        """Return the packed size of a chunk of ``elements`` values, which is 0 for an empty one."""
        code_bytes = -(-elements * self.bits // 8)  # rounded up
        return _HEADER.size + code_bytes if elements else 0


class Scratch:
    """Working memory for one thread's quantisers, so that they allocate nothing per chunk."""

    def __init__(self) -> None:
        self.piece = np.empty(PIECE, np.float32)  # intermediate values of one piece
        self.codes = np.empty(PIECE, np.uint8)  # the codes of one piece, one to a byte
        self._floats = np.empty(0, np.float32)  # a whole chunk; grows to the largest so far

    def floats(self, count: int) -> _Floats:
        """Return a buffer of ``count`` float32 values, valid until the next call."""
        if self._floats.size < count:
            self._floats = np.empty(count, np.float32)
        return self._floats[:count]


class Quantiser:
    """Packs and unpacks chunks of one dtype, which are given as byte views.

    Only the thread that owns ``scratch`` may use it. Raises UsageError for a dtype that is not in
    :data:`QUANTISED`.
    """

    def __init__(self, how: Quantisation, dtype: torch.dtype, scratch: Scratch) -> None:
        if dtype not in QUANTISED:
            names = ", ".join(str(allowed).removeprefix("torch.") for allowed in QUANTISED)
            raise UsageError(f"tensors of {dtype} can't be quantised; these can: {names}")
        self._quantisation = how
        self._dtype = dtype
        self._scratch = scratch

    def pack(self, values: memoryview, out: memoryview) -> None:
        """Quantise ``values`` into ``out``, of the size from ``Quantisation.packed_bytes``."""
        if self._dtype is torch.float32:
            self.pack_sums(np.frombuffer(values, np.float32), out)
            return

        floats = self._scratch.floats(values.nbytes // self._dtype.itemsize)
        for piece, halves in self._half_pieces(values):
            torch.from_numpy(floats[piece]).copy_(halves)
        self.pack_sums(floats, out)

    def pack_sums(self, sums: _Floats, out: memoryview) -> None:
        """Quantise float32 values, such as the result of :meth:`unpack_add`, into ``out``."""
        if not sums.size:
            return
        base, step = _base_and_step(self._quantisation, sums)
        _HEADER.pack_into(out, 0, base, step)
        packed = np.frombuffer(out, np.uint8)[_HEADER.size :]
        if not step:  # `base` stands for all values
            packed.fill(0)
            return

        for piece in _pieces(sums.size):
            values = sums[piece]
            codes = self._scratch.codes[: values.size]
            coded = self._scratch.piece[: values.size]  # the same codes, while they are floats
            if self._quantisation.scheme is Scheme.MIN_MAX:
                np.subtract(values, np.float32(base), out=coded)
                np.divide(coded, np.float32(step), out=coded)
                np.rint(coded, out=coded)
            else:
                np.divide(values, np.float32(step), out=coded)
                np.rint(coded, out=coded)
                np.add(coded, np.float32(base), out=coded)
                # Both ends of the range may be rounded outwards, which gives one code too many.
                np.minimum(coded, np.float32(self._quantisation.steps), out=coded)
            np.copyto(codes, coded, casting="unsafe")
            self._pack_codes(codes, packed[self._packed_range(piece)])

    def unpack(self, packed: memoryview, out: memoryview) -> None:
        """Decode a packed chunk into ``out``, which has the quantiser's dtype."""
        if self._dtype is torch.float32:
            self._unpack(packed, np.frombuffer(out, np.float32))
            return

        floats = self._scratch.floats(out.nbytes // self._dtype.itemsize)
        self._unpack(packed, floats)
        is_nan_chunk = bool(floats.size) and math.isnan(floats[0])
        for piece, halves in self._half_pieces(out):
            if is_nan_chunk:
                # Converting a NaN would give bits that depend on the processor.
                halves.fill_(math.nan)
            else:
                halves.copy_(torch.from_numpy(floats[piece]))

    def unpack_add(self, packed: memoryview, own: memoryview) -> _Floats:
        """Decode a packed chunk, add the values in ``own``, and return the sums in float32.

        The array is part of the scratch memory. It may be passed to :meth:`pack_sums`, but the
        other methods overwrite it.
        """
        sums = self._scratch.floats(own.nbytes // self._dtype.itemsize)
        self._unpack(packed, sums)
        with np.errstate(all="ignore"):  # inf and nan are ordinary values in a reduction
            if self._dtype is torch.float32:
                np.add(sums, np.frombuffer(own, np.float32), out=sums)
                return sums
            for piece, halves in self._half_pieces(own):
                floats = self._scratch.piece[: halves.numel()]
                torch.from_numpy(floats).copy_(halves)
                np.add(sums[piece], floats, out=sums[piece])
        return sums

    def _unpack(self, packed: memoryview, out: _Floats) -> None:
        """Decode a packed chunk into float32 values."""
        if not out.size:
            return
        base, step = _HEADER.unpack_from(packed)
        if not step:
            out.fill(math.nan if math.isnan(base) else base)
            return

        code_bytes = np.frombuffer(packed, np.uint8)[_HEADER.size :]
        for piece in _pieces(out.size):
            values = out[piece]
            codes = self._unpack_codes(code_bytes[self._packed_range(piece)], values.size)
            np.copyto(values, codes)
            if self._quantisation.scheme is Scheme.MIN_MAX:
                np.multiply(values, np.float32(step), out=values)
                np.add(values, np.float32(base), out=values)
            else:
                np.subtract(values, np.float32(base), out=values)
                np.multiply(values, np.float32(step), out=values)

    def _packed_range(self, piece: slice) -> slice:
        """Return the bytes that hold a piece's codes, counted from the end of the header."""
        bits = self._quantisation.bits
        return slice(piece.start * bits // 8, -(-piece.stop * bits // 8))

    def _pack_codes(self, codes: NDArray[np.uint8], out: NDArray[np.uint8]) -> None:
        """Store one piece's codes in ``out``, two to a byte if they have four bits.

        ``codes`` may be overwritten.
        """
        if self._quantisation.bits == 8:
            np.copyto(out, codes)
            return

        low = codes[: out.size]
        high = codes[out.size :]
        np.left_shift(high, 4, out=high)
        np.copyto(out, low)
        np.bitwise_or(out[: high.size], high, out=out[: high.size])

    def _unpack_codes(self, packed: NDArray[np.uint8], count: int) -> NDArray[np.uint8]:
        """Return the ``count`` codes of one piece, one to a byte."""
        if self._quantisation.bits == 8:
            return packed
        codes = self._scratch.codes[:count]
        np.bitwise_and(packed, 15, out=codes[: packed.size])
        np.right_shift(packed[: count - packed.size], 4, out=codes[packed.size :])
        return codes

    def _half_pieces(self, values: memoryview) -> Iterator[tuple[slice, torch.Tensor]]:
        """Yield each piece of a float16 or bfloat16 chunk, as its range and a tensor view."""
        if values.nbytes:
            tensor = torch.frombuffer(values, dtype=self._dtype)
            for piece in _pieces(tensor.numel()):
                yield piece, tensor[piece]


def error_bound(
    how: Quantisation,
    ranges: list[tuple[float, float]],
    *,
    average: bool,
    dtype: torch.dtype = torch.float32,
) -> float:
    r"""Return the most by which an element of a quantised all-reduce can miss the exact result.

    Tests and benchmarks check results against this. A chunk visits N ranks. Rank k of the first
    N - 1 rounds its partial sum to the nearest code. That errs by at most half a step,
    :math:`h_k = (r_k / L) / 2`, where :math:`r_k` is the range of the sum of k ranks, and L the
    number of steps. These errors add up. The last rank divides by N for an average, and rounds once
    more. All ranks get that value, so

    .. math:: |error| \le (h_1 + ... + h_{N-1}) / D + h_N, \quad D = N \text{ or } 1

    where :math:`h_N` is half a step of the result's range. The code adds four smaller effects:

    - A partial sum carries the earlier errors, which widen its range at both ends.
    - A step may be up to :data:`STEP_MIN` longer than :math:`r_k / L`.
    - Each quantisation involves fewer than 16 float32 roundings, of numbers up to the largest of
      the range.
    - The result is rounded to ``dtype``.

    Args:
        how: the quantisation.
        ranges: the least and the largest value in this chunk of the exact sum of 1, 2, ..., N
            ranks, in the order of the sum (for segment ``s``: ranks ``s + 1``, ``s + 2``, ...,
            ``s``). The running sums of each rank's own extremes are a safe substitute.
        average: whether the sum is divided by N.
        dtype: the dtype of the tensor.

    Returns:
        The bound on the absolute error, for finite inputs. It is infinite if the chunk may decode
        to NaN or overflow the dtype, and 0.0 for a single rank, which quantises nothing.
    """
    if len(ranges) == 1:
        return 0.0

    error = 0.0  # the bound for the sum so far
    largest = 0.0  # the largest magnitude in that sum
    for ranks, (lo, hi) in enumerate(ranges, 1):
        lo -= error
        hi += error
        if not max(-lo, hi) < 2.0**127:  # the sum may not fit into float32
            return math.inf
        if ranks == len(ranges) and average:
            error /= ranks
            lo /= ranks
            hi /= ranks
        if how.scheme is Scheme.ZERO_POINT:
            lo = min(lo, 0.0)
            hi = max(hi, 0.0)
        largest = max(-lo, hi)
        if not largest <= MAGNITUDE_MAX:
            return math.inf
        half_step = ((hi - lo) / how.steps + STEP_MIN) / 2
        error += half_step + largest * 2.0**-20  # 16 roundings of 2^-24 each

    if dtype is not torch.float32:
        info = torch.finfo(dtype)
        if largest + error > info.max:
            return math.inf
        error += (largest + error) * info.eps / 2 + info.tiny * info.eps / 2
    return error


def _base_and_step(how: Quantisation, values: _Floats) -> tuple[float, float]:
    """Return the header of a chunk of ``values``. The module's docstring gives the rules."""
    with np.errstate(all="ignore"):  # a NaN is handled below
        lo = float(values.min())
        hi = float(values.max())
    # A NaN fails these comparisons too.
    if not (lo >= -MAGNITUDE_MAX and hi <= MAGNITUDE_MAX):
        return math.nan, 0.0
    if lo == hi:
        # Among zeros of both signs, `min` may return either. Adding 0.0 turns -0.0 into 0.0.
        return lo + 0.0, 0.0

    if how.scheme is Scheme.MIN_MAX:
        # Round a tiny base down to a multiple of 2^-126, so that no decoded value is subnormal.
        if abs(lo) < STEP_MIN:
            lo = -STEP_MIN if lo < 0 else 0.0
        return lo, _step(how, lo, hi)

    lo = min(lo, 0.0)
    hi = max(hi, 0.0)
    step = _step(how, lo, hi)
    # Divide and round exactly as `pack_sums` does, so that the least value gets the code 0.
    return float(np.rint(np.float32(-lo) / np.float32(step))), step


def _step(how: Quantisation, lo: float, hi: float) -> float:
    """Return the step for the range from ``lo`` to ``hi``, rounded to float32."""
    return float(np.float32(max(STEP_MIN, (hi - lo) / how.steps)))


def _pieces(count: int) -> Iterator[slice]:
    """Yield the ranges of the pieces of a chunk of ``count`` elements."""
    for start in range(0, count, PIECE):
        yield slice(start, min(count, start + PIECE))
