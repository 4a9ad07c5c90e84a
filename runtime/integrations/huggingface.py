"""Connects Hugging Face's ``Trainer`` to a :class:`StepDriver`.

Callbacks can neither choose the first epoch nor run after an evaluation, so the adapter wraps a
few methods of the trainer object.
"""

from __future__ import annotations

import inspect
import math
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader

from ftrain.comms.errors import SessionError, StateError
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.experiment.program import TrainerCall
from ftrain.runtime.integrations import next_steps, trainer_work
from ftrain.runtime.integrations.accelerate import open_prepared, require_supported
from ftrain.runtime.integrations.accumulation import set_up_huggingface
from ftrain.runtime.integrations.driver import RolledBack, StepDriver
from ftrain.runtime.integrations.exits import may_exit, on_clean_exit
from ftrain.runtime.integrations.huggingface_best import BestModel
from ftrain.runtime.integrations.huggingface_groups import join_trainer, require_supported_in_group
from ftrain.runtime.integrations.huggingface_state import (
    TrainerProgress,
    global_batch,
    stateless_callbacks,
)
from ftrain.runtime.integrations.interface import Attachment
from ftrain.runtime.integrations.own_loops import OwnLoopWatch
from ftrain.runtime.integrations.trl import subclass_of
from ftrain.runtime.state.data.wrapped import WrappedPosition
from ftrain.runtime.state.models.modules import has_extra_state

_Call = Callable[..., Any]
_EPOCH_ARGUMENTS = (
    "epoch",
    "train_dataloader",
    "steps_in_epoch",
    "num_update_steps_per_epoch",
    "start_time",
    "resume_from_checkpoint",
    "epochs_trained",
    "steps_trained_in_current_epoch",
)
_WAY_TO_LOOP = ("train", "_inner_training_loop", "_run_epoch")
_FROM_FTRAIN = "ftrain"  # in place of a checkpoint's path, which Trainer needs to skip batches
_BEFORE_UPDATE = ("on_step_begin", "on_substep_end", "on_pre_optimizer_step")


