"""Arithmetic in GF(2^8), the finite field whose 256 elements are bytes.

Addition and subtraction are both XOR. Multiplication uses tables of logarithms. These functions
compute the small matrices of ``code.py``; ``engines.py`` works on long runs of bytes.
"""

from __future__ import annotations

from collections.abc import Sequence

# x^8 + x^4 + x^3 + x^2 + 1. With this modulus, every element but 0 is a power of 2.
POLYNOMIAL = 0x11D
_ORDER = 255  # the number of nonzero elements, after which the powers of 2 repeat

Matrix = tuple[tuple[int, ...], ...]


def _build_tables() -> tuple[list[int], list[int]]:
    """Return the tables of the powers of 2, and of the logarithms to base 2."""
    # The powers are listed twice, so that a sum of two logarithms needs no modulo.
    powers = [0] * (2 * _ORDER)
    logarithms = [0] * 256
    value = 1
    for exponent in range(_ORDER):
        powers[exponent] = value
        powers[exponent + _ORDER] = value
        logarithms[value] = exponent
        value <<= 1
        if value & 0x100:
            value ^= POLYNOMIAL
    return powers, logarithms


_POWERS, _LOGARITHMS = _build_tables()


def multiply(a: int, b: int) -> int:
    """Return the product of two elements."""
    return _POWERS[_LOGARITHMS[a] + _LOGARITHMS[b]] if a and b else 0


def inverse(a: int) -> int:
    """Return the multiplicative inverse of ``a``. Raise ZeroDivisionError for 0."""
    if not a:
        raise ZeroDivisionError("0 has no inverse in GF(2^8)")
    return _POWERS[_ORDER - _LOGARITHMS[a]]


def power_of_two(exponent: int) -> int:
    """Return the element 2 raised to ``exponent``."""
    return _POWERS[exponent % _ORDER]


def dot(row: Sequence[int], column: Sequence[int]) -> int:
    """Return the dot product of two vectors."""
    total = 0
    for a, b in zip(row, column, strict=True):
        total ^= multiply(a, b)
    return total


def product(left: Sequence[Sequence[int]], right: Sequence[Sequence[int]]) -> Matrix:
    """Return the product of two matrices."""
    columns = list(zip(*right, strict=True))
    return tuple(tuple(dot(row, column) for column in columns) for row in left)


def inverted(matrix: Sequence[Sequence[int]]) -> Matrix:
    """Return the inverse of a square matrix. Raise ZeroDivisionError if it is singular."""
    size = len(matrix)
    # Gauss-Jordan elimination turns [matrix | identity] into [identity | inverse].
    rows = [[*row, *(int(i == j) for j in range(size))] for i, row in enumerate(matrix)]
    for column in range(size):
        pivot = next((i for i in range(column, size) if rows[i][column]), None)
        if pivot is None:
            raise ZeroDivisionError("the matrix is singular")
        rows[column], rows[pivot] = rows[pivot], rows[column]

        factor = inverse(rows[column][column])
        rows[column] = [multiply(factor, value) for value in rows[column]]
        for i in range(size):
            factor = rows[i][column]
            if i != column and factor:
                rows[i] = [
                    a ^ multiply(factor, b) for a, b in zip(rows[i], rows[column], strict=True)
                ]
    return tuple(tuple(row[size:]) for row in rows)
