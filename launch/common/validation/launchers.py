"""Recognises the command lines of other launchers."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Sequence

from ftrain.comms.errors import UsageError

_COMMANDS = {
    "torchrun": "torchrun",
    "accelerate launch": "accelerate launch",
    "accelerate-launch": "accelerate launch",
    "deepspeed": "deepspeed",
    "-m torch.distributed.run": "torchrun",
    "-m torch.distributed.launch": "torchrun",
    "-m accelerate.commands.launch": "accelerate launch",
    "-m accelerate.commands.accelerate_cli launch": "accelerate launch",
    "-m deepspeed.launcher.runner": "deepspeed",
}
_PREFIX = re.compile(r"python[\d.]*|-[uPIsEO]|env|exec|\w+=.*")


def launcher_of(words: Sequence[str]) -> str:
    """The launcher that this command starts; empty if it is none."""
    words = list(words)
    while words and (_PREFIX.fullmatch(words[0]) or _PREFIX.fullmatch(os.path.basename(words[0]))):
        del words[0]
    words[:1] = map(os.path.basename, words[:1])
    for command, launcher in _COMMANDS.items():
        if words[: len(start := command.split())] == start:
            return launcher
    return ""


def refuse_launcher(words: Sequence[str], program: Sequence[str] = ()) -> None:
    """Raise :class:`UsageError` if ``words``, which a rank's ``program`` runs, start a launcher."""
    if launcher := launcher_of(words):
        raise launcher_error(launcher, None, program)


def launcher_error(launcher: str, processes: object, program: Sequence[str]) -> UsageError:
    """The error for a rank's ``program`` that would train in other processes."""
    ranks = f" --nproc-per-node {processes}" if processes else ""
    return UsageError(
        f"the program starts {launcher}, which its rank can't protect. Launch the script that "
        "trains, or have ftrain run the program once and take its job over: ftrain launch "
        f"--attach{ranks} python {shlex.join(program) or 'SCRIPT'}"
    )
