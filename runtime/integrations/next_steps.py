"""Reads from a trainer's settings whether its next step evaluates or saves."""

from __future__ import annotations

import math
import time
from typing import Any

from ftrain.runtime.integrations.trainer_work import NextStep
from ftrain.snapshot.protocol.schedule import crossed

# Work that is due at a time is expected from this long before it, since step times vary.
_LEAD_STEPS = 2
_LEAD_S = 0.25


def of_huggingface(args: Any, state: Any, epoch: int, *, ends_epoch: bool) -> NextStep:
    """As Trainer's ``DefaultFlowCallback`` will decide.  ``epoch`` counts from 0."""
    step = state.global_step + 1
    is_last = step >= state.max_steps

    def is_due(strategy: str, every: int) -> bool:
        if strategy == "steps":
            return is_last or crossed(every, step - 1, step)
        return strategy == "epoch" and (is_last or ends_epoch)

    progress = step if args.eval_strategy == "steps" else epoch + 1
    evaluates = is_due(args.eval_strategy, state.eval_steps) and args.eval_delay <= progress
    if args.save_strategy == "best":
        return NextStep(evaluates, saves=evaluates)
    return NextStep(evaluates, is_due(args.save_strategy, state.save_steps))


def of_lightning(trainer: Any, checkpoints: list[Any], batches: int, step_s: float) -> NextStep:
    """As Lightning and its ``ModelCheckpoint`` objects will decide in the next ``batches``."""
    left = trainer.num_training_batches - trainer.fit_loop.epoch_loop.batch_progress.current.ready
    soon_s = time.monotonic() + _LEAD_STEPS * step_s + _LEAD_S
    validates = _validates(trainer, min(batches, left), soon_s)
    step = trainer.global_step
    updates = len(trainer.optimizers)  # each counts as a step
    ends_epoch = left <= batches or 0 <= trainer.max_steps <= step + updates

    def saves(callback: Any) -> bool:
        if crossed(callback._every_n_train_steps, step, step + updates):
            return True
        interval = callback._train_time_interval
        if interval is not None and callback._last_time_checked is not None:
            return bool(soon_s >= callback._last_time_checked + interval.total_seconds())
        epoch = trainer.current_epoch
        return (ends_epoch or validates) and crossed(callback._every_n_epochs, epoch, epoch + 1)

    return NextStep(validates, any(map(saves, checkpoints)))


def _validates(trainer: Any, batches: int, soon_s: float) -> bool:
    loop = trainer.fit_loop.epoch_loop
    if not loop._should_check_val_epoch():
        return False
    if (interval_s := getattr(trainer, "_val_check_time_interval", None)) is not None:
        return bool(soon_s >= trainer._last_val_time + interval_s)
    every = trainer.val_check_batch
    done = loop.batch_progress.current.ready
    if every == math.inf:  # a stream, which is validated at its end
        limit = trainer.limit_train_batches
        return isinstance(limit, int) and crossed(limit, done, done + batches)
    if trainer.check_val_every_n_epoch is None:
        done = loop.batch_progress.total.ready
    return crossed(every, done, done + batches)


def of_torchtitan(trainer: Any, checkpointer: Any, step: int) -> NextStep:
    """As torchtitan will decide after the update of ``step``, which counts from 1."""
    validator = getattr(trainer, "validator", None)
    should_save = getattr(checkpointer, "_should_save", None)
    is_last = step == trainer.config.training.steps
    return NextStep(
        evaluates=validator is not None and validator.should_validate(step),
        saves=should_save is not None and should_save(step, is_last),
    )
