"""Recognises the command lines of other launchers, whose workers ftrain could not protect."""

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
_PROCESSES = re.compile(r"--(?:nproc[-_]per[-_]node|num[-_]processes|num[-_]gpus)[= ](\w+)")
_PREFIX = re.compile(r"python[\d.]*|-[uPIsEO]|env|exec|\w+=.*")


def refuse_launcher(words: Sequence[str]) -> None:
    """Raise :class:`UsageError` if this command starts a launcher."""
    words = list(words)
    while words and (_PREFIX.fullmatch(words[0]) or _PREFIX.fullmatch(os.path.basename(words[0]))):
        del words[0]
    words[:1] = map(os.path.basename, words[:1])
    for command, launcher in _COMMANDS.items():
        if words[: len(start := command.split())] == start:
            raise launcher_error(launcher, *_split(words[len(start) :]))


def launcher_error(launcher: str, processes: object, program: Sequence[str]) -> UsageError:
    """The error for a launcher that would run ``program`` in so many processes."""
    count = shlex.quote(str(processes or "N"))
    command = f"ftrain launch --attach --nproc-per-node {count} {shlex.join(program) or 'SCRIPT'}"
    settings = ""
    if launcher == "accelerate launch":
        settings = " Give Accelerate's settings, such as mixed precision, to the script itself."
    return UsageError(
        f"the program starts {launcher}, whose workers ftrain can't protect.{settings} Run this "
        f"instead: {command}"
    )


def _split(words: list[str]) -> tuple[str, list[str]]:
    """The number of processes, and the script or module with its arguments."""
    start = len(words)
    for index, word in enumerate(words):
        if word.endswith(".py") or word in ("-m", "--module"):
            start = index
            break
    found = _PROCESSES.search(" ".join(words[:start]))
    return found[1] if found else "", words[start:]
