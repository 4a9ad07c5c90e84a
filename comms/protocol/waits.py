"""What a job or a fleet waits for, as a value that state machines and processes return."""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Wait:
    """One reason why nothing goes on at this moment."""

    name: str  # the same for as long as the wait lasts; docs/troubleshooting.md lists them
    what: str  # follows "waiting for"
    left_s: float = math.inf  # until the deadline
    key: str = ""  # the setting that gives the deadline, or would
    limit: str = ""  # in words, if the deadline is not a point in time
    routine: bool = False  # healthy jobs have it too, so it is shown later and only once


def stall_limit(seconds: float) -> str:
    """The :attr:`Wait.limit` of work that may take any time as long as it advances."""
    return f"up to {seconds:g} s without progress"
