"""Parses ``detection.health_command``, and the other keys that hold a command."""

from __future__ import annotations

import shlex
import shutil

from ftrain.comms.errors import UsageError

_KEY = "detection.health_command"
_SHELL_OPERATORS = frozenset({"|", "||", "&", "&&", ";", "<", ">", ">>", "2>", "2>&1"})


def health_arguments(command: str, key: str = _KEY) -> list[str]:
    """The program and its arguments, split as a shell would but with nothing expanded."""
    try:
        return shlex.split(command)
    except ValueError as error:
        raise UsageError(
            f"{key} {command!r} can't be split into arguments ({error}): check its quotes"
        ) from None


def require_runnable(command: str, key: str = _KEY) -> None:
    """Raise :class:`UsageError` for a command that would fail, or check nothing, on every node."""
    arguments = health_arguments(command, key)
    if operators := [word for word in arguments if word in _SHELL_OPERATORS]:
        raise UsageError(
            f"{key} contains {operators[0]!r}, but runs without a shell: write"
            " it as sh -c '...', or put it into a script"
        )
    if arguments and shutil.which(arguments[0]) is None:
        raise UsageError(
            f"{key}: {arguments[0]!r} is not an executable program on this host:"
            " install it, or give its path"
        )
