"""Ends a job whose script has started over after a restart, before it destroys its checkpoints."""

from __future__ import annotations

import gc
import os
import shlex
from contextlib import suppress
from pathlib import Path

import msgspec
from torch.optim.optimizer import Optimizer

from ftrain.comms.atomic_file import write_atomically
from ftrain.comms.environment import RankContext
from ftrain.comms.errors import StartedOverError
from ftrain.comms.protocol.messages import ScriptStart
from ftrain.runtime.features.catalog import STEP_COUNTER
from ftrain.runtime.features.switches import guarded
from ftrain.runtime.monitor.step_counter import StepCounter
from ftrain.runtime.rank_process import launcher

LOSS_MAX_S = 600.0
_SAVES_KEPT = 64


class StartOverGuard:
    """A long run ends before its first update.  Any run ends before ``torch.save`` replaces a file
    that this launch has saved at a later step."""

    def __init__(self, context: RankContext, rank: int, counter: StepCounter) -> None:
        self._formation, self._pattern = context.formation, context.config.launch.resume_from
        self._counter = counter
        is_default = context.config.launch.start_over == "auto"
        self._consent = "--max-restarts" if is_default else "launch.start_over=continue"
        self._is_long = self._formation.script_steps_s > LOSS_MAX_S
        self._record = Path(context.run_dir, "state", f"own-saves-{rank}.json")
        self._saved: dict[str, int] = {}  # the step at which each path was written, newest last
        if self._formation.script_steps:
            with suppress(OSError, KeyError, msgspec.DecodeError):
                stored = self._record.read_bytes()
                by_launch = msgspec.json.decode(stored, type=dict[str, dict[str, int]])
                self._saved = by_launch[self._formation.launch]
        counter.before_training = self._before_training

    def _before_training(self) -> None:
        if self._is_long and self._counter.start is ScriptStart.STARTED_OVER:
            self._stop("its checkpoints")

    @guarded(STEP_COUNTER)
    def before_save(self, path: str) -> None:
        """``torch.save`` is about to write ``path``."""
        if self._counter.closed:
            return
        target, step = os.path.abspath(path), self._counter.step
        # A path that is gone may be one that the script renames to its checkpoint.
        is_later = self._formation.script_steps and self._saved.get(target, 0) > step
        if is_later and (self._is_long or os.path.exists(target)) and self._has_started_over():
            self._stop(f"{path}, which it saved at step {self._saved[target]}")
        if step:
            self._saved.pop(target, None)
            self._saved = dict([*self._saved.items(), (target, step)][-_SAVES_KEPT:])
            with suppress(OSError, UnicodeError):
                encoded = msgspec.json.encode({self._formation.launch: self._saved})
                write_atomically(self._record, encoded)

    def _has_started_over(self) -> bool:
        if self._counter.step:
            return self._counter.start is ScriptStart.STARTED_OVER
        # Many loops save before their first update, when no hook has seen the optimizer yet.
        optimizers = [one for one in gc.get_objects() if issubclass(type(one), Optimizer)]
        return {self._counter.locate(one)[0] for one in optimizers} == {ScriptStart.STARTED_OVER}

    def _stop(self, what: str) -> None:
        formation = self._formation
        if formation.own_checkpoint is not None:
            remedy = f"correct --resume-args, which did not load {formation.own_checkpoint.path}"
        elif self._pattern:
            remedy = f"check --resume-from {shlex.quote(self._pattern)}, which matches nothing"
        else:
            remedy = "launch with --resume-from 'GLOB' --resume-args='ARGS'"
        minutes = f" (about {formation.script_steps_s / 60:.0f} minutes)" * self._is_long
        error = StartedOverError(
            f"the script started over: {formation.script_steps} steps lost{minutes}. It was "
            f"stopped before it could overwrite {what}. To continue from its newest checkpoint, "
            f"{remedy}; or add a ftrain.Session (see docs/own_checkpoints.md). To let it start "
            f"over, set {self._consent}"
        )
        if (link := launcher()) is not None:
            link.fail(error)  # an exception would run the script's handlers, which may save
