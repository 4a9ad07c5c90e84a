"""Watches ``torch.save`` to a path, and under ``--resume-from`` makes it atomic."""

from __future__ import annotations

import glob
import os
import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch

from ftrain.checkpoint.storage.unfinished_saves import replacing
from ftrain.comms.environment import RankContext
from ftrain.runtime.base.patching.catalog import OWN_SAVES, check, missing
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.own_checkpoints.start_over import StartOverGuard
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.monitor.step_counter import StepCounter

_STEPS_UNTIL_MATCH = 10  # after a save, in which the script may rename or complete it


def watch_saves(context: RankContext, rank: int, counter: StepCounter | None) -> Patches:
    """Patch ``torch.save`` before the script; without ``--resume-from``, until ``counter`` ends."""
    launch, patches = context.config.launch, Patches(OWN_SAVES)
    listeners: list[Callable[[str], object]] = []
    if counter is not None:
        listeners.append(lambda path: counter.flush())
        if not launch.may_start_over:
            listeners.append(StartOverGuard(context, rank, counter).before_save)
        if launch.resume_from and rank == 0:
            listeners.append(_GlobCheck(launch.resume_from, counter).before_save)
    if launch.resume_from and rank == 0:
        check([OWN_SAVES], note)
    if missing(OWN_SAVES) or not (listeners or launch.resume_from):
        return patches

    @contextmanager
    def writing(open_file: Callable[..., Any], path: str, *mode: str) -> Iterator[Any]:
        for listener in listeners:
            listener(path)
        place = replacing(path, context.run_dir) if launch.resume_from else nullcontext(path)
        with place as name, open_file(name, *mode) as file:
            yield file

    def around(open_file: Callable[..., Any], name_or_buffer: Any, *more: Any, **named: Any) -> Any:
        if more in ((), ("wb",)) and not named and isinstance(name_or_buffer, str | os.PathLike):
            return writing(open_file, os.fsdecode(name_or_buffer), *more)
        return open_file(name_or_buffer, *more, **named)

    # Not torch.save itself, which a preloaded library may have imported by name.
    patches.wrap(torch.serialization, "_open_zipfile_writer", around)
    patches.wrap(torch.serialization, "_open_file_like", around)
    if counter is not None and not launch.resume_from:
        counter.cleanup.enter_context(patches)
    return patches


class _GlobCheck:
    """Finds a wrong ``--resume-from`` at the first checkpoint, and not at the first failure."""

    def __init__(self, pattern: str, counter: StepCounter) -> None:
        self._pattern, self._counter, self._directory = pattern, counter, os.getcwd()
        self._at_start, self._scheduled = self._matches(), False

    def before_save(self, path: str) -> None:
        if self._counter.step and not self._scheduled:
            self._scheduled = True
            self._counter.call_after(_STEPS_UNTIL_MATCH, partial(self._check, path))

    def _matches(self) -> set[tuple[Path, int]]:
        found = set()
        for name in glob.iglob(self._pattern, root_dir=self._directory, recursive=True):
            with suppress(OSError, RuntimeError):  # the second for a loop of links
                found.add((path := Path(self._directory, name).resolve(), path.stat().st_mtime_ns))
        return found

    def _check(self, path: str) -> None:
        matches, saved = self._matches(), Path(path).resolve()
        if matches <= self._at_start and not any(saved.is_relative_to(one) for one, _ in matches):
            note(
                f"warning: the script has saved {path}, but --resume-from "
                f"{shlex.quote(self._pattern)} matches nothing new. If that was a checkpoint, a "
                "restart will not find it: correct the glob, put it in quotes, and launch again"
            )
