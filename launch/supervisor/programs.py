"""What ``--attach`` makes of the program on the command line."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import yaml

from ftrain.comms.errors import UsageError
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.launchers import refuse_launcher
from ftrain.launch.common.script import check_program, check_script
from ftrain.launch.supervisor.options import LaunchRequest

# What `trl COMMAND` passes to torchrun or Accelerate.  Its scripts would ignore them silently.
_TRL_LAUNCHER_OPTIONS = frozenset(
    (
        *("nproc_per_node", "nnodes", "node_rank", "rdzv_endpoint", "master_addr"),
        *("accelerate_config", "config_file", "num_processes", "num_machines", "machine_rank"),
        *("main_process_ip", "mixed_precision", "multi_gpu", "use_deepspeed", "use_fsdp"),
    )
)


def with_command(request: LaunchRequest, config: FtrainConfig) -> LaunchRequest:
    """Under ``--attach``, the request with a console script in place of its name.

    Raises :class:`UsageError` for a program that can't be attached.
    """
    if not (config.launch.attach and request.argv):
        return request
    name, *arguments = request.argv
    if request.module:
        refuse_launcher(["-m", *request.argv])
        return request
    if request.no_python or not (os.path.isfile(name) or "/" in name):
        # Beside this Python first: its environment need not be activated.
        name = shutil.which(name, path=os.path.dirname(sys.executable)) or shutil.which(name) or ""
        if not name:
            return request  # and the usual error
        refuse_launcher([name, *arguments])
        if not (check_program(name)[1] or _is_wrapped_script(name)):
            raise UsageError(
                f"--attach needs a script for {sys.executable}, and {name} is none: launch the "
                "Python script or module (-m) that it starts, with the ftrain of its environment"
            )
    refuse_launcher([name, *arguments])
    if os.path.basename(name) == "trl" and arguments:
        return _trl_script(request, *arguments)
    return replace(request, argv=(name, *arguments), no_python=False)


def _is_wrapped_script(path: str) -> bool:
    """pip and uv start this Python through sh if its path is too long for a ``#!`` line."""
    with open(path, "rb") as file:
        is_wrapped = file.read(32).startswith(b"#!/bin/sh\n'''exec'")
    return is_wrapped and os.path.dirname(path) == os.path.dirname(sys.executable)


def _trl_script(request: LaunchRequest, command: str, *arguments: str) -> LaunchRequest:
    """``trl sft`` only starts its script with torchrun."""
    module = f"trl.scripts.{command}"
    try:
        check_script(module, module=True)
    except UsageError:
        raise UsageError(
            f"`trl {command}` is not one of TRL's training scripts: name one, such as `trl sft`"
        ) from None
    if found := _TRL_LAUNCHER_OPTIONS & _trl_options(arguments):
        raise UsageError(
            f"`trl {command}` would pass {min(found)} to its own launcher, which ftrain replaces: "
            "give the number of ranks as `ftrain launch --nproc-per-node N`, and other settings as "
            "training arguments, such as --bf16, --fsdp or --deepspeed"
        )
    notes = (*request.notes, f"`trl {command}` runs as -m {module}")
    return replace(request, argv=(module, *arguments), module=True, no_python=False, notes=notes)


def _trl_options(arguments: Sequence[str]) -> set[str]:
    """The names of the options, with those in the file of ``--config``."""
    names = [word[2:].partition("=")[0] for word in arguments if word.startswith("--")]
    if "--config" in arguments[:-1]:
        path = arguments[arguments.index("--config") + 1]
        # The script reports a file that is not a mapping in YAML.
        with suppress(OSError, ValueError, TypeError, yaml.YAMLError), open(path, "rb") as file:
            names += map(str, yaml.safe_load(file))
    return {name.replace("-", "_") for name in names}
