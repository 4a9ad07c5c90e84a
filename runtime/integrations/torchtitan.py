"""Connects torchtitan's ``Trainer`` to a Session.

A step ends when the loop next calls ``should_continue_training()``, so it includes the checkpoint
and the validation that follow its update.  The data loader saves its own position.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from ftrain.comms.errors import SessionError, StateError
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.experiment.ownership import Experiment, experiment_of
from ftrain.runtime.extensions.experiment.records import OwnCheckpoint
from ftrain.runtime.integrations import next_steps, own_load, trainer_work
from ftrain.runtime.integrations.interface import Attachment
from ftrain.runtime.integrations.pauses import end_training
from ftrain.runtime.session import driven
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.step.lifecycle import StepLifecycle
from ftrain.runtime.step.status import Stage

# The objects in torchtitan's checkpoints that the Session gets in another form.
_OWN_STATES = frozenset({"model", "optimizer", "lr_scheduler", "train_state", "dataloader", "ema"})
# Buffers of expert routers that need no saving, although the first steps can't show it.  If the
# expert bias is frozen or absent, they grow and nothing reads them.  Otherwise each update zeroes
# them, but the histogram is too large to compare whole.
_ROUTER_COUNTS = ("tokens_per_expert_E", "required_bias_histogram_EB")


class TitanAdapter:
    """One ``train()`` call."""

    _experiment: Experiment  # once the Session exists

    def __init__(self, trainer: Any, attachment: Attachment) -> None:
        self._trainer, self._attachment = trainer, attachment
        self._engine = _part(trainer, "engine")
        self._optim = _part(self._engine, "optim")
        self._checkpointer = getattr(self._engine, "checkpointer", None)
        self._lifecycle: StepLifecycle | None = None
        self._after_update = ExitStack()
        self._step_done = False  # train_step() has returned
        self._stop: SystemExit | None = None
        self._is_first_rank = attachment.driver.environment.rank == 0
        self._is_saving = False  # a checkpoint was begun since that rank has read the folder

    def __call__(self, train: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        """Call ``train`` with the hooks in place."""
        if self._lifecycle is not None:
            raise SessionError(
                "trainer.train() was called a second time, and would resume the first call's run: "
                "create a new trainer for each phase"
            )
        _refuse_offloaded_moments(self._trainer.config)
        call, config = self._attachment.driver.call, self._trainer.config
        call.limit_names = ("training.steps",)
        if (saving := getattr(config, "checkpointer", None)) is not None:
            step = saving.load_step if saving.load_step >= 0 else None
            options = {
                "exclude_from_loading": ",".join(sorted(saving.exclude_from_loading)) or None
            }
            own_load.describe(call, weights=saving.initial_load_path, step=step, options=options)
        with Patches() as patches, self._after_update:
            patches.wrap(self._trainer, "should_continue_training", self._should_continue)
            patches.wrap(self._trainer, "train_step", self._train_step)
            if self._checkpointer is not None:
                patches.wrap(self._checkpointer, "save", self._save)
            if (validator := getattr(self._trainer, "validator", None)) is not None:
                patches.wrap(validator, "validate", self._validate)
            try:
                if self._attachment.will_resume():
                    if self._checkpointer is not None:
                        patches.wrap(self._checkpointer, "load", lambda *_, **__: True)
                    self._open()  # train() reads the step number first
                result = train(*arguments, **named)
                if self._stop is not None:  # in 0.4, train()'s @record swallows exit code 0
                    raise self._stop
                self._finish()  # the data may have run out
            except SystemExit:  # torchtitan's main() would not wait for its checkpoint or its logs
                self._write_metrics()
                self._trainer.close()
                raise
        return result

    def _open(self) -> StepLifecycle:
        """Create the Session.  A new run counts on from torchtitan's own checkpoint."""
        engine, optim = self._engine, self._optim
        parts = _part(engine, "model_parts")
        states = getattr(self._checkpointer, "states", {})
        further = {name: one for name, one in states.items() if name not in _OWN_STATES}
        self._attachment.driver.call.from_checkpoint = engine.state_dict()["step"] > 0
        self._attachment.driver.call.own_checkpoint = newest = self._newest_checkpoint()
        session = self._attachment.session(
            model=parts[0] if len(parts) == 1 else {str(n): part for n, part in enumerate(parts)},
            optimizer=list(_part(optim, "optimizers")),  # the container's state_dict() is flattened
            scheduler=_part(optim, "lr_schedulers"),
            total_steps=self._trainer.config.training.steps,
            train_state=engine,
            dataloader=_LoaderState(_part(self._trainer, "dataloader")),
            model_ema=_part(optim, "ema"),
            **further,
        )
        modules = (module for part in parts for module in part.modules())
        KEPT.names.update((id(module), name) for module in modules for name in _ROUTER_COUNTS)
        KEPT.names.add((id(engine), "loss"))  # each step sets it before it reads it
        self._lifecycle = lifecycle = driven(session)
        self._experiment = experiment_of(lifecycle.run)
        if not self._experiment.is_restart:
            self._experiment.saw_own_checkpoint(newest)
        # A step ends early only if the data runs out, and the default loader repeats its data.
        repeats = getattr(getattr(self._trainer.config, "dataloader", None), "repeat", False)
        lifecycle.loop.configure(
            on_snapshot=self._write_metrics, may_end_late=lambda: not repeats, enters_skips=True
        )
        lifecycle.skips.batches_of = lambda step: self._microbatches
        if lifecycle.run.random is None:  # a new run, or imported weights
            lifecycle.start_counting_at(engine.state_dict()["step"])
        return lifecycle

    def _newest_checkpoint(self) -> OwnCheckpoint | None:
        """On rank 0: the one from which torchtitan would resume; None if that is not known."""
        checkpointer: Any = self._checkpointer
        if not (self._is_first_rank and hasattr(checkpointer, "_find_load_step")):
            return None
        try:
            step = checkpointer._find_load_step()
        except OSError:  # its storage's errors are for its own saves to report
            return None
        if step < 0:
            return OwnCheckpoint()
        path = Path(checkpointer._create_checkpoint_id(step))
        return own_load.checkpoint_at(step, path, path.parent, has_tracker=False)

    @property
    def _microbatches(self) -> int:
        """The number of micro-batches in one step on this rank."""
        return int(self._trainer.gradient_accumulation_steps * self._trainer.num_pp_microbatches)

    def _should_continue(self, original: Callable[[], bool]) -> bool:
        lifecycle = self._lifecycle or self._open()
        try:
            if self._step_done:
                step = lifecycle.run.own_step + 2  # the current one is not counted yet
                following = next_steps.of_torchtitan(self._trainer, self._checkpointer, step)
                trainer_work.prepare_for(lifecycle, following)
            # A subclass may stop below the limit, and would not know of that after a restart.
            if self._experiment.record.paused or not original():
                self._experiment.pause()
                self._finish()
                return False
            self._end_step(lifecycle)
            if lifecycle.run.finished:  # a subclass trains beyond training.steps
                lifecycle.run.total_steps = None
            return lifecycle.begin_step(lambda: None)
        except SystemExit as stop:
            self._stop = stop
            raise

    def _train_step(self, original: Callable[..., Any], batches: Iterator[Any]) -> Any:
        lifecycle, result = self._lifecycle, None
        if lifecycle is None or lifecycle.stage is not Stage.IN_STEP:
            raise _bypassed()
        if lifecycle.skipping:
            self._skip(batches, lifecycle.run.own_step + 1)
        else:
            result = original(batches)
            self._log_loss(lifecycle)
        self._step_done = True
        self._after_update.enter_context(lifecycle.in_phase(Phase.DECLARED))
        return result

    def _save(self, original: Callable[..., bool], /, *arguments: Any, **named: Any) -> bool:
        """torchtitan calls it in every step, and it returns whether a checkpoint was due."""
        saved = original(*arguments, **named)
        if saved and self._lifecycle is not None:
            trainer_work.follow_save(self._lifecycle)
            self._is_saving = self._is_first_rank
        if self._is_saving:
            future = getattr(self._checkpointer, "save_future", None)
            if saved or future is None or future.done():
                self._is_saving = not (future is None or future.done())
                self._experiment.saw_own_checkpoint(self._newest_checkpoint())
        return saved

    def _validate(self, original: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        call = partial(original, *arguments, **named)
        return trainer_work.evaluate(self._lifecycle, call) if self._lifecycle else call()

    def _skip(self, batches: Iterator[Any], step: int) -> None:
        """Discard a step's batches.  The schedule goes on, since it is a function of the step."""
        for _ in range(self._microbatches):
            next(batches)
        self._optim.lr_schedulers.step()
        self._engine.load_state_dict({**self._engine.state_dict(), "step": step})

    def _log_loss(self, lifecycle: StepLifecycle) -> None:
        """This rank's loss is divided by the tokens of all ranks, and only last stages have one."""
        engine = self._engine
        if engine.pp_has_last_stage:
            mesh = engine.parallelism_context.get_optional_mesh("loss")
            lifecycle.logged["loss"] = engine.loss.detach() * (1 if mesh is None else mesh.size())

    def _end_step(self, lifecycle: StepLifecycle) -> None:
        self._after_update.close()  # hangs are detected again
        if self._step_done:
            self._step_done = False
            lifecycle.end_step()
        lifecycle.abandon_step()

    def _write_metrics(self) -> None:
        """From 0.5 on, torchtitan holds a step's metrics back until the next step is enqueued."""
        if flush := getattr(getattr(self._trainer, "metrics_processor", None), "flush", None):
            flush()

    def _finish(self) -> None:
        if (lifecycle := self._lifecycle) is None:
            raise _bypassed()
        self._end_step(lifecycle)
        lifecycle.start()  # a restart after the last step begins none
        if lifecycle.stage is Stage.BETWEEN_STEPS:
            paused = self._experiment.record.paused and not lifecycle.run.finished
            end_training(lifecycle, paused=paused)


class _LoaderState:
    """The loader's state, which belongs to one data-parallel rank."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def state_dict(self) -> Any:
        return self._loader.state_dict()

    def load_state_dict(self, state: Any) -> None:
        try:
            self._loader.load_state_dict(state)
        except ValueError as error:
            raise StateError(
                f"torchtitan's data loader can't continue from the saved position ({error}): "
                "launch with the saved run's dataset and degrees of parallelism, or start from "
                "torchtitan's own checkpoint with a new --run-dir"
            ) from error


def _refuse_offloaded_moments(config: Any) -> None:
    """A restore replaces these tensors, while torchtitan's ``state_dict`` keeps the old ones."""
    optimizers = getattr(config.optim.optimizer, "optimizers", ())
    if any(getattr(one, "moment_cpu_offload_fraction", 0) for one in optimizers):
        raise SessionError(
            "torchtitan's moment_cpu_offload_fraction is not supported, because a restart would "
            "leave zeros for those Adam moments in later checkpoints: set it to 0 in the recipe"
        )


def _part(owner: Any, name: str) -> Any:
    if not hasattr(owner, name):
        raise SessionError(
            f"torchtitan's {type(owner).__name__} has no {name}, which ftrain needs: this version "
            "of torchtitan is not supported, so install an earlier one"
        )
    return getattr(owner, name)


def _bypassed() -> SessionError:
    return SessionError(
        "the trainer's loop does not call should_continue_training() before each train_step(), "
        "which ftrain needs: call the inherited train(), or use ftrain.Session in that loop"
    )
