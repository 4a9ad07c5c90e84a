"""What a restore itself knows to be unlike the saved run.  The restart check reports it."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum, auto

BUFFER = "the buffer "  # begins the subject of a note about one


class Severity(IntEnum):
    """What a difference means for the result of the check."""

    POSSIBLE = auto()  # it may not matter, and a repeated step that is the same shows that
    UNKNOWN = auto()  # it may not matter, and no single step can show that
    CHANGED = auto()  # by the user, for this launch
    LOST = auto()


@dataclass(frozen=True, slots=True)
class Note:
    """Something that is not as it was; ``remedy`` says what to do if it is lost."""

    severity: Severity
    subject: str
    remedy: str = ""


NOTES: list[Note] = []  # since the newest restore began