class HuggingFaceAdapter:
    """Drives one Hugging Face ``Trainer``.  Raises SessionError for unsupported settings."""

    def __init__(self, trainer: Any, attachment: Attachment) -> None:
        self._trainer, self._driver = trainer, attachment.driver
        self._module = sys.modules["transformers.trainer"]
        self._progress = TrainerProgress(trainer)
        self._epoch_offset = 0  # Trainer's loop counts from 0 in a resumed run too
        self._own_epochs = 0  # of that loop
        self._steps_in_epoch = 0
        self._told_to_stop = False  # and not out of epochs
        self._step_ended = False  # Trainer has counted the newest update
        self._epoch_ended = False  # after its last batch, and until the next epoch's first
        self._delayed_stops: list[str] = []  # flags of TrainerControl, until the step's update
        self._patches = Patches()
        self._no_update = Patches()  # at the end of a skipped step
        self._grad_norm: Any = None  # of the newest trained step, with diloco.own_pace
        self._own_loop = OwnLoopWatch("transformers", [(trainer, _WAY_TO_LOOP)])
        _require_supported(trainer, self._module.Trainer)

    def __call__(self, train: _Call, /, *arguments: Any, **named: Any) -> Any:
        """Run ``trainer.train()``."""
        trainer, driver = self._trainer, self._driver
        driver.require_unused("train")
        _require_supported(trainer, self._module.Trainer)
        if named.get("trial", arguments[1] if len(arguments) > 1 else None) is not None:
            raise SessionError(
                "hyperparameter_search() is not supported: start each trial with its own "
                "`ftrain launch --run-dir DIR`"
            )
        self._describe(driver.call)
        self._own_loop.watch()
        try:
            result = self._train(train, *arguments, **named)
        finally:
            self._own_loop.close()
        self._own_loop.returned()
        return result

    def _train(self, train: _Call, /, *arguments: Any, **named: Any) -> Any:
        trainer, driver = self._trainer, self._driver
        with self._patches as patches:
            patches.callback(driver.close)
            patches.callback(self._no_update.close)
            if driver.accumulation:
                set_up_huggingface(trainer, driver.accumulation, patches)
                self._progress.constant_batch = True
            if driver.group is not None:
                require_supported_in_group(trainer)
                join_trainer(trainer, driver.group, patches)
                if driver.group.own_pace:
                    patches.wrap(trainer, "_get_grad_norm", self._get_grad_norm)
            else:
                driver.files.follow_huggingface(trainer, patches)
            patches.wrap(trainer, "set_initial_training_values", self._initial_values)
            patches.wrap(trainer.callback_handler, "on_train_begin", self._on_train_begin)
            patches.wrap(trainer.callback_handler, "on_step_end", self._on_step_end)
            patches.wrap(trainer.callback_handler, "on_epoch_end", self._on_epoch_end)
            if driver.environment.config.recovery.in_place:
                patches.wrap(trainer.callback_handler, "call_event", self._call_event)
            patches.wrap(trainer, "training_step", self._training_step)
            if hasattr(trainer, "_track_num_input_tokens"):
                patches.wrap(trainer, "_track_num_input_tokens", self._track_tokens)
            patches.wrap(trainer, "_evaluate", driver.evaluate)
            patches.wrap(trainer, "evaluate", self._timed_evaluate)
            patches.wrap(trainer, "_save_checkpoint", self._save_checkpoint)
            patches.wrap(trainer, "_run_epoch", self._run_epoch)
            patches.wrap(trainer, "_finalize_training", self._finalize_training)
            patches.enter_context(on_clean_exit(self._exit))
            if not driver.will_resume():
                return train(*arguments, **named)
            self._ignore_checkpoint_of_subclass(patches)
            return self._without_checkpoint(train, *arguments, **named)

    def _exit(self) -> None:
        self._driver.exit(step_complete=self._step_ended, epoch_done=self._epoch_ended)

    def _describe(self, call: TrainerCall) -> None:
        args = self._trainer.args
        call.limits = (
            [args.max_steps, None] if args.max_steps > 0 else [None, args.num_train_epochs]
        )
        call.limit_names = ("max_steps", "num_train_epochs")
        call.seed, call.batch = str(args.seed), str(args.per_device_train_batch_size)
        call.settings = dict(vars(args))
        call.datasets, call.skips_checkpoint = [self._trainer.train_dataset], False

    def _without_checkpoint(self, train: _Call, /, *arguments: Any, **named: Any) -> Any:
        """Call ``train`` without Trainer's checkpoint, which may be half written or deleted."""
        name, given = "resume_from_checkpoint", None
        if name in named:
            given, named[name] = named[name], None
        elif arguments and next(iter(inspect.signature(train).parameters), "") == name:
            given, arguments = arguments[0], (None, *arguments[1:])
        self._driver.call.skips_checkpoint |= bool(given)
        if given and self._driver.group is not None:
            self._driver.group.checkpoint = given
        return train(*arguments, **named)

    def _ignore_checkpoint_of_subclass(self, patches: Patches) -> None:
        """An override of ``train()`` may choose a checkpoint itself, and pass it to ``super()``."""

        def train(original: Any, trainer: Any, /, *arguments: Any, **named: Any) -> Any:
            if trainer is self._trainer:
                return self._without_checkpoint(original.__get__(trainer), *arguments, **named)
            return original(trainer, *arguments, **named)

        patches.wrap(self._module.Trainer, "train", train)

    def _initial_values(self, compute: _Call, args: Any, *more: Any, **named: Any) -> Any:
        values = compute(args, *more, **named)
        self._own_epochs = values[0]
        if args.max_steps <= 0:
            self._driver.call.epoch_steps = values[1]
        return values

    def _on_train_begin(self, hook: _Call, args: Any, state: Any, control: Any, **more: Any) -> Any:
        trainer, driver = self._trainer, self._driver
        if not hasattr(trainer, "_tr_loss"):  # which the inherited loop has just set
            raise self._own_loop.refusal()
        driver.limits = [state.max_steps]
        driver.next_step = self._next_step
        driver.ends_in_steps = may_exit(trainer.callback_handler.callbacks, _BEFORE_UPDATE)
        if driver.group is not None:  # the Session is about to look at the data
            _create_collator_generator(trainer)
        driver.open(
            self._progress,
            args.world_size,
            state.global_step,
            [trainer, *stateless_callbacks(trainer)],
            subclass_of(trainer),
            model=trainer.model_wrapped,
            optimizer=trainer.optimizer,
            scheduler=trainer.lr_scheduler,
            total_steps=state.max_steps,
        )
        state.max_steps = driver.moved_limit or state.max_steps
        if driver.group is None and _completes_steps(trainer):
            driver.completes_steps = True
            self._patches.wrap(trainer.callback_handler, "on_substep_end", self._on_substep_end)
        self._progress.earlier_output = driver.earlier_output
        if (driver.saved is not None or driver.discarding) and args.eval_on_start:
            args.eval_on_start = False
            self._patches.callback(setattr, args, "eval_on_start", True)
        control = hook(args, state, control, **more)
        if driver.extended:
            loader = self._load_position(trainer.callback_handler.train_dataloader)
            if hasattr(loader, "set_epoch"):
                loader.set_epoch(self._progress.epoch)
            self._resume()
            self._epoch_offset = self._progress.epoch + 1
        elif driver.saved is not None:
            self._epoch_offset = self._progress.epoch
        return control

    def _next_step(self) -> trainer_work.NextStep:
        args, state = self._trainer.args, self._trainer.state
        ends_epoch = self._steps_in_epoch - self._batches_done() <= args.gradient_accumulation_steps
        return next_steps.of_huggingface(args, state, self._progress.epoch, ends_epoch=ends_epoch)

    def _timed_evaluate(self, evaluate: _Call, /, *arguments: Any, **named: Any) -> Any:
        """A callback may call it at a period of its own, and with other data than Trainer does."""
        call = partial(evaluate, *arguments, **named)
        if not self._driver.is_open:
            return call()
        return trainer_work.evaluate(self._driver.lifecycle, call, "trainer.evaluate()")

    def _save_checkpoint(self, save: _Call, /, *arguments: Any, **named: Any) -> Any:
        driver = self._driver
        state = self._trainer.state
        result = driver.save(save, *arguments, **named)
        if driver.is_open and state.global_step and state.best_global_step == state.global_step:
            driver.best.saved(driver.lifecycle, f"checkpoint-{state.global_step}")
        return result

    def _call_event(self, call: _Call, *arguments: Any, **named: Any) -> Any:
        return self._trainer.control if self._driver.discarding else call(*arguments, **named)

    def _run_epoch(self, run_epoch: _Call, **given: Any) -> None:
        self._own_loop.entered()
        self._run_recoverable(run_epoch, **given)
        # After a resize, max_steps may need more epochs than Trainer has counted on.
        is_last = given["epoch"] + 1 == self._own_epochs
        while is_last and not self._trainer.control.should_training_stop:
            self._epoch_offset += 1
            self._run_recoverable(run_epoch, **given | {"resume_from_checkpoint": None})

    def _run_recoverable(self, run_epoch: _Call, **given: Any) -> None:
        with self._driver.recoverable():
            while True:
                with suppress(RolledBack):
                    self._train_epoch(run_epoch, **given)
                    return self._driver.end_epoch()
                self._trainer.control = type(self._trainer.control)()

    def _train_epoch(self, run_epoch: _Call, **given: Any) -> None:
        trainer, driver, progress = self._trainer, self._driver, self._progress
        epoch, loader = given["epoch"] + self._epoch_offset, given["train_dataloader"]
        self._steps_in_epoch = given["steps_in_epoch"]
        if driver.complete:
            assert driver.saved is not None
            if not driver.saved["ended"]:
                self._warn_of_other_end(None)
            ended = driver.saved["ended"]
            self._told_to_stop = not ended or bool(ended.get("paused"))
            driver.resume()
            trainer.control.should_training_stop = True
            return
        driver.before_start_hooks()
        if driver.saved is not None:
            loader = self._load_position(loader)
            done = self._batches_done()
            self._require_whole_steps(done)
            given |= self._plan_end(done)
            checkpoint = progress.random_from or (_FROM_FTRAIN if done else None)
        else:
            first = given["epoch"] == given["epochs_trained"]
            checkpoint = given["resume_from_checkpoint"] if first else None
            done = given["steps_trained_in_current_epoch"] if checkpoint else 0
            progress.epoch, progress.skipped = epoch, done
            progress.random_from = str(checkpoint) if done else None
            loader = self._use(self._skipping(loader, done))
        given |= {
            "epoch": epoch,
            "epochs_trained": epoch,
            "train_dataloader": _Batches(loader, lambda: self._iterate(epoch)),
            "start_time": progress.start_time(given["start_time"]),
            "resume_from_checkpoint": checkpoint,
            "steps_trained_in_current_epoch": done,
        }
        with Patches() as patches:
            if done:
                self._leave_skipping_to_us(patches)
            run_epoch(**given)
        self._told_to_stop = trainer.control.should_training_stop
        if epoch + 1 >= trainer.state.num_train_epochs:
            self._told_to_stop &= not self._epoch_done()
            trainer.control.should_training_stop = True

    def _leave_skipping_to_us(self, patches: Patches) -> None:
        """Have Trainer count from the middle of the epoch, but neither skip nor load anything."""
        trainer = self._trainer

        def load_rng_state(load: _Call, checkpoint: str) -> None:
            if checkpoint != _FROM_FTRAIN:
                load(checkpoint)
            self._progress.random_from = None

        if hasattr(trainer, "get_resumed_dataloader"):
            patches.wrap(trainer, "get_resumed_dataloader", lambda _, loader, *__, **___: loader)
        else:
            patches.wrap(self._module, "skip_first_batches", lambda _, loader, __: loader)
        patches.wrap(trainer, "_load_rng_state", load_rng_state)
        patches.callback(setattr, trainer.args, "ignore_data_skip", trainer.args.ignore_data_skip)
        trainer.args.ignore_data_skip = False

    def _iterate(self, epoch: int) -> Iterator[Any]:
        driver = self._driver
        assert driver.position is not None
        if driver.saved is not None:
            self._resume()
        else:
            driver.position.open_epoch(epoch)
        return _Draws(driver)

    def _resume(self) -> None:
        self._driver.resume(self._progress.start_evaluation_workers)

    def _load_position(self, loader: Any) -> Any:
        driver = self._driver
        loader = self._use(self._skipping(loader, self._progress.skipped))
        assert driver.position is not None
        assert driver.saved is not None
        driver.position.load(driver.saved["data"])
        return loader

    def _skipping(self, loader: Any, batches: int) -> Any:
        """The loader as Trainer makes it when it resumes from a checkpoint of its own."""
        if not batches:
            return loader
        skip = getattr(self._trainer, "get_resumed_dataloader", self._module.skip_first_batches)
        return skip(loader, batches)

    def _use(self, loader: Any) -> Any:
        driver, args = self._driver, self._trainer.args
        loader = loader if driver.group is None else driver.group.epoch
        if driver.position is None or driver.position.data is not loader:
            _create_collator_generator(self._trainer)
            place = args.process_index, args.world_size
            size = loader.batch_size if isinstance(loader, DataLoader) else None
            driver.position = open_prepared(loader, None, *place) or WrappedPosition(
                loader, loader, None, *place, size or 1
            )
            driver.position.sets_epoch = False
            driver.position.multiple = args.gradient_accumulation_steps
        return loader

    def _batches_done(self) -> int:
        position = self._driver.position
        return self._progress.skipped + (position.offset if position is not None else 0)

    def _require_whole_steps(self, done: int) -> None:
        assert self._driver.saved is not None
        now = self._trainer.args.gradient_accumulation_steps
        before = self._driver.saved["framework"]["accumulation"]
        if now != before and done % now:
            raise StateError(
                f"the saved run is {done} batches into an epoch, which is not a whole number of "
                f"steps with gradient_accumulation_steps={now}: resume with {before}"
            )

    def _plan_end(self, batches_done: int) -> dict[str, int]:
        """Trainer turns its limit into steps and epochs as if all had this launch's size.

        Returns the arguments of this epoch that have to change.
        """
        args, state = self._trainer.args, self._trainer.state
        sizes = self._driver.lifecycle.run.sizes
        if args.max_steps <= 0 and sizes.resize is not None:
            state.max_steps = self._last_step(self._epochs_done(batches_done))
            self._driver.end_at(state.max_steps)
        elif args.max_steps <= 0:
            self._warn_of_other_end(batches_done)
        elif sizes.size.resized:
            accumulation = args.gradient_accumulation_steps
            steps = batches_done // accumulation + state.max_steps - state.global_step
            if self._own_epochs == sys.maxsize:  # a stream, which it would end at max_steps batches
                self._steps_in_epoch = max(self._steps_in_epoch, steps * accumulation)
                return {
                    "steps_in_epoch": self._steps_in_epoch,
                    "num_update_steps_per_epoch": self._steps_in_epoch // accumulation,
                }
            epochs = math.ceil(steps / math.ceil(self._steps_in_epoch / accumulation))
            state.num_train_epochs = max(state.num_train_epochs, self._progress.epoch + epochs)
        return {}

    def _epochs_done(self, batches_done: int) -> float:
        return self._progress.epoch + batches_done / self._steps_in_epoch

    def _last_step(self, epochs_done: float) -> int:
        """The step with which ``num_train_epochs`` are complete."""
        args = self._trainer.args
        epoch_steps = math.ceil(self._steps_in_epoch / args.gradient_accumulation_steps)
        left = math.ceil((args.num_train_epochs - epochs_done) * epoch_steps - 1e-6)
        return int(self._trainer.state.global_step + left)

    def _warn_of_other_end(self, batches_done: int | None) -> None:
        """Warn if an edit of the batch size has moved the end of the epochs from ``max_steps``.

        ``batches_done``: of the current epoch; None: no step is left.
        """
        saved, args, state = self._driver.saved, self._trainer.args, self._trainer.state
        before = saved["framework"].get("global_batch") if saved else None
        if args.max_steps > 0 or self._driver.group or before in (None, global_batch(args)):
            return
        epoch_steps = math.ceil(self._steps_in_epoch / args.gradient_accumulation_steps)
        done = state.epoch if batches_done is None else self._epochs_done(batches_done)
        needed = self._last_step(done)
        end = done + max(0, state.max_steps - state.global_step) / epoch_steps
        remedy = f"keep ranks × batch size × accumulation at {before}"
        effect = f"at step {needed}, before the end of its schedule at step {state.max_steps}"
        if needed > state.max_steps:
            effect = f"at epoch {end:.2f} of {args.num_train_epochs:g}, without the other samples"
            remedy += f", or set max_steps={needed}"
        if needed != state.max_steps:
            self._driver.lifecycle.warn(
                f"warning: the global batch size is {global_batch(args)}, and was {before}, so "
                f"training will end {effect}: {remedy}"
            )

    def _training_step(self, training_step: _Call, *arguments: Any, **named: Any) -> Any:
        self._driver.before_batch()
        self._step_ended = self._epoch_ended = False
        if self._driver.skipping:
            if self._trainer.accelerator.sync_gradients:
                self._leave_out_update()
            return torch.zeros_like(self._trainer._tr_loss)
        loss = training_step(*arguments, **named)
        self._driver.add_loss(loss)
        return loss

    def _track_tokens(self, track: _Call, *arguments: Any, **named: Any) -> None:
        """Trainer would warn of a skipped step's empty batch."""
        if not self._driver.skipping:
            track(*arguments, **named)

    def _get_grad_norm(self, compute: _Call, *arguments: Any, **named: Any) -> Any:
        self._grad_norm = compute(*arguments, **named)
        return self._grad_norm

    def _leave_out_update(self) -> None:
        """Turn off what Trainer does between a step's last batch and ``on_step_end``."""
        trainer, wrap = self._trainer, self._no_update.wrap
        for owner, name in (
            (trainer, "_clip_grad_norm"),
            (trainer.optimizer, "step"),
            (trainer.lr_scheduler, "step"),
        ):
            wrap(owner, name, lambda *_, **__: None)
        wrap(trainer, "_get_grad_norm", lambda *_, **__: self._grad_norm)  # for the log
        for name in ("on_pre_optimizer_step", "on_optimizer_step"):
            wrap(trainer.callback_handler, name, lambda *_, **__: trainer.control)

    def _on_substep_end(self, hook: _Call, *arguments: Any, **named: Any) -> Any:
        """A stop from a signal handler or a thread takes effect as if it had come later."""
        control = hook(*arguments, **named)
        for flag in ("should_training_stop", "should_epoch_stop"):
            if getattr(control, flag):
                setattr(control, flag, False)
                self._delayed_stops.append(flag)
        return control

    def _apply_delayed_stops(self) -> None:
        while self._delayed_stops:
            setattr(self._trainer.control, self._delayed_stops.pop(), True)

    def _on_step_end(self, hook: _Call, *arguments: Any, **named: Any) -> Any:
        self._apply_delayed_stops()
        self._step_ended = True
        if self._driver.skipping:
            self._no_update.close()
            self._progress.leave_out_step()
            self._driver.end_skip()
        else:
            self._driver.pause()
        return hook(*arguments, **named)

    def _on_epoch_end(self, hook: _Call, args: Any, state: Any, control: Any, **more: Any) -> Any:
        self._apply_delayed_stops()  # a stream has ended within the step
        self._epoch_ended = self._epoch_done()
        stops = control.should_training_stop and state.global_step < state.max_steps
        if stops and not self._epoch_done():
            self._driver.interrupt_epoch()
        return hook(args, state, control, **more)

    def _epoch_done(self) -> bool:
        position = self._driver.position
        exhausted = position is not None and position.exhausted
        return exhausted or self._batches_done() >= self._steps_in_epoch

    def _finalize_training(self, finalize: _Call, trial: Any, samples: int, start: float) -> Any:
        state = self._trainer.state
        below_limit = self._told_to_stop and state.global_step < state.max_steps
        best = BestModel(self._trainer)
        selects = self._trainer.args.metric_for_best_model is not None
        self._driver.finish(
            epoch_done=self._epoch_done(),
            below_limit=below_limit,
            complete_best=best.complete if selects else None,
        )
        self._patches.close()  # callbacks may save the arguments
        self._progress.correct_total_loss()
        self._own_loop.watch()
        with Patches() as patches:
            best.follow_loading(patches)
            return finalize(trial, samples, self._progress.start_time(start))


