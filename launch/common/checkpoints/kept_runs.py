"""The checkpoints that a place keeps for its earlier runs: their size, and how to free them."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

from ftrain.checkpoint.formats.manifest import PublishedVersion
from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.versions import Survey
from ftrain.comms.errors import FtrainError, UsageError
from ftrain.launch.common.checkpoints.checkpoint_location import versions_folder
from ftrain.launch.common.checkpoints.saved_runs import SavedRuns, read_runs
from ftrain.launch.common.output.formatting import count_text, size_text
from ftrain.runtime.extensions.experiment.records import several_trainers

_RANGE = re.compile(r"([0-9]{1,6})(?:-([0-9]{1,6}))?")


@dataclass(frozen=True, slots=True)
class KeptRuns:
    """The earlier runs or trainers that have checkpoints which a user may free."""

    numbers: tuple[int, ...]
    nbytes: int

    def text(self, place: str) -> str:
        """One line that ends with the command; ``place`` is the run directory or the URI."""
        runs = count_text(len(self.numbers), "earlier run")
        command = f"ftrain checkpoints prune {shlex.quote(place)} --runs {_ranges(self.numbers)}"
        return f"kept: {runs}, in {size_text(self.nbytes)} of checkpoints. To free that: {command}"


def kept_runs(
    survey: Survey[PublishedVersion], runs: SavedRuns, pinned: Collection[VersionKey]
) -> KeptRuns | None:
    """What ``prune --runs`` would free of all runs but the newest; None if that is nothing."""
    if not runs.has_several:
        return None
    newest = runs.records[-1]
    earlier = [one for one in runs.latest.values() if one.number != newest.number]
    if newest.is_one_of_several:
        # A restart of the program needs the results of its finished trainers.
        earlier = [one for one in earlier if newest.ended and one.launch != newest.launch]
    numbers = {one.number for one in earlier}
    found = checkpoints_of(survey, runs, numbers, set(pinned) - pins_of(runs, numbers))
    holders = {holder.number for holder in map(runs.holder, found) if holder is not None}
    return KeptRuns(tuple(sorted(holders)), sum(one.nbytes for one in found)) if found else None


def read_kept_runs(run_dir: Path) -> KeptRuns | None:
    """:func:`kept_runs` of a run directory; None too if that can't be read.  Blocks."""
    with suppress(FtrainError, OSError):
        store = DurableStore(versions_folder(run_dir))
        if several_trainers(store.directory):
            survey = store.survey()
            return kept_runs(survey, read_runs(store, survey), store.pinned())
    return None


def pins_of(runs: SavedRuns, numbers: Collection[int]) -> set[VersionKey]:
    """The checkpoints that ftrain has pinned for these runs."""
    pins = (one.checkpoint for one in runs.records if one.number in numbers)
    return {key for key in pins if key is not None}


def checkpoints_of(
    survey: Survey[PublishedVersion],
    runs: SavedRuns,
    numbers: Collection[int],
    pinned: Collection[VersionKey],
) -> list[PublishedVersion]:
    """The checkpoints of these runs, except the newest of all and those that others need."""
    needed = {*pinned, *survey.bests(pinned), *survey.before_overflows}
    holders = ((version, runs.holder(version)) for version in survey.versions[1:])
    found = (version for version, one in holders if one is not None and one.number in numbers)
    return [version for version in found if version.key not in needed]


def parse_numbers(text: str) -> frozenset[int]:
    """The numbers in a text such as ``1-3,5``; raises UsageError."""
    numbers: set[int] = set()
    for part in text.split(","):
        found = _RANGE.fullmatch(part.strip())
        span = range(int(found[1]), int(found[2] or found[1]) + 1) if found else range(0)
        if not span:
            raise UsageError(f"--runs {text!r}: give numbers from `ftrain status`, as in 1-3,5")
        numbers.update(span)
    return frozenset(numbers)


def _ranges(numbers: Collection[int]) -> str:
    """The opposite of :func:`parse_numbers`."""
    parts = []
    # Consecutive numbers have the same distance from their index.
    for _, group in groupby(enumerate(sorted(numbers)), lambda pair: pair[1] - pair[0]):
        first, *rest = (number for _, number in group)
        parts.append(f"{first}-{rest[-1]}" if rest else str(first))
    return ",".join(parts)
