"""Reads the ranks' step logs in chunks, and merges them into one series per job."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

Ints = NDArray[np.int64]
Floats = NDArray[np.float64]
Flags = NDArray[np.bool_]

_CHUNK_BYTES = 1 << 20
_STEP_BITS = 40  # a key holds the generation above the step, so keys sort in the order of time
_INTEGER_FIELDS = ("epoch", "step", "t_ns", "monotonic_ns")
_OWN_FIELDS = frozenset({*_INTEGER_FIELDS, "kind", "wall_s", "step_s", "batch"})
_NUMBERS = frozenset({int, float, bool, type(None)})  # the log stores NaN and infinity as null


def step_of(keys: Ints) -> Ints:
    """The steps of (generation, step) keys."""
    return keys & ((1 << _STEP_BITS) - 1)


def generation_of(keys: Ints) -> Ints:
    """The generations of (generation, step) keys."""
    return keys >> _STEP_BITS


def find_superseded(steps: Ints) -> Flags:
    """Which steps were rolled back: a later one has the same number, or a lower one."""
    lowest_later = np.minimum.accumulate(steps[::-1])[::-1]
    superseded = np.zeros(len(steps), bool)
    superseded[:-1] = lowest_later[1:] <= steps[:-1]
    return superseded


def is_number(value: object) -> bool:
    """Whether a logged value is a scalar."""
    return type(value) in _NUMBERS


class Chunk:
    """Consecutive step records of one rank, with their own fields as arrays."""

    def __init__(self, rows: list[dict[str, Any]]) -> None:
        self.rows = rows
        generation, step, end_ns, written_ns = (
            np.array([row[name] for row in rows], np.int64) for name in _INTEGER_FIELDS
        )
        self.keys: Ints = generation << _STEP_BITS | step
        self.step_s: Floats = np.array([float(row["step_s"]) for row in rows])
        written_s = np.array([float(row["wall_s"]) for row in rows])
        self.end_s: Floats = written_s - (written_ns - end_ns) / 1e9  # Unix time

    def logged(self) -> Iterator[tuple[str, Ints, list[Any]]]:
        """Each name given to ``session.log``, the rows that have it, and its values."""
        for name in sorted(set().union(*self.rows) - _OWN_FIELDS):
            where = [index for index, row in enumerate(self.rows) if name in row]
            yield name, np.array(where), [self.rows[index][name] for index in where]


def step_logs(run_dir: Path) -> dict[int, Path]:
    """The step log of each rank, in rank order."""
    paths = (run_dir / "steps").glob("rank*.jsonl")
    found = [(int(m[1]), path) for path in paths if (m := re.fullmatch(r"rank(\d+)", path.stem))]
    return dict(sorted(found))


_DAMAGE = (ValueError, TypeError, KeyError, OverflowError, RecursionError)


def read_chunks(path: Path) -> Iterator[Chunk]:
    """The step records of one rank.  Torn and damaged lines are skipped."""
    with path.open("rb") as file:
        while lines := file.readlines(_CHUNK_BYTES):
            try:
                chunk = _parse(lines)
            except _DAMAGE:
                rows = []
                for line in lines:
                    with suppress(*_DAMAGE):
                        rows += _parse([line]).rows
                chunk = Chunk(rows)
            if chunk.rows:
                yield chunk


def _parse(lines: list[bytes]) -> Chunk:
    return Chunk([row for row in map(msgspec.json.decode, lines) if row["kind"] == "step"])


def _dropped(path: Path) -> bool:
    with path.open("rb") as file:
        return b'"kind":"dropped"' in file.readline(200)


@dataclass(slots=True)
class Column:
    """One quantity by (generation, step), combined over the ranks that recorded it."""

    combine: np.ufunc
    keys: Ints = field(default_factory=lambda: np.empty(0, np.int64))
    values: Floats = field(default_factory=lambda: np.empty(0))
    ranks: NDArray[np.int32] = field(default_factory=lambda: np.empty(0, np.int32))

    def add(self, keys: Ints, values: Floats) -> None:
        """Merge in the records of one rank."""
        keys = np.concatenate([self.keys, keys])
        order = np.argsort(keys, kind="stable")
        keys = keys[order]
        firsts = np.flatnonzero(np.diff(keys, prepend=keys[0] - 1))
        ranks = np.concatenate([self.ranks, np.ones(len(values), np.int32)])
        self.keys = keys[firsts]
        self.values = self.combine.reduceat(np.concatenate([self.values, values])[order], firsts)
        self.ranks = np.add.reduceat(ranks[order], firsts, dtype=np.int32)

    @property
    def mean(self) -> Floats:
        """The mean over the ranks, for a column of sums."""
        return self.values / self.ranks


@dataclass(frozen=True, slots=True)
class Stint:
    """The steps that one rank completed in one generation."""

    rank: int
    generation: int
    first_step: int
    last_step: int
    begin_s: float
    end_s: float


class JobSteps:
    """Every step that a job executed.  Memory does not grow with the number of ranks."""

    def __init__(self, run_dir: Path) -> None:
        self.logs = step_logs(run_dir)
        self.truncated = any(map(_dropped, self.logs.values()))
        self.stints: list[Stint] = []
        self.logged: dict[str, Column] = {}  # scalars only
        step_s, end_s = Column(np.maximum), Column(np.maximum)
        for rank, path in self.logs.items():
            self._add_rank(rank, path, step_s, end_s)
        self.keys, self.step = step_s.keys, step_of(step_s.keys)
        self.step_s, self.end_s = step_s.values, end_s.values  # of the slowest rank
        self.superseded = find_superseded(self.step)

    @property
    def completed(self) -> int:
        """The number of steps that the newest state has taken."""
        return int(self.step[-1]) + 1 if len(self.step) else 0

    def is_superseded(self, keys: Ints) -> Flags:
        """Which of these steps were rolled back.  A step that was logged since reading was not."""
        if not len(self.keys):
            return np.zeros(len(keys), bool)
        return self.superseded.take(np.searchsorted(self.keys, keys), mode="clip")

    def rolled_back(self) -> dict[int, tuple[int, float]]:
        """Map each generation to its first rolled-back step and the time at which that began."""
        where = np.flatnonzero(self.superseded)
        generations, firsts = np.unique(generation_of(self.keys[where]), return_index=True)
        return {
            int(generation): (int(self.step[at]), float(self.end_s[at] - self.step_s[at]))
            for generation, at in zip(generations, where[firsts], strict=True)
        }

    def _add_rank(self, rank: int, path: Path, step_s: Column, end_s: Column) -> None:
        own = []
        logged: dict[str, list[tuple[Ints, Floats]]] = {}
        for chunk in read_chunks(path):
            own.append((chunk.keys, chunk.step_s, chunk.end_s))
            for name, where, values in chunk.logged():
                if not set(map(type, values)) <= _NUMBERS:
                    where = where[list(map(is_number, values))]
                    values = list(filter(is_number, values))
                if values:
                    logged.setdefault(name, []).append((chunk.keys[where], np.array(values, float)))
        if not own:
            return
        keys, durations, ends = map(np.concatenate, zip(*own, strict=True))
        step_s.add(keys, durations)
        end_s.add(keys, ends)
        for name in list(logged):
            column = self.logged.setdefault(name, Column(np.add))
            column.add(*map(np.concatenate, zip(*logged.pop(name), strict=True)))
        generations, steps = generation_of(keys), step_of(keys)
        firsts = np.flatnonzero(np.diff(generations, prepend=generations[0] - 1))
        for first, last in zip(firsts, [*(firsts[1:] - 1), -1], strict=True):
            numbers = int(generations[first]), int(steps[first]), int(steps[last])
            times = float(ends[first] - durations[first]), float(ends[last])
            self.stints.append(Stint(rank, *numbers, *times))
