"""How a run's newest launch has ended, and which runs a launch with ``--new`` still continues.

A run has a random *token* in the records of all its trainers.  A file of that name in the
checkpoint directory has the end.  Importing this loads no torch.
"""

from __future__ import annotations

import math
import os
from collections.abc import Collection, Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.runtime.extensions.experiment.records import Record, read_trainers
from ftrain.runtime.script.generated import is_same_command


class RunEnd(StrEnum):
    """The content of a token's file."""

    UNKNOWN = ""  # there is no file, as on a new machine that has downloaded the checkpoint
    NOT_YET = "not yet"
    SCRIPT_ENDED = "script ended"  # with exit code 0
    FAILED = "failed"  # the launcher has given it up
    BY_HAND = "stopped by hand"


def open_token(records: Sequence[Record], command: Collection[str], directory: Path) -> str:
    """The token of the unfinished run that ``command`` has begun with ``--new``; "" if none.

    A run is unfinished until its script has ended too, so that a retry does not train again.
    """
    begun = [one for one in records if one.token and is_same_command(one.begun_by, command)]
    if not begun:
        return ""
    newest = begun[-1]
    end = read_end(directory, newest.token)
    is_finished = newest.ended and end not in (RunEnd.NOT_YET, RunEnd.FAILED)
    return "" if is_finished or end is RunEnd.BY_HAND else newest.token


def stored_seed(
    store: DurableStore, fence: int | None, run: str, command: Collection[str]
) -> int | None:
    """The seed for a launch's script; None if it needs another, so that ``--new`` is a new sample.

    Args:
        fence: of the newest checkpoint, whose run a launch without ``--new`` probably continues.
        run: the value of ``launch.run``.
    """
    if run != "new":
        return store.seed(fence)
    records = read_trainers(store.directory)
    token = open_token(records, command, store.directory)
    seeds = (one.run_seed for one in records if token and one.token == token)
    return next(filter(None, seeds), None)


def read_end(directory: Path, token: str) -> RunEnd:
    """How the newest launch of the run with this ``token`` has ended."""
    try:
        return RunEnd(_path(directory, token).read_text())
    except OSError, ValueError:
        return RunEnd.UNKNOWN


def ended_s(directory: Path, token: str) -> float:
    """The Unix time at which that launch has ended; infinite if it is not known."""
    with suppress(OSError):
        if read_end(directory, token) not in (RunEnd.UNKNOWN, RunEnd.NOT_YET):
            return _path(directory, token).stat().st_mtime
    return math.inf


def write_end(directory: Path, token: str, end: RunEnd) -> None:
    """Record it, if the run has a ``token``.  A failed checkpoint reports a full disk."""
    if not token:
        return
    path = _path(directory, token)
    with suppress(OSError):
        # Several hosts may write at once.
        write_atomically(path, end.encode(), path.with_suffix(f".{os.urandom(4).hex()}"))


def record_end(directory: Path, launch: str, command: Collection[str], end: RunEnd) -> None:
    """This ``launch`` has failed or was stopped by hand, perhaps before its ranks chose a run."""
    for record in read_trainers(directory):
        is_ours = record.launch == launch or is_same_command(record.begun_by, command)
        # A launch that fails before it trains leaves the end of an earlier one as it is.
        is_open = end is RunEnd.BY_HAND or read_end(directory, record.token) is RunEnd.NOT_YET
        if is_ours and is_open:
            write_end(directory, record.token, end)


def is_stopped_by_hand(directory: Path) -> bool:
    """Whether ``--new`` would leave the newest run, although it has begun that."""
    newest = read_trainers(directory)[-1:]
    return any(one.begun_by and read_end(directory, one.token) is RunEnd.BY_HAND for one in newest)


def _path(directory: Path, token: str) -> Path:
    return directory / f"{token}.new-run"
