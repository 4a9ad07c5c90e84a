"""The coordinator's access to the checkpoint directory."""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from ftrain.checkpoint.file_io.directory import names_in
from ftrain.checkpoint.file_io.read_errors import exists
from ftrain.checkpoint.formats.manifest import PublishedVersion
from ftrain.checkpoint.protocol.marks import MarkKind, Marks, unsound_after
from ftrain.checkpoint.protocol.retention import Retention, VersionKey
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.listing import SEGMENT_NAMES
from ftrain.checkpoint.storage.publisher import Publisher
from ftrain.checkpoint.storage.versions import Survey
from ftrain.comms.errors import FtrainError
from ftrain.comms.files import strict_path
from ftrain.comms.files.background import briefly
from ftrain.comms.job import JobSpec
from ftrain.comms.monitoring.events import EventLog
from ftrain.comms.protocol.messages import Skip, VersionId
from ftrain.launch.common.checkpoints.direct_uploads import direct_retention
from ftrain.launch.common.checkpoints.restorable import restorable
from ftrain.launch.common.object_store.remote_copies import RemoteCopies
from ftrain.launch.common.run_files.events import (
    PublishedEvent,
    WarningEvent,
    write_event,
)
from ftrain.recovery.protocol.bad_versions import BadVersions
from ftrain.recovery.protocol.membership.records import MembershipHard
from ftrain.recovery.protocol.plan import DurableVersion
from ftrain.runtime.extensions.experiment.new_runs import stored_seed

_BUCKET_RECORD_S = 3.0


