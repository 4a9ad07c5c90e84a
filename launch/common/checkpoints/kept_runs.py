"""The checkpoints that a place keeps for its earlier runs: their size, and how to free them."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Collection, Iterable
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
from ftrain.launch.common.checkpoints.direct_uploads import read_in_bucket
from ftrain.launch.common.checkpoints.saved_runs import SavedRuns, read_runs
from ftrain.launch.common.output.formatting import size_text
from ftrain.runtime.extensions.experiment.records import several_trainers

_RANGE = re.compile(r"([0-9]{1,6})(?:-([0-9]{1,6}))?")


@dataclass(frozen=True, slots=True)
class KeptRuns:
    """What is left of the runs or trainers before the newest one, by their numbers."""

    sizes: dict[int, int]  # the bytes that ``prune --runs`` would free of each
    unfinished: tuple[int, ...]  # of those
    gone: tuple[int, ...]  # they have no checkpoint

    def text(self, place: str) -> str:
        """One line on the ``sizes``, which ends with a command for ``place``.

        The command leaves unfinished runs alone, unless there are no others.
        """
        text = f"kept: {self._size(self.sizes)} of checkpoints of {_runs_text(self.sizes)}"
        freed = self.sizes.keys() - self.unfinished
        if not self.unfinished:
            text += ". To free that"
        elif freed:
            text += f". To free {self._size(freed)}, and keep the unfinished ones"
        else:
            freed = set(self.sizes)
            text += ", unfinished. To give that up"
        return f"{text}: ftrain checkpoints prune {shlex.quote(place)} --runs {_ranges(freed)}"

    def lines(self, place: str) -> list[str]:
        """For ``ftrain status``."""
        gone = [f"no checkpoint is left of {_runs_text(self.gone)}"] if self.gone else []
        return [*gone, self.text(place)] if self.sizes else gone

    def _size(self, numbers: Iterable[int]) -> str:
        return size_text(sum(self.sizes[number] for number in numbers))


def kept_runs(
    survey: Survey[PublishedVersion], runs: SavedRuns, pinned: Collection[VersionKey]
) -> KeptRuns | None:
    """What the place has of all runs but the newest; None if it has no others."""
    if not runs.has_several:
        return None
    newest = runs.records[-1]
    earlier = [one for one in runs.latest.values() if one.number != newest.number]
    saved = {one.number for one in map(runs.holder, survey.versions) if one is not None}
    gone = tuple(one.number for one in earlier if one.number not in saved)
    if newest.is_one_of_several:
        # A restart of the program needs the results of its finished trainers.
        earlier = [one for one in earlier if newest.ended and one.launch != newest.launch]
    numbers = {one.number for one in earlier}
    found = checkpoints_of(survey, runs, numbers, set(pinned) - pins_of(runs, numbers))
    sizes: Counter[int] = Counter()
    for version in found:
        if (holder := runs.holder(version)) is not None:
            sizes[holder.number] += version.nbytes
    unfinished = tuple(one.number for one in earlier if one.number in sizes and not one.ended)
    return KeptRuns(dict(sizes), unfinished, gone)


def read_kept_runs(run_dir: Path) -> KeptRuns | None:
    """:func:`kept_runs` of a run directory; None too if it can't tell.  Blocks."""
    with suppress(FtrainError, OSError):
        store = DurableStore(versions_folder(run_dir))
        # A job that uploads directly has its checkpoints only in the bucket.
        if several_trainers(store.directory) and read_in_bucket(store.directory) is None:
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


def _runs_text(numbers: Collection[int]) -> str:
    return f"run{'s' * (len(numbers) > 1)} {_ranges(numbers)}"


def _ranges(numbers: Collection[int]) -> str:
    """The opposite of :func:`parse_numbers`."""
    parts = []
    # Consecutive numbers have the same distance from their index.
    for _, group in groupby(enumerate(sorted(numbers)), lambda pair: pair[1] - pair[0]):
        first, *rest = (number for _, number in group)
        parts.append(f"{first}-{rest[-1]}" if rest else str(first))
    return ",".join(parts)
