"""Under ``--attach``: stops a rank's program that would train in other processes."""

from __future__ import annotations

import os
import shlex
import subprocess
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from ftrain.comms.environment import current_environment, rank_environment, variable
from ftrain.comms.errors import UsageError
from ftrain.launch.common.processes.command_channel import CHILD_REPORT, with_hooks
from ftrain.launch.common.validation.launchers import launcher_error, refuse_launcher
from ftrain.runtime.base.patching.catalog import LAUNCHER_GUARD
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.integrations.automatic import is_protected

_Call = Callable[..., Any]
_ACCELERATE = ("simple_launcher", "multi_gpu_launcher", "deepspeed_launcher")
_patches = Patches(LAUNCHER_GUARD)


@guarded(LAUNCHER_GUARD)
def guard_launchers(program: Sequence[str] = ()) -> None:
    """Refuse launchers with a UsageError, and have child processes refuse trainers.

    ``program`` is what follows ``python`` to run this rank's program.
    """
    rank = os.getpid()

    def popen(start: _Call, process: Any, /, args: Any, *rest: Any, **named: Any) -> Any:
        _check(args, program)
        if not rest:  # else the environment may be among them
            given = current_environment() if named.get("env") is None else named["env"]
            variables = {os.fsdecode(name): os.fsdecode(given[name]) for name in given}
            named["env"] = with_hooks(variables, _report_path())
        return start(process, args, *rest, **named)

    def system(run: _Call, /, command: Any) -> Any:
        _check(command, program)
        added = with_hooks({"PYTHONPATH": variable("PYTHONPATH")}, _report_path())
        return run(f"export {shlex.join(map('='.join, added.items()))}; {os.fsdecode(command)}")

    def execute(run: _Call, /, path: Any, argv: Any, *rest: Any, **named: Any) -> Any:
        _check(argv, program)
        if os.getpid() == rank and os.access(path, os.X_OK):
            raise launcher_error(f"{os.fsdecode(path)} through exec", _ranks(), program)
        return run(path, argv, *rest, **named)

    def refuse(launcher: str, names: Sequence[str], module: Any) -> None:
        for name in filter(partial(hasattr, module), names):
            _until_protected(module, name, lambda *_, **__: _check(launcher, program))

    _until_protected(subprocess.Popen, "__init__", popen)
    _until_protected(os, "system", system)
    for name in ("execv", "execve"):  # the other forms call these
        _until_protected(os, name, execute)
    _patches.when_imported("torch.distributed.run", partial(refuse, "torchrun", ["run"]))
    _patches.when_imported(
        "accelerate.commands.launch", partial(refuse, "accelerate launch", _ACCELERATE)
    )


def refused_child(program: Sequence[str]) -> UsageError | None:
    """The error for a child process that was about to train, and has ended instead."""
    if is_protected() or not (report := Path(_report_path())).is_file():
        return None
    return launcher_error(f"{report.read_text('utf-8')} in a child process", _ranks(), program)


def _report_path() -> str:
    return f"{variable('TORCHELASTIC_ERROR_FILE')}{CHILD_REPORT}"


def _ranks() -> int:
    return count if (count := rank_environment().local_world_size) > 1 else 0


def _check(command: Any, program: Sequence[str]) -> None:
    try:
        if isinstance(command, list | tuple):
            words = [os.fsdecode(word) for word in command]
        else:
            words = shlex.split(os.fsdecode(command))
    except TypeError, ValueError:  # the function itself reports what is wrong with it
        return
    refuse_launcher(words, program)


def _until_protected(owner: Any, name: str, around: _Call) -> None:
    def call(original: _Call, /, *arguments: Any, **named: Any) -> Any:
        if is_protected():  # later, a launcher may well run an evaluation
            return original(*arguments, **named)
        return around(original, *arguments, **named)

    _patches.wrap(owner, name, call)
