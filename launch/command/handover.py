"""Sends a job to ``ftrain launch``, and holds the command until that job has finished."""

from __future__ import annotations

import dataclasses
import json
import os
import socket
import sys
from contextlib import suppress
from typing import NoReturn

from ftrain.comms.environment import (
    COMMAND_VARIABLE,
    current_environment,
    replace_environment,
    variable,
)
from ftrain.launch.common.processes.command_channel import FINISHED, FoundJob, without_hooks
from ftrain.launch.common.validation.arguments import command_text

_SOCKET = variable(COMMAND_VARIABLE)
_WAIT = f"import os, sys; sys.exit(os.read(int(sys.argv[1]), 1) != {FINISHED!r})"
_is_first = True


def hand_over(job: FoundJob, *, and_exit: bool = False) -> bool:
    """Returns True once ftrain has run the job, or False if the caller has to run it.

    With ``and_exit`` this process releases its memory and GPUs, and ends when the job does.
    """
    global _is_first
    if not _is_first:
        return False
    job = dataclasses.replace(job, directory=job.directory or os.getcwd())
    with socket.socket(socket.AF_UNIX) as channel:
        try:
            channel.connect(_SOCKET)
            _flush()
            socket.send_fds(channel, [b" "], [1, 2])
            channel.sendall(json.dumps(dataclasses.asdict(job)).encode() + b"\n")
            channel.recv(1)  # an error if the socket was closed for another job meanwhile
        except OSError:
            _is_first = False
            replace_environment(without_hooks(current_environment()))
            print(
                f"ftrain: `{command_text(job.argv or sys.orig_argv)}` runs unprotected, because "
                "--attach protects only a command's first job: give each job its own `ftrain "
                "launch --attach --run-dir DIR`",
                file=sys.stderr,
            )
            return False
        if and_exit:
            _wait_in_new_interpreter(channel)
        if channel.recv(1) != FINISHED:
            os._exit(1)
    return True


def refuse(problem: str, hosts: dict[str, list[str]] | None = None) -> None:
    """End the launch with this error.  Returns only if ftrain has already run a job."""
    hand_over(FoundJob(problem=problem, hosts=hosts or {}))


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):  # the program may have closed it
            stream.flush()


def _wait_in_new_interpreter(channel: socket.socket) -> NoReturn:
    channel.set_inheritable(True)
    os.execv(sys.executable, [sys.executable, "-I", "-S", "-c", _WAIT, str(channel.fileno())])
