"""How a process of a command tells ``ftrain launch --attach`` which job it was about to start.

It sends its standard output and error and one line of JSON to a Unix socket.  It receives one byte
when the job is accepted, and another once it has finished.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from ftrain.comms.environment import COMMAND_VARIABLE

STARTUP = str(Path(__file__).parents[2] / "command" / "startup")
MARKER = f"{STARTUP}/sitecustomize.py"  # every process with the hooks maps this file
FINISHED = b"0"
CHILD_REPORT = ".child"  # ends the path of a file to which a rank's children report instead
LOCAL_RANK = "${local_rank}"  # torchrun's placeholder in a script's arguments


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundJob:
    """A job, or with ``problem`` the reason why ftrain can't run it."""

    launcher: str = ""  # empty: the program would have trained in a single process
    options: list[str] = field(default_factory=list)  # torchrun's
    argv: list[str] = field(default_factory=list)
    environment: dict[str, str] = field(default_factory=dict)
    directory: str = ""
    python: str = ""  # the interpreter that would have run it
    gpus: int = 0  # that the single process would have used together
    problem: str = ""
    hosts: dict[str, list[str]] = field(default_factory=dict)  # the command for each of them


def with_hooks(environment: Mapping[str, str], target: str) -> dict[str, str]:
    """The environment for Python processes that report to the socket or file ``target``."""
    return {**with_startup(environment), COMMAND_VARIABLE: target}


def with_startup(environment: Mapping[str, str]) -> dict[str, str]:
    """The environment for Python processes that run ftrain's ``sitecustomize`` first."""
    path = os.pathsep.join(filter(None, (STARTUP, environment.get("PYTHONPATH"))))
    return {**environment, "PYTHONPATH": path}


def without_hooks(environment: Mapping[str, str]) -> dict[str, str]:
    """Undoes :func:`with_hooks`, and keeps what was added to PYTHONPATH since."""
    kept = {name: value for name, value in environment.items() if name != COMMAND_VARIABLE}
    entries = kept.pop("PYTHONPATH", STARTUP).split(os.pathsep)
    path = os.pathsep.join(entry for entry in entries if entry != STARTUP)
    return kept | ({"PYTHONPATH": path} if path else {})
