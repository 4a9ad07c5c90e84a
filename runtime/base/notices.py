"""Shows a rank's messages once for the job, although every rank and every restart may have them."""

from __future__ import annotations

import sys
import traceback
import warnings
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from itertools import dropwhile
from pathlib import Path
from typing import Any

import xxhash

from ftrain.comms.environment import RankContext, RankEnvironment, rank_environment
from ftrain.comms.errors import ConfigError
from ftrain.comms.files.background import briefly
from ftrain.comms.files.run_files import SHOWN_FOLDER
from ftrain.runtime.base.patching.catalog import REPEATED_WARNINGS
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import guarded

_WARNINGS_MODULES = ("warnings", "_py_warnings")
_shown: set[str] = set()
# How often this process has had each message.
_counts: Counter[str] = Counter()


def notice(text: str) -> None:
    """Show a warning on rank 0, once in a launch."""
    if text in _shown:
        return
    _shown.add(text)
    if rank_environment().rank == 0:
        show_once(text)


def show_once(text: str) -> None:
    """Show a message, unless another process of this launch has shown the same.

    If one process has the same message again, its cause has returned, and it is shown again.
    """
    if not _is_first(text):
        return
    # A progress bar has left the cursor in its line.
    bars = getattr(sys.modules.get("tqdm.std"), "tqdm", None)
    with bars.external_write_mode(sys.stderr, nolock=True) if bars else nullcontext():
        sys.stderr.write(f"ftrain: {text}\n")


@guarded(REPEATED_WARNINGS)
def show_python_warnings_once() -> None:
    """Apply the rule of :func:`show_once` to ftrain's own calls of ``warnings.warn``.

    Python applies the script's filters first, so a rank that ignores a warning does not hide it.
    """
    Patches(REPEATED_WARNINGS).wrap(warnings, "showwarning", _show_unless_repeated)


def _show_unless_repeated(
    show: Callable[..., None], message: Warning | str, *details: Any, **named: Any
) -> None:
    if not _warning_module().startswith("ftrain.") or _is_first(str(message)):
        show(message, *details, **named)


def _warning_module() -> str:
    """The module that has called ``warnings.warn``, whatever its ``stacklevel`` says."""
    frames = traceback.walk_stack(sys._getframe())
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in frames)
    above = dropwhile(lambda name: name not in _WARNINGS_MODULES, modules)
    return next((name for name in above if name not in _WARNINGS_MODULES), "")


def _is_first(text: str) -> bool:
    """Whether this process is the first to create the message's file.  In doubt, it is."""
    try:
        environment = rank_environment()
    except ConfigError:
        return True
    context = environment.context
    if context is None or context.formation.warm_up or not _prints_to_launcher():
        return True
    digest = xxhash.xxh3_64_hexdigest(text.encode(errors="replace"))
    _counts[digest] += 1
    name = f"{context.formation.launch}-{_audience(environment, context)}-{digest}"
    if _counts[digest] > 1:
        name += f"-{context.epoch}-{_counts[digest]}"
    return briefly(partial(_create, Path(context.run_dir, SHOWN_FOLDER, name)), True)


def _prints_to_launcher() -> bool:
    """False if the script has sent standard error elsewhere, as some do on all ranks but one."""
    with suppress(AttributeError, OSError, ValueError):
        return sys.stderr.fileno() == 2
    return False


def _audience(environment: RankEnvironment, context: RankContext) -> str:
    """A name for the ranks that may rely on each other to show a message."""
    launch = context.config.launch
    if launch.tee != "3":
        # The output of some ranks may not be shown.
        return f"rank{environment.rank}"
    # The user may watch the first host's terminal alone.
    on_first_host = launch.local_nodes or environment.rank < environment.local_world_size
    return "first" if on_first_host else "others"


def _create(path: Path) -> bool:
    """False only if the file exists."""
    with suppress(OSError):
        path.parent.mkdir(exist_ok=True)
        try:
            path.touch(exist_ok=False)
        except FileExistsError:
            return False
    return True
