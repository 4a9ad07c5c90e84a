"""The steps that a rank's messages name: each run and each trainer counts from 0.

The stored steps of a run directory count on.  A process trains one Session at a time, so code that
words a message need not be given that Session's offset.
"""

from __future__ import annotations

_offset = 0


def count_from(offset: int) -> None:
    """A Session or trainer has been restored, and the stored step ``offset`` is its step 0."""
    global _offset
    _offset = offset


def own_step(step: int) -> int:
    """What the newest Session or trainer calls the stored ``step``."""
    return step - _offset
