"""What ``--attach`` makes of the words on the command line: the ranks' program, or a command.

A command runs once, and starts the job (``command.py``).  A wrong guess does no harm: a command
that trains by itself becomes the ranks' program, and a program that starts a job is refused.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import yaml

from ftrain.comms.errors import UsageError
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.validation.launchers import launcher_of
from ftrain.launch.common.validation.script import check_program, check_script
from ftrain.launch.supervisor.found_job import gives_ranks
from ftrain.launch.supervisor.options import LaunchRequest
from ftrain.runtime.script.guesses import StartGuesses
from ftrain.runtime.script.imports import imported_packages

# These start a job even if ftrain's options give the number of ranks.
_TOOLS = ("llamafactory-cli", "lmf", "swift", "axolotl", "trl")
# What `trl COMMAND` passes to torchrun or Accelerate.
_TRL_LAUNCHER_OPTIONS = frozenset(
    (
        *("nproc_per_node", "nnodes", "node_rank", "rdzv_endpoint", "master_addr"),
        *("accelerate_config", "config_file", "num_processes", "num_machines", "machine_rank"),
        *("main_process_ip", "mixed_precision", "multi_gpu", "use_deepspeed", "use_fsdp"),
    )
)
_NO_PYTHON = re.compile(rb"\x7fELF|#![^\n]*[/ ](ba|da|z)?sh\b")


def takes_commands(config: FtrainConfig) -> bool:
    """Whether the words may be a whole command, or the name of an installed one."""
    return config.launch.attach or config.launch.watch


def command_of(request: LaunchRequest, config: FtrainConfig) -> list[str]:
    """Under ``--attach``, the command that starts the job; empty if the ranks run the words."""
    if not (takes_commands(config) and request.argv) or config.fleet.directory:
        return []
    if request.no_python and not config.launch.attach:
        return []  # a watched rank may be any program, as under torchrun
    name, *arguments = request.argv
    if request.module:
        words = [sys.executable, "-m", *request.argv]
        return words if launcher_of(words) else []
    is_path = not request.no_python and (os.path.isfile(name) or "/" in name)
    path = os.path.abspath(name) if is_path else _installed(name)
    if not (os.path.isfile(path) and os.access(path, os.R_OK)):
        return []  # and the usual error
    if gives_ranks(request, config) and _is_trl_script(request):
        return []  # its command accepts fewer arguments than its ranks, such as --ddp_backend
    if os.path.basename(path) in _TOOLS or launcher_of([path, *arguments]):
        return [path, *arguments]
    # A watched script with a number of ranks is each rank's program, as under torchrun.
    if (config.launch.attach or not gives_ranks(request, config)) and _is_wrapper(path):
        return [sys.executable, name if is_path else path, *arguments]
    if is_path and path.endswith(".sh") and not os.access(path, os.X_OK):
        return ["bash", *request.argv]
    if is_path:
        with open(path, "rb") as file:
            is_command = bool(_NO_PYTHON.match(file.read(4096))) and not _is_wrapped_script(path)
    else:
        is_command = not (_is_script(path) and (gives_ranks(request, config) or request.no_python))
    return [path, *arguments] if is_command else []


def with_command(request: LaunchRequest, config: FtrainConfig) -> LaunchRequest:
    """Under ``--attach``, the request with a console script in place of its name.

    Raises :class:`UsageError` for a program that ranks can't run.
    """
    if not (takes_commands(config) and request.argv) or request.module:
        return request
    if request.no_python and not config.launch.attach:
        return request
    name, *arguments = request.argv
    if request.no_python or not (os.path.isfile(name) or "/" in name):
        if not (name := _installed(name)):
            if request.no_python or "." in request.argv[0]:
                return request  # and the usual error
            raise UsageError(
                f"{request.argv[0]} is no script in {Path.cwd()}, and no command in PATH: check "
                "its name, or run a module with -m"
            )
        if not _is_script(name):
            raise UsageError(
                f"--attach needs a script for {sys.executable}, and {name} is none: launch the "
                "Python script or module (-m) that it starts, with the ftrain of its environment"
            )
    if _is_trl_script(request):
        module = f"trl.scripts.{arguments[0]}"
        notes = (*request.notes, f"`trl {arguments[0]}` runs as -m {module}")
        argv = (module, *arguments[1:])
        return replace(request, argv=argv, module=True, no_python=False, notes=notes)
    return replace(request, argv=(name, *arguments), no_python=False)


def _installed(name: str) -> str:
    """Find a program, beside this Python first: its environment need not be activated."""
    return shutil.which(name, path=os.path.dirname(sys.executable)) or shutil.which(name) or ""


def _is_script(path: str) -> bool:
    return check_program(path)[1] or _is_wrapped_script(path)


def _is_wrapped_script(path: str) -> bool:
    """pip and uv start this Python through sh if its path is too long for a ``#!`` line."""
    with open(path, "rb") as file:
        is_wrapped = file.read(32).startswith(b"#!/bin/sh\n'''exec'")
    return is_wrapped and os.path.dirname(path) == os.path.dirname(sys.executable)


def _is_wrapper(path: str) -> bool:
    """A Python script that starts processes, reads no rank, and imports nothing with a trainer."""
    with suppress(OSError, SyntaxError, ValueError, RecursionError):
        source = Path(path).read_bytes()
        starts_processes = StartGuesses.STARTS_PROCESSES.search(source)
        if starts_processes and not StartGuesses.MAY_TRAIN.search(source):
            return imported_packages(source) <= StartGuesses.PACKAGES_WITHOUT_TRAINER
    return False


def _is_trl_script(request: LaunchRequest) -> bool:
    """Whether it is like ``trl sft``, with nothing for TRL's own launcher."""
    name, *arguments = request.argv
    if os.path.basename(name) != "trl" or not arguments:
        return False
    try:
        check_script(f"trl.scripts.{arguments[0]}", module=True)
    except UsageError:
        return False
    return _TRL_LAUNCHER_OPTIONS.isdisjoint(_trl_options(arguments))


def _trl_options(arguments: Sequence[str]) -> set[str]:
    """The names of the options, with those in the file of ``--config``."""
    names = [word[2:].partition("=")[0] for word in arguments if word.startswith("--")]
    if "--config" in arguments[:-1]:
        path = arguments[arguments.index("--config") + 1]
        # The script reports a file that is not a mapping in YAML.
        with suppress(OSError, ValueError, TypeError, yaml.YAMLError), open(path, "rb") as file:
            names += map(str, yaml.safe_load(file))
    return {name.replace("-", "_") for name in names}
