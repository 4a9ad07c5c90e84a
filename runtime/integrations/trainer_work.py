"""Takes snapshots around a trainer's evaluations and around its own checkpoints.

Both belong to the step whose update they follow, and only a step boundary can be saved.  So an
adapter says at each boundary what the next step will do, and that boundary gets the snapshot.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from ftrain.comms.monitoring.telemetry import Word
from ftrain.runtime.step.lifecycle import StepLifecycle
from ftrain.runtime.step.status import Stage

_EVALUATION = "the trainer's evaluation"
_CHECKPOINT = "the trainer's checkpoint"


class NextStep(NamedTuple):
    """What the trainer may do in the step that is about to begin."""

    evaluates: bool = False
    saves: bool = False


def prepare_for(lifecycle: StepLifecycle, step: NextStep) -> None:
    """On all ranks, before a step is ended: request a snapshot if the next ``step`` needs one.

    Even a quick save does, since its files are complete before the snapshot that follows it.
    """
    if step.evaluates:
        lifecycle.run.long_work.catch_up()  # it may have taken longer on another rank
    if step.saves or (step.evaluates and not evaluation_is_short(lifecycle)):
        lifecycle.generation.backend.request_snapshot()


def evaluation_is_short(lifecycle: StepLifecycle) -> bool:
    """Whether a stop is known to be able to wait for the trainer's evaluation."""
    return lifecycle.run.long_work.is_short(_EVALUATION)


def evaluate(lifecycle: StepLifecycle, call: Callable[[], Any], name: str = _EVALUATION) -> Any:
    """Run an evaluation, and remember how long it took."""
    with lifecycle.run.long_work.doing(name, lifecycle.run.step):
        return call()


def save(lifecycle: StepLifecycle, call: Callable[[], Any]) -> Any:
    """Have the trainer write its own checkpoint, and see that no restart goes back behind it."""
    with lifecycle.run.long_work.doing(_CHECKPOINT, lifecycle.run.step):
        result = call()
    follow_save(lifecycle)
    return result


def follow_save(lifecycle: StepLifecycle) -> None:
    """The trainer has saved: protect this step against the loss of a rank, a node or the job."""
    if lifecycle.stage not in (Stage.IN_STEP, Stage.BETWEEN_STEPS):
        return
    generation = lifecycle.generation
    generation.page[Word.FIRM_STEP] = lifecycle.run.step + lifecycle.updated
    generation.backend.request_snapshot(parity=True)
    settings = generation.environment.config.checkpoint
    if settings.enabled and not settings.every_steps:  # else the user has chosen the steps
        lifecycle.request_checkpoint()
