"""Limits the work of reading many values.  It is counted, so every process stops at the same place.

One unit is about the cost of reading one small Python object.
"""

from __future__ import annotations

ATOMS_PER_UNIT = 16  # numbers or references that are copied in C
BYTES_PER_UNIT = 4096
TENSOR_UNITS = 4  # for a tensor's sample, or an RNG's state
_VALUE_UNITS_MIN = TENSOR_UNITS + 2  # so that a number, an RNG or a small tensor is always read


class Allowance:
    """The units that are left.  No value gets more than half, so that others still get some."""

    def __init__(self, units: int) -> None:
        self.units = units

    def for_one_value(self, after: int = 0) -> int:
        """The most that the next value may take, once ``after`` more units are spent."""
        return max((self.units - after) // 2, _VALUE_UNITS_MIN)