class CheckpointAccess:
    """Lists, publishes and deletes the job's checkpoints.  Calls block on the disk."""

    def __init__(
        self,
        job: JobSpec,
        store: DurableStore,
        bad: BadVersions,
        events: EventLog,
        *,
        published: VersionKey | None,
        copies: RemoteCopies | None,
        on_published: Callable[[VersionKey], None] = lambda key: None,
        launch: str = "",
    ) -> None:
        """``published``: the last checkpoint published before this process started.  ``launch``:
        this launch's identifier, which all its coordinators share."""
        self._job = job
        self._store = store
        self._bad = bad
        self._events = events
        self._published = published
        self._on_published = on_published
        self._discovered: VersionKey = (0, 0)
        self._discovering = threading.Lock()
        self.newest: VersionId | None = None  # published or discovered by this process
        self._marking = threading.Lock()
        self._copies = copies
        self._is_planning = True  # a restore may choose any checkpoint, so none is expendable
        self._marked_for: object = None  # what was held when the expendable ones were last marked
        self.pins: dict[str, int] = {}  # by purpose: keep the newest checkpoint up to that step
        self.skips: tuple[Skip, ...] = ()  # of `checkpoints rollback`, as of versions()
        self.seed = _new_seed(job, launch)  # until versions() has found the run's own
        if copies is not None:
            copies.pins = self._pinned_steps
        config = job.config.checkpoint
        self.publisher = Publisher(
            store,
            job.run_id,
            Retention.of_job(config.keep_last, config.keep_every),
            on_published=self._notify,
            on_warning=self._warn,
            in_use=self._uploading,
            withdrawn=lambda: bad.withdrawn,
            pins=self._pinned_steps,
        )

    @property
    def store(self) -> DurableStore:
        """Where the checkpoints are."""
        return self._store

    def move_to(self, store: DurableStore) -> None:
        """Use another store from now on, which has the only copy of its checkpoints."""
        last, every = direct_retention(self._job.config.checkpoint)
        self._store = store
        self.publisher.move_to(store, Retention.of_job(last, every))

    def take_over(self, hard: MembershipHard) -> None:
        """Learn the fences of this launch, which an earlier coordinator may not have written."""
        if hard.formation is not None:
            self.use_seed(hard.formation.seed)
        for fence, parent in hard.parents:
            self.publisher.begin(fence, parent, defer=True)
        self._is_planning = hard.formation is None

    def use_seed(self, seed: int) -> None:
        """Seed the ranks of the next generations from ``seed``, and store it with those."""
        self.seed = seed
        self.publisher.seed = seed

    def begin(self, fence: int, parent: VersionId | None) -> None:
        """Record a generation, as :meth:`Publisher.begin` does.  Its restore is planned now."""
        try:
            if self._store.is_local:
                self.publisher.begin(fence, parent)
            else:
                # An outage must not hold up a recovery.  The next publication writes the record.
                briefly(partial(self.publisher.begin, fence, parent), None, _BUCKET_RECORD_S)
        finally:
            self._is_planning = False
            self._marked_for = None

    @property
    def has_stale_markers(self) -> bool:
        """Whether an upload, a pin or a withdrawal has changed what is expendable."""
        enabled = self._job.config.checkpoint.enabled
        return enabled and not self._is_planning and self._held() != self._marked_for

    def mark_expendable(self) -> None:
        """Mark the checkpoints that may be deleted when the disk is full."""
        self._marked_for = self._held()
        self.publisher.mark_expendable()

    def unmark_expendable(self) -> None:
        """Keep all checkpoints from the writers, until the next generation or checkpoint."""
        self._is_planning = True
        if self._job.config.checkpoint.enabled:
            self.publisher.unmark_expendable()

    def _held(self) -> object:
        return self._pinned_steps(), self._uploading(), frozenset(self._bad.withdrawn)

    def _uploading(self) -> frozenset[VersionKey]:
        return self._copies.active if self._copies is not None else frozenset()

    def versions(self) -> tuple[list[DurableVersion], tuple[str, ...]]:
        """The usable checkpoints, newest first, and a message for each unusable one."""
        if not self._job.config.checkpoint.enabled:
            return [], ()
        self.unmark_expendable()
        survey, marks = self._store.listing()
        self._bad.rule_out(mark for mark in marks.marks if mark.kind is MarkKind.UNSOUND)
        self.skips = marks.skips
        if self.publisher.seed is None:
            fence = survey.versions[0].fence if survey.versions else None
            stored = stored_seed(
                self._store, fence, self._job.config.launch.run, self._job.command.digests
            )
            self.use_seed(self.seed if stored is None else stored)
        survey = replace(survey, problems=survey.defects)  # the planner judges incomplete ones
        problems = all_problems(self._store, survey, self._published)
        for problem in problems:
            self._warn(problem)
        return restorable(survey), problems

    def discover(self, first_fence: int) -> bool:
        """Report the checkpoints that ranks published themselves; whether there are new ones.

        With ``snapshot=off`` rank 0 publishes, and it has no connection to the coordinator.
        """
        with self._discovering:
            known = max(self._discovered, (first_fence, 0))
            try:
                root = self._store.follow_claim()
                if all(key <= known for key in self._store.published_keys()):
                    return False
                new = [found for found in self._store.versions() if found.key > known]
                if not exists(root):  # they may be another job's
                    return False
            except FtrainError:
                return False  # the ranks report a directory that can't be used
            for found in reversed(new):
                self._discovered = found.key
                if not self._reported_earlier(found):
                    self._notify(found.fence, found.version, found.path)
            return bool(new)

    def mark_unsound(self, epoch: int, after: int, reason: str) -> None:
        """Mark what the history of generation ``epoch`` has, or will have, after step ``after``.

        Repeating it changes nothing.  A failure is only a warning: the next generation's fence
        takes the same checkpoints out of the history.
        """
        self.publisher.unmark_expendable()  # on a full disk, the marks may not be written
        with self._marking:
            try:
                marks = unsound_after(after, epoch, self._store.fences().values(), reason)
                self._store.add_marks(Marks(marks))
            except FtrainError as error:
                self._warn(f"the checkpoints after step {after} can't be marked: {error}")

    def _pinned_steps(self) -> tuple[int, ...]:
        return tuple(self.pins.values())

    def sweep(self) -> None:
        """Apply the retention policy."""
        self.publisher.sweep()

    def discard(self, through: VersionKey) -> None:
        """Delete what failed attempts have written.  No publication may run meanwhile."""
        with suppress(FtrainError):  # the failed attempt has reported the directory
            newest = self._store.fence_files()[-1:]
            if all(record.run_id == self._job.run_id for record in newest):  # else another writes
                self._store.discard(through)

    def written_s(self) -> float:
        """The Unix time of the newest checkpoint; 0 if there is none."""
        with suppress(FtrainError):
            return max((one.manifest.written_s for one in self._store.versions()), default=0.0)
        return 0.0

    def remove_withdrawn(self) -> None:
        """Delete withdrawn checkpoints and nothing else.

        An older snapshot may be being written in their place, and a sweep would delete its files.
        """
        bad, run_id = self._bad.withdrawn, self._job.run_id
        try:
            found = self._store.versions()
            self._store.remove(v for v in found if v.version in bad and v.manifest.run_id == run_id)
        except FtrainError as error:
            self._warn(f"withdrawn checkpoints can't be deleted: {error}")

    def _reported_earlier(self, found: PublishedVersion) -> bool:
        last = self._published
        return last is not None and found.fence == last[0] and found.step <= last[1]

    def _notify(self, fence: int, version: VersionId, path: Path) -> None:
        self._discovered, self.newest = max(self._discovered, (fence, version.step)), version
        self._on_published((fence, version.step))
        where = self._store.where((fence, version.step))
        write_event(self._events, PublishedEvent(fence=fence, version=version, path=where))

    def _warn(self, text: str) -> None:
        write_event(self._events, WarningEvent(text=text))


def _new_seed(job: JobSpec, launch: str) -> int:
    """Derive a seed for a run that has none.  A coordinator that takes over gets the same one."""
    # A file's time stamp, which is coarse, identifies a launch that has no election.
    where = "" if job.election else job.run_dir
    digest = hashlib.sha256(ascii((job.run_id, launch, where)).encode()).digest()
    return int.from_bytes(digest[:6])  # every JSON reader keeps 48 bits


def all_problems(
    store: DurableStore, survey: Survey[PublishedVersion], published: VersionKey | None
) -> tuple[str, ...]:
    """The problems of ``survey``, preceded by a missing manifest of the last published checkpoint.

    Without its manifest, the next sweep would delete the files as leftovers of a killed writer.
    """
    if published is None or any(version.key >= published for version in survey.versions):
        return survey.problems
    fence, step = published
    manifest = store.directory / str(fence) / f"{step}.json"
    left = any(map(SEGMENT_NAMES.fullmatch, names_in(manifest.with_suffix(""))))
    if strict_path.exists(manifest) or not left:
        return survey.problems
    return f"{manifest} is gone, whose files are still there", *survey.problems
