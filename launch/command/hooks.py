"""Notices that a Python process is about to train without a launcher, and hands its program over.

In a child of a rank it only refuses a trainer, which that rank could not protect.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import os
import sys
from collections.abc import Callable
from itertools import dropwhile
from typing import Any

from ftrain.comms.environment import (
    COMMAND_VARIABLE,
    current_environment,
    is_rank_variable,
    variable,
)
from ftrain.launch.command.handover import hand_over, refuse
from ftrain.launch.command.launchers import has_launcher, watch_launchers
from ftrain.launch.common.processes.command_channel import CHILD_REPORT, MARKER, FoundJob
from ftrain.runtime.base.patching.patches import Patches

# An instance of one of these means training.  All but the optimizer come before the model.
_SIGNS = {
    "transformers.training_args": "TrainingArguments",
    "lightning.pytorch.trainer.trainer": "Trainer",
    "pytorch_lightning.trainer.trainer": "Trainer",
    "torch.optim.optimizer": "Optimizer",
}
_patches = Patches()
_start = os.getpid(), os.getcwd(), current_environment()
_has_training_arguments = False


def install() -> None:
    """Called before the process's program runs."""
    if not variable(COMMAND_VARIABLE):
        return
    if variable(COMMAND_VARIABLE).endswith(CHILD_REPORT):
        _patches.when_imported("torch.optim.optimizer", _watch_child_of_rank)
        return
    watch_launchers(_patches)
    for module, name in _SIGNS.items():
        _patches.when_imported(module, functools.partial(_watch_class, name))
    _patches.when_imported("torch.distributed", _watch_process_group)
    _patches.wrap(sys, "excepthook", _on_error)
    with open(MARKER, "rb") as file:
        marker = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(marker))  # it stays while the interpreter exits


def _watch_class(name: str, module: Any) -> None:
    """``__new__``, because a subclass may create files before it calls its base's constructor."""

    def create(kind: type, /, *_: Any, **__: Any) -> Any:
        global _has_training_arguments
        _has_training_arguments = True
        if not has_launcher():  # else they may only be parsed on the way to it, as in TRL
            _about_to_train()
        return object.__new__(kind)

    if name == "TrainingArguments":
        _patches.replace(getattr(module, name), "__new__", staticmethod(create))
    else:
        _patches.wrap(getattr(module, name), "__init__", _construct)


def _construct(original: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
    _about_to_train()
    original(*arguments, **named)


def _watch_process_group(module: Any) -> None:
    def initialize(original: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        method = arguments[1] if arguments[1:] else named.get("init_method")
        if method in (None, "env://") and named.get("store") is None:
            _about_to_train()
        return original(*arguments, **named)

    if module.is_available():
        _patches.wrap(module, "init_process_group", initialize)


def _on_error(show: Callable[..., None], kind: type, error: BaseException, trace: Any) -> None:
    if kind is KeyError and error.args and is_rank_variable(str(error.args[0])):
        _about_to_train()  # it is written to run as a rank
    show(kind, error, trace)


def _about_to_train() -> None:
    pid, directory, environment = _start
    if pid != os.getpid() or "--multiprocessing-fork" in sys.orig_argv:
        refuse(
            "the command trains in processes of `multiprocessing` or `torch.multiprocessing.spawn`,"
            " which ftrain can't restart: make it a script that runs under torchrun"
        )
        return
    words = list(dropwhile(lambda word: word == "-u", sys.orig_argv[1:])) or ["-"]
    is_module = words[0] == "-m"
    if words[0].startswith("-") and not is_module:
        refuse(
            f"training would start with `python {words[0]}`, which ftrain can't repeat in its "
            "ranks: use a script or a module (-m), and set Python's options through its "
            "environment variables"
        )
        return
    gpus = 0
    if _has_training_arguments and "torch" in sys.modules:
        from ftrain.checkpoint.device import gpu_count

        gpus = gpu_count()
    job = FoundJob(
        options=["-m"] if is_module else [],
        argv=words[1:] if is_module else words,
        environment=environment,
        directory=directory,
        python=sys.executable,
        gpus=gpus,
    )
    hand_over(job, and_exit=True)


def _watch_child_of_rank(module: Any) -> None:
    def before_first_step(*_: Any) -> None:
        from ftrain.runtime.integrations.automatic import running_trainer
        from ftrain.runtime.integrations.registry import all_adapters

        if not checked and (trainer := running_trainer(all_adapters())):
            with open(_start[2][COMMAND_VARIABLE], "w", encoding="utf-8") as report:
                report.write(trainer)
            sys.exit(2)
        checked.append(True)

    checked: list[bool] = []
    module.register_optimizer_step_pre_hook(before_first_step)
