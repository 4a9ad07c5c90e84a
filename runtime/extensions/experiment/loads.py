"""Tells whether a launch asks its trainer for another load than the run's state.  No I/O.

Once a run has state, ftrain leaves out the load of Megatron's or torchtitan's own checkpoint.  So
it has to notice what their users say to that load: with a new option, or by making an earlier
checkpoint the one to resume from.  An option that the run has already had was for its first load.
"""

from __future__ import annotations

from collections.abc import Iterable

from ftrain.runtime.extensions.experiment.differences import (
    LOAD_FOLDER,
    LOAD_OPTION,
    START_STEP,
    START_WEIGHTS,
    Difference,
)
from ftrain.runtime.extensions.experiment.facts import Situation
from ftrain.runtime.extensions.experiment.records import OwnCheckpoint


def is_of_load(one: Difference) -> bool:
    """Whether it is a setting of the trainer's load."""
    return one.name in (START_WEIGHTS, START_STEP, LOAD_FOLDER) or one.name.startswith(LOAD_OPTION)


def asks_nothing_new(one: Difference, *, loads_output: bool) -> bool:
    """Whether a setting of the load is gone, or an earlier version has not recorded it.

    Args:
        loads_output: the folder to load is the saved run's output, as in a chain of jobs.
    """
    is_own_folder = loads_output and one.name == LOAD_FOLDER
    return is_of_load(one) and (one.after == "None" or not one.in_both or is_own_folder)


def instructions(found: Iterable[Difference], situation: Situation) -> tuple[Difference, ...]:
    """The differences that the trainer's load would act on."""
    # A trainer reads its pretrained checkpoint only while it has none of its own.
    lacks_own = situation.own_checkpoint == OwnCheckpoint()
    return tuple(
        one for one in found if is_of_load(one) and (lacks_own or one.name != START_WEIGHTS)
    )


def going_back(seen: OwnCheckpoint | None, situation: Situation) -> tuple[str, bool]:
    """Whether the trainer would resume from before the checkpoint that the run has ``seen`` last.

    Returns that in words, or "", and whether somebody has surely set it back: the checkpoint's
    files are those of then, and were chosen since.  A stale copy of the folder has only older
    times, or only newer ones.  An interrupted asynchronous save leaves the times as they were.
    """
    now = situation.own_checkpoint
    if seen is None or now is None or situation.restart or not situation.is_newest:
        return "", False
    if not 0 <= now.step <= seen.step or now.step >= situation.own_step:
        return "", False
    is_chosen = 0 < now.written_ns <= seen.chosen_ns < now.chosen_ns
    # The tracker of an asynchronous or final save is written after the run has looked at it.
    if now.step == seen.step and not (is_chosen and now.has_tracker):
        return "", False
    if seen.step > situation.own_step and not is_chosen:  # that one was not of the run's past
        return "", False
    return f"the trainer's own checkpoint has gone back to step {now.step}", is_chosen
