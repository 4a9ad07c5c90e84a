"""Under ``--attach``: stops a program that starts another launcher before it has a trainer."""

from __future__ import annotations

import os
import shlex
import subprocess
from collections.abc import Callable
from typing import Any

from ftrain.launch.common.launchers import launcher_error, refuse_launcher
from ftrain.runtime.features.catalog import LAUNCHER_GUARD
from ftrain.runtime.features.patches import Patches
from ftrain.runtime.features.switches import guarded
from ftrain.runtime.integrations.automatic import is_protected

_ACCELERATE = ("simple_launcher", "multi_gpu_launcher", "deepspeed_launcher")
_patches = Patches(LAUNCHER_GUARD)


@guarded(LAUNCHER_GUARD)
def guard_launchers() -> None:
    """Have the functions that would start a launcher raise UsageError."""
    _check_first(subprocess.Popen, "__init__", lambda _, args=(), *__, **___: _check(args))
    _check_first(os, "system", lambda command: _check(command))
    for name in ("execv", "execve"):  # the other forms call these
        _check_first(os, name, lambda path, argv, *_, **__: _check(argv))
    _patches.when_imported("torch.distributed.run", lambda m: _check_first(m, "run", _torchrun))
    _patches.when_imported("accelerate.commands.launch", _guard_accelerate)


def _guard_accelerate(module: Any) -> None:
    for name in _ACCELERATE:
        if hasattr(module, name):
            _check_first(module, name, _accelerate)


def _check_first(owner: Any, name: str, check: Callable[..., None]) -> None:
    def checked(original: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        if not is_protected():  # later, a launcher may well run an evaluation
            check(*arguments, **named)
        return original(*arguments, **named)

    _patches.wrap(owner, name, checked)


def _check(command: Any) -> None:
    try:
        if isinstance(command, list | tuple):
            words = [os.fsdecode(word) for word in command]
        else:
            words = shlex.split(os.fsdecode(command))
    except (TypeError, ValueError):  # the function itself reports what is wrong with it
        return
    refuse_launcher(words)


def _torchrun(args: Any) -> None:
    raise launcher_error("torchrun", args.nproc_per_node, _program(args))


def _accelerate(args: Any) -> None:
    raise launcher_error("accelerate launch", args.num_processes, _program(args))


def _program(args: Any) -> list[str]:
    return [*["-m"] * bool(args.module), args.training_script, *args.training_script_args]
