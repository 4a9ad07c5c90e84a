"""Compares the step traces of two runs of a script, and finds where they first differ."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum

# Beside a run's traces:
BEGAN_FILE = "began"  # it has the time of the first step
READS_FILE = "reads"  # the paths of the first run's output that the set-up has read, NUL-terminated


class Component(StrEnum):
    """The kinds of things that are compared."""

    BATCH = "batch"
    RNG = "rng"
    HYPERPARAMETER = "hyperparameter"
    TENSOR = "tensor"  # a parameter, or optimizer state
    BUFFER = "buffer"
    OBJECT = "object"
    USER = "state"
    STEPS = "steps"  # only one of the runs has the step


@dataclass(frozen=True, slots=True)
class TraceRecord:
    """One rank's digests before or after one step."""

    step: int
    point: int  # counts the records of the step, which may begin more than once
    rank: int
    after: bool
    epoch: int
    resumed_at: int  # the step from which this process started
    digests: tuple[tuple[Component, str, str], ...]  # kind, name, digest
    partial: bool = False  # some components were not looked at

    @property
    def key(self) -> tuple[int, int, int]:
        """Equal for records that must agree; sorts them by time."""
        return self.step, self.point, self.rank


@dataclass(frozen=True, slots=True)
class Difference:
    """A component that differs before or ``after`` a step."""

    step: int
    rank: int
    after: bool
    component: Component
    name: str

    @property
    def subject(self) -> str:
        """The component, in words."""
        return {
            Component.BATCH: "the batch",
            Component.RNG: f"the {self.name} RNG state",
            Component.OBJECT: f"the registered object {self.name!r}",
            Component.STEPS: "the number of steps",
        }.get(self.component, self.name)


def differences(
    reference: Sequence[TraceRecord], other: Sequence[TraceRecord]
) -> Iterator[Difference]:
    """Every difference, earliest first.  A step that was recomputed must agree both times."""
    expected = {record.key: record for record in reference}
    shared = expected.keys() & {record.key for record in other}
    missing = [record for record in reference if record.key not in shared]
    for record in sorted([*other, *missing], key=lambda record: record.key):
        where = record.step, record.rank, record.after
        if record.key not in shared or expected[record.key].after != record.after:
            yield Difference(*where, Component.STEPS, "")
            continue
        ours, theirs = (
            {(kind, name): digest for kind, name, digest in one.digests}
            for one in (expected[record.key], record)
        )
        for key in theirs if record.partial else ours | theirs:
            if ours.get(key) != theirs.get(key):
                yield Difference(*where, *key)


def kill_steps(reference: Sequence[TraceRecord]) -> tuple[int, ...]:
    """Where to kill a rank: twice along the run, between two epochs, and inside a later epoch."""
    ends = {record.rank: record.step + 1 for record in reference if record.after}
    steps = min(ends.values(), default=0)
    chosen = {steps // 3, 2 * steps // 3}
    if later := [record.step for record in reference if record.epoch and not record.after]:
        chosen |= {min(later), min(later) + 2}
    return tuple(sorted(step for step in chosen if 0 < step < steps))
