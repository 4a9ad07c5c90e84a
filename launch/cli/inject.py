"""``ftrain inject``: inject one fault into a running job or fleet."""

from __future__ import annotations

import random
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

from ftrain.comms.errors import RunDirectoryError
from ftrain.configs.schema import public_name
from ftrain.launch.common.run_files.run_directory import group_directories, read_run_record
from ftrain.launch.reporting.status import read_status
from ftrain.recovery.injection.faults import parse_fault
from ftrain.recovery.injection.injector import inject_now
from ftrain.recovery.protocol.membership.roster import name_some


def inject(run_dir: str, words: Sequence[str]) -> int:
    """Commit the fault that ``key=value`` words describe, and say what came of it.

    Raises ConfigError for a fault that means nothing there, RunDirectoryError when nothing runs.
    """
    path, fault = Path(run_dir), parse_fault(words)
    if group_directories(path):
        path = _group(path, fault.group)
    read_run_record(path)
    _require_local(path, fault.node)
    with _interrupted_by(signal.SIGTERM), _interrupted_by(signal.SIGHUP):
        done = inject_now(path, fault, lambda text: print(f"ftrain: {text}", file=sys.stderr))
    keys = [key for key in ("group", "rank", "node", "peer", "pid") if done.get(key, -1) >= 0]
    target = ", ".join(f"{key} {done[key]}" for key in keys)
    print(f"{public_name(done['fault'])} ({target}): {done['outcome']}")
    return 0


def _require_local(run_dir: Path, node: int) -> None:
    """Faults are signals, which reach only this host's processes."""
    alive = [one for one in read_status(run_dir).nodes if one.agent_pid and node in (-1, one.node)]
    if alive and all(one.age_s is not None for one in alive):
        hosts = name_some(list(dict.fromkeys(one.host for one in alive)), ", ")
        what = f"the job in {run_dir}" if node < 0 else f"node {node}"
        raise RunDirectoryError(f"{what} runs on {hosts}: inject the fault there, as its user")


@contextmanager
def _interrupted_by(number: signal.Signals) -> Iterator[None]:
    """Treat the signal like Ctrl-C, so that a fault that lasts is undone."""

    def interrupt(_: int, frame: FrameType | None) -> None:
        """asyncio's handler cancels at an await; KeyboardInterrupt could come before a ``try``."""
        handler = signal.getsignal(signal.SIGINT)
        (handler if callable(handler) else signal.default_int_handler)(signal.SIGINT, frame)

    before = signal.getsignal(number)
    if before is not signal.SIG_IGN:
        signal.signal(number, interrupt)
    try:
        yield
    finally:
        signal.signal(number, before)


def _group(fleet: Path, number: int) -> Path:
    """The run directory of a replica group that runs; of any, for a negative number."""
    running = [group for group in group_directories(fleet) if read_status(group).running]
    if not running:
        raise RunDirectoryError(f"no job runs in {fleet}: launch it before breaking it")
    group = fleet / f"group-{number}" if number >= 0 else random.choice(running)
    if group not in running:
        numbers = ", ".join(one.name.removeprefix("group-") for one in running)
        raise RunDirectoryError(f"group={number} has no node in {fleet} now; these do: {numbers}")
    return group
