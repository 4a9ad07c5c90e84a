"""A rank's part in the conformance test for adapters: records each update, and kills the rank.

Under ``ftrain launch`` the fork server preloads this module.  Under torchrun it is the script:
``update_probe.py DIRECTORY [-m] PROGRAM [ARGUMENTS]``.
"""

from __future__ import annotations

import atexit
import os
import runpy
import signal
import sys
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from ftrain.comms.environment import rank_environment
from ftrain.launch.worker.shutdown import exit_process
from ftrain.runtime.session import linger
from ftrain.runtime.state.values.digests import full_digest


@cache
def _place() -> tuple[Path, int]:
    """The directory of the records, and the rank."""
    environment = rank_environment()
    if environment.context is None:
        return _directory, environment.rank
    atexit.register(_kill_if_due, "end")
    return Path(environment.context.run_dir).parent, environment.rank


def _record(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    directory, rank = _place()
    weights = full_digest([group["params"] for group in optimizer.param_groups])
    with (directory / f"updates{rank}").open("a") as file:
        file.write(f"{weights}\n")
    _kill_if_due(weights)


def _kill_if_due(point: str) -> None:
    directory, rank = _place()
    if (order := directory / f"kill{rank}-{point}").exists():
        order.unlink()
        linger(None)  # completes the snapshot in progress
        os.kill(os.getpid(), signal.SIGKILL)


def _run(command: list[str]) -> None:
    if command[0] == "-m":
        sys.argv = command[1:]
        sys.path.insert(0, os.getcwd())
        runpy.run_module(command[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = command
        sys.path.insert(0, os.path.dirname(os.path.realpath(command[0])))
        runpy.run_path(command[0], run_name="__main__")


register_optimizer_step_post_hook(_record)
if __name__ == "__main__":
    _directory = Path(sys.argv[1])
    _run(sys.argv[2:])
    exit_process(0)  # as a launched rank: gloo's threads may abort Python's own exit