class _Batches:
    """Stands in for the training DataLoader during one epoch."""

    def __init__(self, loader: Any, iterate: Callable[[], Iterator[Any]]) -> None:
        self._loader, self._iterate = loader, iterate

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        return self._iterate()


class _Draws:
    """Unlike a generator, it still ends a step when it is asked again after its end."""

    def __init__(self, driver: StepDriver) -> None:
        self._driver = driver

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        batch = self._driver.next_batch()
        # Trainer counts a batch's labels with a collective.  One rank may lack its batch in a
        # skipped step, so none has one.
        return {} if self._driver.skipping else batch


def _completes_steps(trainer: Any) -> bool:
    """Whether to delay stops between batches, so that extra state need not be read in advance.

    A subclass or a callback that runs there may stop in order to prevent the update.
    """
    hooks = (
        getattr(getattr(callback, name, None), "__qualname__", "")
        for callback in trainer.callback_handler.callbacks
        for name in ("on_step_begin", "on_substep_end")
    )
    return (
        type(trainer).__module__.startswith(("transformers.", "trl."))
        and all(hook.startswith("TrainerCallback.") for hook in hooks)
        and any(map(has_extra_state, trainer.model.modules()))
    )


def _create_collator_generator(trainer: Any) -> None:
    """A masking collator with a seed creates its generator at the first batch: too late for it to
    be found and restored."""
    collator = trainer.data_collator
    seeded = getattr(collator, "seed", None) and hasattr(collator, "create_rng")
    if seeded and collator.generator is None and not trainer.args.dataloader_num_workers:
        collator.create_rng()


def _require_supported(trainer: Any, base: Any) -> None:
    args = trainer.args
    require_supported(trainer.accelerator.state)
    optimizer = str(getattr(args.optim, "value", args.optim))
    loop = inspect.signature(getattr(base, "_run_epoch", lambda: None)).parameters
    refusals = {
        "auto_find_batch_size": (
            args.auto_find_batch_size,
            "turn it off. If memory runs out, halve per_device_train_batch_size and double "
            "gradient_accumulation_steps, which continues the run",
        ),
        f"optim={optimizer!r}, which updates weights during backward,": (
            optimizer.endswith(("lomo", "_layerwise")),
            "choose another optimizer",
        ),
        "DataParallel over several GPUs": (args.n_gpu > 1, "launch one process per GPU"),
        "the training loop of this version of transformers": (
            not loop.keys() >= set(_EPOCH_ARGUMENTS),
            "install an earlier one",
        ),
    }
    for what, (used, remedy) in refusals.items():
        if used:
            raise SessionError(f"{what} is not supported by ftrain.attach(): {remedy}")
