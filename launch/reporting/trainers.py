"""Which stored steps of a run directory belong to which of its runs and trainers."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError
from ftrain.comms.files.background import briefly
from ftrain.launch.common.checkpoints.checkpoint_location import versions_folder
from ftrain.launch.common.checkpoints.direct_uploads import read_in_bucket
from ftrain.launch.common.output.step_numbers import StepNumbers
from ftrain.runtime.extensions.experiment.records import Record, read_trainers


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
    changes: tuple[str, ...] = ()  # that it has continued through, in words

    @property
    def short_name(self) -> str:
        """``run 2`` or ``trainer 2``."""
        return self.name.partition(" (")[0]

    def __str__(self) -> str:
        first = self.first_step - self.step_offset
        steps = f"from step {first}"
        stored = str(self.first_step)
        if self.last_step >= 0:
            steps = f"steps {first} to {self.last_step - self.step_offset}"
            stored += f" to {self.last_step}"
        if self.step_offset:
            steps += f" (stored as {stored})"
        if self.checkpoint_step >= 0:
            steps += f", checkpoint {self.checkpoint_step} is pinned"
        return f"{self.name}: {'finished' if self.finished else 'unfinished'}, {steps}"


def trainer_lines(trainers: Sequence[TrainerStatus]) -> list[str]:
    """A line for each run or trainer, about its newest steps, and one for each of its changes."""
    lines = []
    for one in {one.number: one for one in trainers}.values():
        lines += [str(one), *(f"  {clause}" for clause in one.changes)]
    return lines


def trainer_at(trainers: Sequence[TrainerStatus], step: int) -> TrainerStatus | None:
    """The trainer that has brought the run to ``step``."""
    return next((one for one in reversed(trainers) if one.first_step < step), None)


def step_text(trainers: Sequence[TrainerStatus], step: int) -> str:
    """The stored ``step`` as ``step 7``; among several runs or trainers, ``step 7 of run 2``."""
    if (one := trainer_at(trainers, step)) is None:
        return f"step {step}"
    return f"step {step - one.step_offset} of {one.short_name}"


def step_numbers(trainers: Sequence[TrainerStatus]) -> StepNumbers:
    """The conversion of stored steps, as far as ``trainers`` reach."""
    return StepNumbers((one.first_step, one.step_offset) for one in trainers)


def read_step_numbers(run_dir: str) -> StepNumbers:
    """A run directory's conversion of steps; none if its file system does not answer at once."""
    return briefly(lambda: step_numbers(trainers_of(Path(run_dir))), StepNumbers())


def trainers_of(run_dir: Path) -> tuple[TrainerStatus, ...]:
    """The directory's runs and trainers, oldest first; empty if it has only one."""
    return trainers_in(records_of(run_dir))


def trainers_in(records: Sequence[Record]) -> tuple[TrainerStatus, ...]:
    """What the commands show of the records; empty for a single one, which needs no label."""
    return tuple(map(trainer_status, records)) if len(records) > 1 else ()


def records_of(run_dir: Path) -> list[Record]:
    """The directory's records, oldest first, without the pins that the user has removed."""
    try:
        store = DurableStore(versions_folder(run_dir))
        records = read_trainers(store.directory)
        # A job that uploads directly has its pins in the bucket.
        is_local = len(records) > 1 and read_in_bucket(store.directory) is None
        return with_pins(records, store.pinned()) if is_local else records
    except FtrainError:
        return []  # never launched, or another user's


def with_pins(records: Iterable[Record], pinned: Collection[VersionKey]) -> list[Record]:
    """The records, with only those of their checkpoints that are ``pinned``."""
    return [one if one.checkpoint in pinned else replace(one, checkpoint=None) for one in records]


def trainer_status(record: Record) -> TrainerStatus:
    """What the commands show of a record."""
    return TrainerStatus(
        record.number,
        record.name,
        record.identity.output,
        record.first_step,
        record.last_step,
        record.ended,
        record.checkpoint[1] if record.checkpoint else -1,
        record.offset,
        tuple(record.history()),
    )
