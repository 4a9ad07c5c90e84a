"""Keeps a trainer's best step in the bucket, and has its own checkpoint written again from there.

The trainer's files stay on the disks that they were written to.  So a job with a bucket also
checkpoints exactly the step of the best one, and retention keeps that (``Survey.bests``).  If the
files are missing when training ends, the ranks load that step, let the trainer save it, and load
the last step again.  The trainer then finds its best checkpoint as in an undisturbed run.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, nullcontext
from functools import partial

from ftrain.checkpoint.destination import rank_store, store_of_manifest
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.lazy_files import LazyFiles
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import FtrainError, RestoreError
from ftrain.comms.monitoring.telemetry import Word
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.extensions.experiment.ownership import Experiment
from ftrain.runtime.state.random_state import random_state, set_random_state
from ftrain.runtime.step.lifecycle import StepLifecycle
from ftrain.runtime.step.monitor.allow_idle import allow_idle
from ftrain.runtime.step.restore.from_files import FileRestoration, shared_downloads
from ftrain.runtime.step.restore.restorer import file_readers, restore_objects
from ftrain.runtime.step.status import Stage


class BestStep:
    """Follows the best checkpoint of one ``train()`` or ``fit()`` call.

    Attributes:
        name: of the trainer's file or folder whose step is kept; part of the saved state.
        is_kept: whether this job keeps that step.
    """

    def __init__(self, environment: RankEnvironment, *, in_fleet: bool) -> None:
        config = environment.config.checkpoint
        is_launched = environment.context is not None
        self.name = ""
        self.is_kept = is_launched and config.enabled and bool(config.remote) and not in_fleet

    def saved(self, lifecycle: StepLifecycle, path: str) -> None:
        """On all ranks: the trainer has just written its best checkpoint so far to ``path``."""
        if lifecycle.stage not in (Stage.IN_STEP, Stage.BETWEEN_STEPS) or lifecycle.discarding:
            return
        run = lifecycle.run
        if not self.is_kept:  # an earlier launch may have kept a worse one
            self.name = ""
            run.best_step = None
            return
        self.name = os.path.basename(path)
        run.best_step = run.step + lifecycle.updated
        on_unsaved = partial(_warn_unsaved, lifecycle, run.best_step)
        if lifecycle.updated:
            lifecycle.generation.checkpoint_next_exactly(run.best_step, on_unsaved)
        else:  # the weights are still those of the previous boundary
            lifecycle.generation.checkpoint_exactly(run.step, on_unsaved)

    def resumed(self, lifecycle: StepLifecycle) -> None:
        """A recovery that has returned to the best step may have come before its checkpoint."""
        plan = lifecycle.generation.plan
        step = lifecycle.run.step
        if self.is_kept and plan and plan.in_memory and step == lifecycle.run.best_step:
            lifecycle.generation.checkpoint_exactly(step, partial(_warn_unsaved, lifecycle, step))


def _warn_unsaved(lifecycle: StepLifecycle, step: int) -> None:
    lifecycle.warn(
        f"warning: step {own_step(step)} has the best model so far, but got no checkpoint in the "
        "bucket: until a better one comes, it is lost if the trainer's files are"
    )


class EndOfTraining:
    """What a trainer's adapter can do about missing files.  All ranks make the same calls.

    ``at_other_steps`` opens a block in which other steps may be loaded.  It yields a function that
    gives the trainer the loaded step's counters, and resets them when the block ends.
    """

    def __init__(
        self,
        lifecycle: StepLifecycle,
        best: BestStep,
        at_other_steps: Callable[[], AbstractContextManager[Callable[[], None]]],
    ) -> None:
        self.lifecycle = lifecycle
        self._best = best
        self._at_other_steps = at_other_steps
        self._environment = lifecycle.generation.environment
        self._barrier = lifecycle.generation.barrier(nullcontext)
        experiment = lifecycle.run.training.owner
        assert isinstance(experiment, Experiment)
        self._experiment = experiment

    def first_of(self, text: str) -> str:
        """The ``text`` of the lowest rank that has one.  It waits for all ranks."""

        def decide(texts: list[bytes]) -> list[bytes]:
            return [next(filter(None, texts), b"")] * len(texts)

        with allow_idle():
            found = self._barrier.distribute(self._environment.rank, os.fsencode(text), decide)
        return os.fsdecode(found)

    def on_any_rank(self, condition: bool) -> bool:
        """Whether ``condition`` holds on any rank."""
        return bool(self.first_of("yes" * condition))

    def write_again(self, path: str, write: Callable[[], None], *, stay: bool = False) -> str:
        """Call ``write`` in the state of the best checkpoint, ``path``; returns why not, or "".

        Afterwards the trainer is as it was before.  So are the model and the optimizer, unless
        they are to ``stay`` at the best step and have got there.
        """
        best_step = self.lifecycle.run.best_step
        if not self._best.is_kept:
            return "only a launch with checkpoint.remote keeps a copy"
        if best_step is None or self._best.name != os.path.basename(path):
            return "the bucket has no copy"
        try:
            best = self._find(best_step)
            last = self._find_last()
        except RestoreError as error:
            return str(error)
        self.lifecycle.warn(
            f"{path} is missing or incomplete on a host, and is restored from {best}"
        )
        random = random_state()
        with self._at_other_steps() as load_framework:
            problem = "" if best == last else self._load(best, load_framework)
            if not problem:
                write()
            has_moved = best != last and (problem or not stay)
            if has_moved and (failure := self._load(last, load_framework)):
                raise RestoreError(f"the last step can't be loaded again: {failure}")
        set_random_state(random)
        return problem

    def _find(self, step: int) -> str:
        """The manifest of the checkpoint of ``step``; raises RestoreError."""
        where = ""
        problem = ""
        if self._environment.rank == 0:
            try:
                versions = (one for store in self._stores() for one in store.versions())
                where = next((one.where for one in versions if one.step == step), "")
            except FtrainError as error:
                problem = str(error)
        where = self.first_of(where)
        problem = self.first_of(problem)
        if not where:
            raise RestoreError(problem or f"there is no checkpoint of step {own_step(step)}")
        return where

    def _stores(self) -> list[DurableStore]:
        """With copies, a new machine has downloaded only the newest checkpoint."""
        context = self._environment.context
        directory = self._experiment.directory
        store = rank_store(context, directory)
        remote = self._environment.config.checkpoint.remote
        return [store, store_of_manifest(remote, context, directory)] if store.is_local else [store]

    def _find_last(self) -> str:
        """The checkpoint of the last step, once it is written.

        The ranks return to it from the best step.  A copy in memory would double their state.
        """
        generation = self.lifecycle.generation
        choice = self._experiment.choice
        step = max(generation.page[Word.KEPT_STEP], generation.page[Word.BEGAN_STEP])
        # An earlier run that has not trained in this launch is still at its own checkpoint.
        if choice is not None and choice.path and step == self.lifecycle.run.inherited_step:
            return choice.path
        generation.checkpoint_exactly(step, lambda: None)
        with allow_idle():
            generation.awaited.wait()
        return self._find(step)

    def _load(self, where: str, load_framework: Callable[[], None]) -> str:
        """Load a checkpoint into the registered objects; returns any rank's error message."""
        state = self.lifecycle.run.training
        local_ranks = self._environment.local_world_size
        store = store_of_manifest(where, self._environment.context, self._experiment.directory)
        problem = ""
        with shared_downloads(store, state, local_ranks):
            try:
                with closing(LazyFiles(store.stated(where))) as files:
                    readers = file_readers(local_ranks)
                    restore_objects(state, FileRestoration(files, state.rank, readers=readers))
            except FtrainError as error:
                problem = str(error)
            problem = self.first_of(problem)
        if not problem:
            state.all_ranks_loaded()
            load_framework()
        return problem
