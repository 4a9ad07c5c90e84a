"""Notes which of its first run's files a script reads when ``ftrain verify`` runs it again.

A script that resumes by itself starts from other weights the second time, as an unseeded one does.
Only the files that its set-up reads tell the two apart.  A file counts if it was last written while
the first run trained, because one from that run's set-up is a cache, not a result.
"""

from __future__ import annotations

import functools
import os
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

from ftrain.comms.environment import VerifyPlan
from ftrain.recovery.protocol.divergence import READS_FILE
from ftrain.runtime.base.collective_kernels import never_compiled
from ftrain.runtime.base.patching.catalog import VERIFY
from ftrain.runtime.base.patching.patches import Patches

_KERNELS_FILES = ("/proc/", "/sys/")  # their times are those of a look-up

_watched: list[VerifyPlan] = []  # at most one
_patches = Patches(VERIFY)


def watch_reads(plan: VerifyPlan) -> None:
    """Before the script: append the path of each such file to the plan's ``READS_FILE``."""

    def load_file(load: Callable[..., Any], filename: Any, *args: Any, **kwargs: Any) -> Any:
        _note(filename)  # native code opens it, so there is no audit event
        return load(filename, *args, **kwargs)

    def watch_safetensors(module: ModuleType) -> None:
        _patches.wrap(module, "load_file", load_file)

    stop_watching_reads()
    _install_audit_hook()
    _watched.append(plan)
    _patches.callback(_watched.clear)
    _patches.when_imported("safetensors.torch", watch_safetensors)


def stop_watching_reads() -> None:
    """The first step begins.  From here on a script reads what its steps cache, such as kernels."""
    _patches.close()


@functools.cache
def _install_audit_hook() -> None:
    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if _watched and event == "open" and not arguments[2] & (os.O_WRONLY | os.O_TRUNC):
            _note(arguments[0])

    sys.addaudithook(never_compiled(hook))


def _note(file: Any) -> None:
    for plan in _watched:
        with suppress(OSError, TypeError, ValueError):  # the script's own call reports a bad path
            path = Path(os.fsdecode(file)).absolute()
            found, (begin_ns, end_ns) = path.stat(), plan.first_run_ns
            is_output = stat.S_ISREG(found.st_mode) and begin_ns < found.st_mtime_ns < end_ns
            if is_output and path.suffix != ".pyc" and not str(path).startswith(_KERNELS_FILES):
                with Path(plan.directory, READS_FILE).open("ab") as log:
                    log.write(os.fsencode(path) + b"\0")
