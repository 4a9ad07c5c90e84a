"""Which steps of a run belong to which of its program's trainers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from ftrain.comms.errors import FtrainError
from ftrain.launch.common.checkpoint_location import versions_folder
from ftrain.runtime.extensions.experiment.records import several_trainers


@dataclass(frozen=True, slots=True)
class TrainerStatus:
    """A trainer's share of the run's steps.  One that continues after another has two."""

    number: int
    name: str
    output: str  # its folder
    first_step: int  # that the run had completed when it began
    last_step: int  # -1: it may go on
    finished: bool
    checkpoint_step: int  # of its pinned checkpoint; -1: none
    step_offset: int = 0  # the run's step minus its own

    def __str__(self) -> str:
        steps = f"from step {self.first_step} of the run"
        if self.last_step >= 0:
            steps = f"steps {self.first_step} to {self.last_step} of the run"
        if self.checkpoint_step >= 0:
            steps += f", pinned checkpoint at step {self.checkpoint_step}"
        return f"{self.name}: {'finished' if self.finished else 'unfinished'}, {steps}"


def trainer_at(trainers: Sequence[TrainerStatus], step: int) -> TrainerStatus | None:
    """The trainer that has brought the run to ``step``."""
    return next((one for one in reversed(trainers) if one.first_step < step), None)


def trainers_of(run_dir: Path) -> tuple[TrainerStatus, ...]:
    """The run's trainers, oldest first; empty for a program with one trainer."""
    try:
        records = several_trainers(versions_folder(run_dir))
    except FtrainError:
        return ()  # never launched, or another user's
    return tuple(
        TrainerStatus(
            one.number,
            one.name,
            one.identity.output,
            one.first_step,
            one.last_step,
            one.ended,
            one.checkpoint[1] if one.checkpoint else -1,
            one.offset,
        )
        for one in records
    )
