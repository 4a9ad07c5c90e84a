"""What looking at versions, moving and deleting them needs of a store, wherever it is.

:class:`~ftrain.checkpoint.storage.durable.DurableStore` and
:class:`~ftrain.checkpoint.remote.store.RemoteStore` are such stores: the commands and exports know
no other differences between them than these.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Protocol

from ftrain.checkpoint.formats.manifest import PublishedVersion
from ftrain.checkpoint.formats.segment_reader import SegmentReader
from ftrain.checkpoint.protocol.lineage import Fence
from ftrain.checkpoint.protocol.marks import Mark, MarkKind, Marks
from ftrain.checkpoint.protocol.retention import Retention, VersionKey
from ftrain.comms.errors import CorruptionError, RunDirectoryError, UsageError

_NAMED_MAX = 20  # steps in an error

Files = Sequence[SegmentReader | CorruptionError]  # of all ranks; an error where one can't be used


@dataclass(frozen=True, slots=True)
class Damaged[V: PublishedVersion]:
    """A version whose manifest can be read, but whose files are not there as it says."""

    version: V
    damage: str  # describes the first problem


@dataclass(frozen=True, slots=True)
class Marked[V: PublishedVersion]:
    """A complete version that is not resumed or exported by default."""

    version: V
    mark: Mark

    def __str__(self) -> str:
        return f"step {self.version.step} is {self.mark}"


@dataclass(frozen=True, slots=True)
class Survey[V: PublishedVersion]:
    """What a store holds."""

    versions: tuple[V, ...]  # complete, of the history, unmarked; newest first by (fence, step)
    hidden: tuple[V, ...]  # complete, published by what was over, or never granted
    damaged: tuple[Damaged[V], ...]
    problems: tuple[str, ...]  # a message for each that does not count, the newest version's first
    fence: int  # highest that anything is filed under; 0: nothing is
    granted: int = 0  # newest that was begun; 0: none was
    marked: tuple[Marked[V], ...] = ()  # newest first
    incomplete: tuple[V, ...] = ()  # of the history, but without some stages; newest first

    @property
    def needing_rebuild(self) -> tuple[V, ...]:
        """The incomplete ones that are newer than every complete one.  Each is among ``problems``,
        for all readers that can't rebuild a stage."""
        newest = self.versions[0].key if self.versions else (-1, -1)
        return tuple(version for version in self.incomplete if version.key > newest)

    @property
    def defects(self) -> tuple[str, ...]:
        """The ``problems`` other than incomplete versions."""
        expected = set(map(_incomplete_text, self.incomplete))
        return tuple(problem for problem in self.problems if problem not in expected)

    @property
    def passed_over(self) -> tuple[Marked[V], ...]:
        """The marked ones that are newer than every version that can be resumed."""
        newest = self.versions[0].key if self.versions else (-1, -1)
        return tuple(one for one in self.marked if one.version.key > newest)

    @property
    def before_overflows(self) -> frozenset[VersionKey]:
        """If a loss scaler was skipping updates at the newest version: the one to go back to.

        A version of the first skipped step has the weights that overflow already, so it is a second
        choice, as is one from an earlier streak of skips.
        """
        if not self.versions or (step := self.versions[0].overflows_since) is None:
            return frozenset()
        earlier = [version for version in self.versions if version.step <= step]
        learning = [one for one in earlier if one.step < step and one.overflows_since is None]
        return frozenset(version.key for version in (learning or earlier)[:1])

    def best_of(self, version: PublishedVersion) -> V | None:
        """The checkpoint of ``version``'s best step; None if it has none, or that one is lost."""
        return next((one for one in self.versions if one.step == version.best_step), None)

    def bests(self, pinned: Collection[VersionKey]) -> frozenset[VersionKey]:
        """The best checkpoints of the newest version, and of the pinned ends of earlier runs."""
        ends = [*self.versions[:1], *(one for one in self.versions if one.key in pinned)]
        return frozenset(best.key for best in map(self.best_of, ends) if best is not None)

    def marked_kept(self, policy: Retention) -> frozenset[VersionKey]:
        """The marked ones that retention keeps: all that are set aside, and recent unsound ones."""
        unsound = {one.version.key for one in self.marked if one.mark.kind is MarkKind.UNSOUND}
        recent = policy.kept_unsound((version.key for version in self.versions), unsound)
        return recent | {one.version.key for one in self.marked if one.version.key not in unsound}

    @property
    def superseded(self) -> tuple[V, ...]:
        """The hidden ones, once nobody can need them: the newest epoch has a version of its own.

        What it only goes on from may be removed at any time by a sweep that knows the hidden ones
        as newer versions, because it began before the epoch.
        """
        own = any(version.fence == self.granted for version in self.versions)
        return tuple(v for v in self.hidden if v not in self.unrecorded) if own else ()

    @property
    def unrecorded(self) -> tuple[V, ...]:
        """The hidden checkpoints after the newest record: not superseded, their record was lost."""
        return tuple(version for version in self.hidden if version.fence > self.granted)


