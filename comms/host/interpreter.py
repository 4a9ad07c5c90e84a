"""Whether ftrain has been tested with this version of Python.

Bytecode, frames, the import system and even the meaning of a statement can change with any version.
So on a newer Python, ftrain leaves out what depends on them.  ARCHITECTURE.md lists what to check
before ``NEWEST_TESTED`` is raised.
"""

from __future__ import annotations

import sys

NEWEST_TESTED = (3, 15)
# The optional features that read frames or bytecode, or patch the interpreter.
INTERPRETER_FEATURES = (
    *("cached", "late_imports", "restart_check"),
    *("skip_init", "unsaved_values", "warm_spares"),
)


def is_untested_python() -> bool:
    """Whether this Python is newer than those that ftrain is tested with."""
    return sys.version_info[:2] > NEWEST_TESTED


def python_warning() -> str:
    """What to say if this Python is untested; otherwise ""."""
    if not is_untested_python():
        return ""
    present, tested = ("{}.{}".format(*version) for version in (sys.version_info, NEWEST_TESTED))
    return (
        f"Python {present} is newer than {tested}, the newest that ftrain is tested with. So the "
        f"script's imports are not preloaded, and {', '.join(INTERPRETER_FEATURES)} are off. A "
        "loop that is left by `break` is saved only by session.close(), or at the end of a script "
        f"under `ftrain launch`. Upgrade ftrain, or use Python {tested}"
    )
