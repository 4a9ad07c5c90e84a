"""When a process counts as unable to start, and how an agent tells its supervisor."""

from __future__ import annotations

from ftrain.comms.errors import FtrainError

# Failed starts in a row.  An error recurs; kills from outside may stop.
_EXITS_MAX, _KILLS_MAX = 3, 6
SEE_OUTPUT = "the error is in that host's output"


class CannotStartError(FtrainError):
    """A process that the agent needs can't start, and another agent would fare no better."""

    exit_code = 69  # of the agent, not of the launch


def crash_loop_text(name: str, ended: str, count: int, *, killed: bool) -> str:
    """An error message if ``count`` failed starts in a row are too many, else the empty string."""
    if count < (_KILLS_MAX if killed else _EXITS_MAX):
        return ""
    where = "" if killed else f"; {SEE_OUTPUT}"
    return f"the {name} ended {count} times right after its start, with {ended}{where}"
