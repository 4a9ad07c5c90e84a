"""``Budget``: the limits on how much ftrain reads of the script's objects.

The limits are counts and never times, so every process stops reading at the same place.  A saved
digest covers only what was read.  So if you change the budget of code that computes one, its
digests no longer match those in existing checkpoints.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass, replace

UNLIMITED = sys.maxsize

# Checkpoints hold samples of tensors with this many elements.
ELEMENTS = 16

# One unit of work is about the cost of reading one small Python object.  For that, C code can copy
# this many numbers or references, or hash this many bytes.
ATOMS_PER_UNIT = 16
BYTES_PER_UNIT = 4096

# A tensor's sample, or the state of a random number generator, takes this many units.
TENSOR_UNITS = 4

# A number, a random number generator or a small tensor is read even when no work is left.
_VALUE_UNITS_MIN = TENSOR_UNITS + 2


@dataclass(slots=True)
class Budget:
    """Limits how much of the script's objects a traversal may read.

    A caller sets only the limits that it needs.  The others are unlimited, except for ``elements``,
    the size of a tensor's sample.  A budget does no counting itself: the caller takes a
    :meth:`copy`, and subtracts what it has used from the copy's fields.
    """

    # Limits on the data: the items and attributes that are looked at in all, the bytes of strings
    # and arrays that are read whole in all, and the elements in each tensor's sample.
    items: int = UNLIMITED
    nbytes: int = UNLIMITED
    elements: int = ELEMENTS

    # Limits on the shape: the levels below the roots, the children of one container or object, and
    # the values on one level.
    depth: int = UNLIMITED
    width: int = UNLIMITED
    level_width: int = UNLIMITED

    # Limits on the total effort: the objects that are opened, and the units of work.
    visits: int = UNLIMITED
    work: int = UNLIMITED

    def copy(self) -> Budget:
        """Returns a budget with the same limits, which can be spent without changing this one."""
        return replace(self)

    def work_for_one_value(self, after: int = 0) -> int:
        """Returns how many units of work may be spent on reading one of the script's values.

        One unit is about the cost of reading one small Python object.  The result is half of
        ``self.work - after``, so that later values still get some, but always enough for a number
        or a small tensor.  ``after`` is work that has not been subtracted from ``self.work`` yet.
        """
        return max((self.work - after) // 2, _VALUE_UNITS_MIN)
