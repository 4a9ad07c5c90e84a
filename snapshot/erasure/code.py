"""The erasure code: the factors that turn data into parity, and those that recover lost chunks.

It is a systematic Reed-Solomon code over GF(2^8), with polynomial 0x11d, generator 2 and first root
1 (Reed and Solomon 1960; Plank 1997 on its use for storage). With one parity chunk, it is a plain
XOR. It matches the package ``reedsolo`` with its default parameters byte for byte. So there is an
independent implementation to test against, and to decode with as a last resort.

The bytes at the same offset of a stripe's chunks form one codeword.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cache

from ftrain.comms.errors import StateError
from ftrain.snapshot.erasure.field import Matrix, inverted, multiply, power_of_two, product

CHUNKS_MAX = 255  # in a stripe: each position needs its own nonzero element of GF(2^8)


@dataclass(frozen=True, slots=True)
class ErasureCode:
    """A code that survives the loss of any ``parity`` of ``data + parity`` chunks.

    Chunks are numbered from 0, data before parity.  Raises StateError for impossible counts.
    """

    data: int
    parity: int

    def __post_init__(self) -> None:
        """Raise StateError if no such code exists."""
        if self.data < 1 or self.parity < 0 or self.chunks > CHUNKS_MAX:
            raise StateError(
                f"a stripe of {self.data} data and {self.parity} parity chunks is impossible: at "
                f"least one of data, at most {CHUNKS_MAX} together"
            )

    @property
    def chunks(self) -> int:
        """The number of chunks in a stripe."""
        return self.data + self.parity

    @property
    def parity_rows(self) -> Matrix:
        """The encoding matrix: entry ``[i][j]`` is data chunk j's factor in parity chunk i."""
        return _parity_rows(self.data, self.parity)

    def recovery_rows(self, lost: Sequence[int], present: Collection[int]) -> Matrix:
        """Return the decoding matrix, with one row of factors for each chunk in ``lost``.

        Decoding uses the ``data`` lowest-numbered chunks of ``present``. The columns correspond to
        those chunks, in ascending order.

        Raises:
            StateError: fewer than ``data`` chunks are present, or a number is out of range.
        """
        used = sorted(present)[: self.data]
        numbers = {*lost, *present}
        if len(used) < self.data or not numbers <= set(range(self.chunks)):
            raise StateError(
                f"{len(set(present))} chunks are there of a stripe that needs {self.data}"
            )
        return _recovery_rows(self.data, self.parity, tuple(lost), tuple(used))


@cache
def _parity_rows(data: int, parity: int) -> Matrix:
    """Return the encoding matrix.

    A codeword's parity is the remainder of (the data polynomial times x^parity) divided by the
    generator polynomial. That is linear in the data. So the column of a data chunk is the remainder
    of the power of x at which that chunk stands.
    """
    # The generator is the product of (x - 2^i) for all i below `parity`. Polynomials are lists of
    # coefficients, from the highest power down.
    generator = [1]
    for root in map(power_of_two, range(parity)):
        shifted = [*generator, 0]
        for index, value in enumerate(generator):
            shifted[index + 1] ^= multiply(value, root)
        generator = shifted

    # The last data chunk stands at x^parity, and each earlier chunk one power higher. Starting from
    # x^(parity - 1), each iteration multiplies by x and reduces, so the columns come out last
    # first.
    columns: list[list[int]] = []
    remainder = [1] + [0] * (parity - 1)
    for _ in range(data if parity else 0):
        carry, *rest = [*remainder, 0]
        remainder = [a ^ multiply(carry, b) for a, b in zip(rest, generator[1:], strict=True)]
        columns.append(remainder)
    return tuple(zip(*reversed(columns), strict=True)) if parity else ()


@cache
def _recovery_rows(data: int, parity: int, lost: tuple[int, ...], used: tuple[int, ...]) -> Matrix:
    """Return the matrix that computes the ``lost`` chunks from the ``used`` ones."""
    # Row i of `rows` gives chunk i from the data. So the inverse of the used rows gives the data
    # from the used chunks, and the lost rows then give the lost chunks from that.
    identity = tuple(tuple(int(i == j) for j in range(data)) for i in range(data))
    rows = (*identity, *_parity_rows(data, parity))
    return product([rows[number] for number in lost], inverted([rows[number] for number in used]))
