"""Ends a job whose script has started over after a restart, before it destroys its checkpoints."""

from __future__ import annotations

import gc
import os
import shlex
from contextlib import suppress
from pathlib import Path

import msgspec
from torch.optim.optimizer import Optimizer

from ftrain.comms.environment import RankContext
from ftrain.comms.errors import StartedOverError
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.protocol.messages import ScriptStart
from ftrain.runtime.base.patching.catalog import STEP_COUNTER
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.base.rank_process import launcher
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.monitor.step_counter import StepCounter

LOSS_MAX_S = 600.0
_SAVES_KEPT = 64


class _Saves(msgspec.Struct):
    """What a rank has written with ``torch.save`` in one launch."""

    launch: str
    steps: dict[str, tuple[int, int]] = {}  # by path, newest last: its first and its last step


class StartOverGuard:
    """A run ends before its first update if it is long, or keeps saving over one file.  Any other
    ends before ``torch.save`` replaces a file that this launch has saved at a later step."""

    def __init__(self, context: RankContext, rank: int, counter: StepCounter) -> None:
        self._formation, self._launch = context.formation, context.config.launch
        self._counter, self._rank = counter, rank
        self._is_long = self._formation.script_steps_s > LOSS_MAX_S
        self._record = Path(context.run_dir, "state", f"own-saves-{rank}.json")
        self._saves = _Saves(self._formation.launch)
        with suppress(OSError, msgspec.DecodeError):
            self._saves = msgspec.json.decode(self._record.read_bytes(), type=_Saves)
        counter.before_training = self._before_training

    def _before_training(self) -> None:
        """A stop in the middle of a save could leave a folder with the files of two steps."""
        if self._counter.start is not ScriptStart.STARTED_OVER:
            return
        if self._is_long:
            self._stop("its checkpoints")
        rewritten = (path for path, (first, last) in self._saves.steps.items() if first < last)
        if path := next(filter(os.path.exists, rewritten), ""):
            if self._saves.launch == self._formation.launch:
                self._stop(self._describe(path))
            elif self._rank == 0 and self._formation.own_checkpoint is None:
                note(
                    f"warning: the script trains from step 0, and may overwrite "
                    f"{self._describe(path)} in an earlier launch. To continue from there, stop "
                    "the job now and give --resume-from and --resume-args"
                )

    @guarded(STEP_COUNTER)
    def before_save(self, path: str) -> None:
        """``torch.save`` is about to write ``path``."""
        if self._counter.closed or launcher() is None:  # a loader's worker may save every sample
            return
        path, step, launch = os.path.abspath(path), self._counter.step, self._formation.launch
        saved = self._saves.steps if self._saves.launch == launch else {}
        first, last = saved.get(path, (step, step))
        # A path that is gone may be one that the script renames to its checkpoint.
        is_later = self._formation.script_steps and last > step
        if is_later and (self._is_long or os.path.exists(path)) and self._has_started_over():
            self._stop(f"{self._describe(path)} (other files of this save may be replaced already)")
        if step:
            saved.pop(path, None)
            self._saves = _Saves(
                launch, dict([*saved.items(), (path, (first, step))][-_SAVES_KEPT:])
            )
            with suppress(OSError, UnicodeError):
                write_atomically(self._record, msgspec.json.encode(self._saves))

    def _describe(self, path: str) -> str:
        return f"{path}, which it saved at step {self._saves.steps[path][1]}"

    def _has_started_over(self) -> bool:
        if self._counter.step:
            return self._counter.start is ScriptStart.STARTED_OVER
        # Many loops save before their first update, when no hook has seen the optimizer yet.
        optimizers = [one for one in gc.get_objects() if issubclass(type(one), Optimizer)]
        return {self._counter.locate(one)[0] for one in optimizers} == {ScriptStart.STARTED_OVER}

    def _stop(self, what: str) -> None:
        formation, pattern = self._formation, self._launch.resume_from
        is_default = self._launch.start_over == "auto"
        consent = "--max-restarts" if is_default else "launch.start_over=continue"
        if formation.own_checkpoint is not None:
            remedy = f"correct --resume-args, which did not load {formation.own_checkpoint.path}"
        elif pattern:
            remedy = f"check --resume-from {shlex.quote(pattern)}, which matches nothing"
        else:
            remedy = "launch with --resume-from 'GLOB' --resume-args='ARGS'"
        minutes = f" (about {formation.script_steps_s / 60:.0f} minutes)" * self._is_long
        error = StartedOverError(
            f"the script started over: {formation.script_steps} steps lost{minutes}. It was "
            f"stopped before it could overwrite {what}. To continue from its newest checkpoint, "
            f"{remedy}; or add a ftrain.Session (see docs/reference/own_checkpoints.md). To let "
            f"it start over, set {consent}. Running the same command again also starts over"
        )
        if (link := launcher()) is not None:
            link.fail(error)  # an exception would run the script's handlers, which may save
