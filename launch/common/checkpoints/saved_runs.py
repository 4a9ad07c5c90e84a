"""Which run or trainer each checkpoint of a directory or an object store belongs to.

Only reads.  The place has a list of its runs, and each checkpoint has the list as it was then.  The
place's list knows what came later, but its upload may have failed, and early releases made none.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from ftrain.checkpoint.formats.codec import decode_entry
from ftrain.checkpoint.formats.manifest import DurableVersion, PublishedVersion
from ftrain.checkpoint.formats.segment_reader import SegmentReader
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.versions import Survey, VersionStore
from ftrain.comms.errors import CorruptionError, FtrainError
from ftrain.comms.wire import BAD_INPUT
from ftrain.launch.common.records.bucket import read_uploaded
from ftrain.launch.common.records.catalog import TRAINERS
from ftrain.launch.common.records.resuming import reopened
from ftrain.runtime.extensions.experiment.records import Record, decode, read_trainers


@dataclass(frozen=True, slots=True)
class SavedRuns:
    """The runs and trainers of a place.  One has finished only if the checkpoints reach its end."""

    records: tuple[Record, ...]  # oldest first; empty for imported weights and early releases
    versions: tuple[PublishedVersion, ...]  # of the history, newest first
    newest: Record | None = None  # whose state the newest checkpoint holds, by its own word
    problem: str = ""  # why the place's own list is not used

    @property
    def has_several(self) -> bool:
        """Whether a stored step needs its run's name beside it."""
        return len(self.records) > 1

    @property
    def latest(self) -> dict[int, Record]:
        """The newest record of each run or trainer, by number."""
        return {one.number: one for one in self.records}

    def holder(self, version: PublishedVersion) -> Record | None:
        """The run or trainer whose state a checkpoint of the history holds."""
        if self.newest is not None and version.key == self.versions[0].key:
            return self.newest  # a run's step 0 has the same number as its predecessor's last step
        return next((one for one in reversed(self.records) if one.covers(version.step)), None)

    def own_best_step(self, version: PublishedVersion) -> int:
        """The best step that ``version`` names, as its run or trainer counts steps."""
        assert version.best_step is not None
        holder = self.holder(version)
        return version.best_step - (holder.offset if holder else 0)

    def checkpoint_of(self, number: int) -> PublishedVersion | None:
        """The newest checkpoint of a run or trainer."""
        held = ((version, self.holder(version)) for version in self.versions)
        return next((version for version, one in held if one and one.number == number), None)


def read_runs(store: VersionStore, survey: Survey[PublishedVersion]) -> SavedRuns:
    """The runs of ``store``, which has given ``survey``; raises as :class:`VersionStore`."""
    versions = survey.versions
    problem = ""
    try:
        records = _listed(store, versions[0] if versions else None)
    except CorruptionError as error:
        records = []
        problem = str(error)
    if not versions:
        return SavedRuns(_up_to(records, 0), versions, problem=problem)
    own: list[Record] = []
    # A file that can't be read is for `verify` and `export` to report.
    with suppress(FtrainError), closing(_first_file(store, versions[0])) as file:
        own = records_in(file)
    step = versions[0].step
    records = _merged(records, own, step) if own else records
    return SavedRuns(_up_to(records, step), versions, own[-1] if own else None, problem)


def records_in(file: SegmentReader) -> list[Record]:
    """The records in rank 0's file, the checkpoint's own one last; raises CorruptionError."""
    encoded = decode_entry(file.small, "experiment")
    with suppress(zlib.error, *BAD_INPUT):
        return decode(encoded) if isinstance(encoded, bytes) else []
    return []


def step_text(version: PublishedVersion, holder: Record | None) -> str:
    """Such as "step 40 of run 2, stored as step 100"; without a ``holder``, with the run's id."""
    if holder is None:
        return f"step {version.step} of run {version.manifest.run_id}"
    return holder.at(version.step) + f", stored as step {version.step}" * bool(holder.offset)


def _listed(store: VersionStore, newest: PublishedVersion | None) -> list[Record]:
    if isinstance(store, DurableStore):
        return read_trainers(store.directory)
    assert isinstance(store, RemoteStore)
    found = read_uploaded(store, newest.key if newest else None).get(TRAINERS)
    with suppress(*BAD_INPUT):
        return msgspec.json.decode(found.content() or b"", type=list[Record]) if found else []
    return []


def _first_file(store: VersionStore, version: PublishedVersion) -> SegmentReader:
    if isinstance(version, DurableVersion):
        return version.open(0)
    assert isinstance(store, RemoteStore)
    return store.open(version, 0)


def _merged(listed: Sequence[Record], own: Sequence[Record], step: int) -> list[Record]:
    """The place's list, unless the newest checkpoint, of ``step``, knows more with its ``own``."""
    last = replace(own[-1], last_step=step) if own[-1].ended else own[-1]
    for index, one in enumerate(listed):
        is_same = (one.number, one.first_step) == (last.number, last.first_step)
        if is_same and not 0 <= one.last_step < step:
            # A later launch may have raised the limit.
            has_ended_since = last.ended and not one.ended and one.launch == last.launch
            return [*listed[:index], last if has_ended_since else one, *listed[index + 1 :]]
    return [*own[:-1], last]


def _up_to(records: Sequence[Record], step: int) -> tuple[Record, ...]:
    """Without the ends and changes after ``step``, which were rolled back or are not saved."""
    return tuple((reopened(one) if one.last_step > step else one).up_to(step) for one in records)
