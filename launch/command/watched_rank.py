"""Begins diagnosis in a rank that is only watched, once its program has imported torch.

The rank is ``python -u train.py``, as under torchrun.  Python loads this module before the program,
and it imports nothing that the program could want to configure first.
"""

from __future__ import annotations

import faulthandler
import os
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import ModuleType

from ftrain.comms.environment import (
    WATCH_VARIABLE,
    RankContext,
    rank_environment,
    set_variable,
    take_watch_context,
    unset_variable,
    variable,
)
from ftrain.comms.monitoring.telemetry import STACK_FILE_SIGNAL, STACK_SIGNAL, TelemetryPage, Word
from ftrain.launch.common.cluster.devices import bind_to_numa_node
from ftrain.launch.common.processes.command_channel import without_hooks
from ftrain.runtime.base.patching.imports import forget, when_imported
from ftrain.runtime.base.patching.switches import disable

# The program may import torch through a module of ftrain's, which has to be complete first.
_AWAITED = ("torch", "ftrain.*")
# What the imports above have taken.  It includes the interpreter's own start, which is shorter.
_START_NS = time.thread_time_ns()


def watch_rank() -> bool:
    """Call before the program runs.  Returns whether a launcher that watches has started it."""
    if not variable(WATCH_VARIABLE):
        return False
    context = take_watch_context()
    # The program and its children get torchrun's environment.
    if path := without_hooks({"PYTHONPATH": variable("PYTHONPATH")}).get("PYTHONPATH"):
        set_variable("PYTHONPATH", path)
    else:
        unset_variable("PYTHONPATH")
    if context is None:
        return True
    os.set_inheritable(context.telemetry_fd, False)
    faulthandler.register(STACK_FILE_SIGNAL, file=context.telemetry_fd, all_threads=False)
    faulthandler.register(STACK_SIGNAL, file=2, all_threads=True)
    disable(context.config.launch.disabled_features)
    with closing(TelemetryPage(context.telemetry_fd)) as page:
        page[Word.PID] = os.getpid()
        page[Word.SCRIPT_NS] = time.monotonic_ns()
    _begin_after_torch(context)
    bind_to_numa_node()
    if context.config.launch.attach:
        _attach_trainers()
    return True


def _begin_after_torch(context: RankContext) -> None:
    def imported(module: ModuleType) -> None:
        if "torch" not in sys.modules or _is_importing_ftrain(apart_from=module):
            return
        for name in _AWAITED:
            forget(name, imported)
        if os.getpid() == pid:
            with _set_up(context):
                _begin_diagnosis(context)

    pid = os.getpid()
    for name in reversed(_AWAITED):
        when_imported(name, imported)


def _is_importing_ftrain(apart_from: ModuleType) -> bool:
    modules = (one for name, one in sys.modules.copy().items() if name.startswith("ftrain."))
    specs = (getattr(one, "__spec__", None) for one in modules if one is not apart_from)
    return any(getattr(spec, "_initializing", False) for spec in specs)


@contextmanager
def _set_up(context: RankContext) -> Iterator[None]:
    """Count the block's time as a cost of watching, and keep its errors from the program."""
    began_ns = time.monotonic_ns()
    try:
        yield
        with closing(TelemetryPage(context.telemetry_fd)) as page:
            page[Word.WATCH_START_NS] = _START_NS + time.monotonic_ns() - began_ns
    except Exception as error:  # the program's `import torch` must not fail because of ftrain
        sys.stderr.write(f"ftrain: this rank can't be watched, and runs on: {error!r}\n")


def _begin_diagnosis(context: RankContext) -> None:
    from ftrain.runtime.extensions.diagnosis.graph_captures import CAPTURES
    from ftrain.runtime.extensions.diagnosis.without_session import diagnose_script
    from ftrain.runtime.step.monitor.main_thread import start_sampling
    from ftrain.runtime.step.monitor.step_counter import start_counting

    environment = rank_environment()
    counter = start_counting(context, environment.rank)
    diagnose_script(environment, counter)
    CAPTURES.watch(environment)
    start_sampling(context)
    if context.config.launch.resume_from:
        from ftrain.runtime.extensions.own_checkpoints.saves import watch_saves

        watch_saves(context, environment.rank, counter)


def _attach_trainers() -> None:
    """With ``--attach``, a trainer gets the Session that ``ftrain.attach`` gives under torchrun."""
    from ftrain.runtime.integrations.automatic import watch_trainers

    words = [word for word in sys.orig_argv[1:] if word != "-u"]
    is_module = words[0] == "-m"
    # An adapter may lie beside the program, whose folder Python has not put on the path yet.
    directory = os.getcwd() if is_module else str(Path(words[0]).resolve().parent)
    sys.path.insert(0, directory)
    watch_trainers(words[1] if is_module else Path(words[0]).stem)
    sys.path.remove(directory)
