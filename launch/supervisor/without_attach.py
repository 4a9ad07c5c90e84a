"""The command that runs the same job without ``--attach``, for the message of a refusal."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping, Sequence

from ftrain.comms.environment import current_environment
from ftrain.launch.common.validation.arguments import words_text
from ftrain.launch.supervisor.options import LaunchRequest

_ATTACH = re.compile(r"--attach|\+*launch\.attach=.*")
# These say how the program is run, which the request knows better: --attach may have changed it.
_PROGRAM_OPTIONS = ("-m", "--module", "--no-python", "--no_python", "--")
_SHELL_VARIABLES = ("_", "PWD", "OLDPWD", "SHLVL")


def command_prefix(directory: str, environment: Mapping[str, str]) -> str:
    """What a user's command has changed for its job, in a shell's words.

    Call it before this process takes those changes on.
    """
    before = current_environment()
    variables = [
        f"{name}={value}"
        for name, value in environment.items()
        if before.get(name) != value and name not in _SHELL_VARIABLES
    ]
    prefix = f"cd {shlex.quote(directory)} && " if directory != os.getcwd() else ""
    return f"{prefix}env {words_text(variables)} " if variables else prefix


def without_attach(request: LaunchRequest) -> str:
    """The command for a ``request`` whose program is the one that the ranks run."""
    options = _other_options(request.words)
    if not any(map(_ATTACH.fullmatch, request.words)):  # a config file has set it
        options.append("launch.attach=false")
    program = ["-m"] * request.module + list(request.argv)
    return f"{request.prefix}ftrain launch {words_text([*options, *program])}"


def _other_options(words: Sequence[str]) -> list[str]:
    return [word for word in words if word not in _PROGRAM_OPTIONS and not _ATTACH.fullmatch(word)]