class VersionStore(Protocol):
    """Published versions at one place.

    Besides what is said here all methods raise RunDirectoryError or ObjectStoreError when the
    place can't be used, and StateError when it holds versions in another format.
    """

    @property
    def name(self) -> str:
        """The place, for people: nothing secret is in it. A manifest lies at
        ``<name>/<fence>/<step>.json``."""
        ...

    @property
    def level(self) -> str:
        """L3: on a file system; L4: an object store."""
        ...

    def survey(self) -> Survey[PublishedVersion]:
        """Every version whose manifest can be read, and what is wrong with the rest."""
        ...

    def find(self, step: int | None = None) -> PublishedVersion:
        """See :func:`find_version`."""
        ...

    def opened(self, version: PublishedVersion) -> AbstractContextManager[Files]:
        """Every rank's file, its footer verified, or why it can't be used."""
        ...

    def pinned(self) -> frozenset[VersionKey]:
        """(fence, step) of the versions that are never deleted."""
        ...

    def pin(self, key: VersionKey, *, pinned: bool = True) -> None:
        """Exempt a checkpoint from retention, or with ``pinned=False`` undo that."""

    def marks(self) -> Marks:
        """The marks on its versions."""
        ...

    def add_marks(self, marks: Marks) -> None:
        """Merge ``marks`` into the stored ones, atomically."""

    def fences(self) -> dict[int, Fence]:
        """The generations that were begun, by number."""
        ...

    def remove(self, versions: Iterable[PublishedVersion]) -> None:
        """Delete versions: the manifests first, so that nobody can find them."""


def survey_of[V: PublishedVersion](
    name: str,
    found: Iterable[tuple[V, str]],
    fences: Mapping[int, Fence],
    latest: Fence | None,
    problems: Iterable[str],
    highest: int,
    marks: Marks | None = None,
) -> Survey[V]:
    """Build the :class:`Survey` of the store ``name``.

    ``found`` pairs each checkpoint with the damage to its files (or ""); ``problems`` are any
    others.  ``fences`` are the granted ones, ``latest`` defines the history, and ``highest`` is the
    highest that anything is filed under.
    """
    marks = marks or Marks()
    marked: list[Marked[V]] = []
    shown: list[V] = []
    hidden: list[V] = []
    damaged: list[Damaged[V]] = []
    for version, damage in sorted(found, key=lambda pair: pair[0].key, reverse=True):
        in_history = bool(latest and version.fence in fences and latest.shows(version.version))
        if damage:
            damaged.append(Damaged(version, damage))
        elif mark := marks.of(version.version, in_history=in_history):
            marked.append(Marked(version, mark))
        elif in_history:
            shown.append(version)
        else:
            hidden.append(version)
    granted = max(fences, default=0)
    unbegun = {v.fence for v in hidden if v.fence not in fences}
    lost = [
        f"{name}/{fence}/fence.json is missing, so no checkpoint in {name}/{fence} is valid"
        for fence in sorted(unbegun, reverse=True)
        if fence > granted or not shown  # else it was swept, and what came after is here
    ]
    aside = [one for one in marked if one.mark.kind is MarkKind.SET_ASIDE]
    if aside and not (shown or lost):  # the run must not start over silently
        lost = [f"no checkpoint of the run's history is left in {name}, and {aside[0]}"]
    if hidden and not (shown or lost or marked):
        lost = [
            f"{name}/{hidden[0].fence}/{hidden[0].step}.json is not of the history that generation "
            f"{granted} resumes from, of which nothing is left"
        ]
    complete = [version for version in shown if not version.lost_stages]
    lost += map(_incomplete_text, takewhile(lambda version: version.lost_stages, shown))
    return Survey(
        tuple(complete),
        tuple(hidden),
        tuple(damaged),
        (*lost, *(one.damage for one in damaged), *problems),
        max(highest, marks.epoch),
        granted,
        tuple(marked),
        tuple(version for version in shown if version.lost_stages),
    )


def _incomplete_text(version: PublishedVersion) -> str:
    return f"the checkpoint of step {version.step} is {version.incompleteness}"


def find_version[V: PublishedVersion](survey: Survey[V], name: str, step: int | None) -> V:
    """The newest checkpoint of the history, or that of ``step``, which may be a marked one.

    Raises RunDirectoryError if there is no checkpoint, UsageError if there are only others.
    """
    for version in (*survey.versions, *(one.version for one in survey.marked)):
        if version.step == step and not version.lost_stages:
            return version
    for version in survey.incomplete:
        if version.step == step:
            raise UsageError(f"{_incomplete_text(version)}: resume the run with CheckFree first")
    if not survey.versions:
        why = next((f": {one}" for one in (*survey.problems, *survey.marked)), "")
        raise RunDirectoryError(f"there is no complete checkpoint in {name}{why}")
    if step is None:
        return survey.versions[0]
    there = ", ".join(str(version.step) for version in survey.versions[:_NAMED_MAX])
    why = next((f" ({one.damage})" for one in survey.damaged if one.version.step == step), "")
    if any(version.step == step for version in survey.hidden):
        why = " that is of the run's history"
    raise UsageError(f"there is no checkpoint of step {step} in {name}{why}: it has {there}")


def all_readable(files: Files) -> list[SegmentReader]:
    """The files; raises the first ``CorruptionError`` that is in the place of one."""
    readers = []
    for file in files:
        if isinstance(file, CorruptionError):
            raise file
        readers.append(file)
    return readers


def none_usable_text(directory: Path | str, problems: Sequence[str]) -> str:
    """Why training does not begin anew where there are versions, and what to do."""
    return (
        f"no checkpoint in {directory} can be used ({_named(problems)}): restore what `ftrain "
        f"checkpoints verify {directory}` names, or move {directory} away to begin at step 0"
    )


def not_all_usable_text(directory: Path | str, problems: Sequence[str], step: int) -> str:
    """What is wrong with some of the versions there; training goes on from ``step``."""
    return (
        f"not every checkpoint in {directory} can be used ({_named(problems)}): training continues "
        f"from step {step}; `ftrain checkpoints verify {directory}` names what is damaged"
    )


def _named(problems: Sequence[str]) -> str:
    more = f", and {len(problems) - 1} more" if len(problems) > 1 else ""
    return f"{problems[0]}{more}"
