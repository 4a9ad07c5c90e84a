"""Turns the files that ranks wrote into a checkpoint: fence, publish, notify, sweep."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from ftrain.checkpoint.formats.manifest import DurableVersion, FileRecord
from ftrain.checkpoint.protocol.retention import Retention, VersionKey
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.expendable import expendable, mark_expendable, marked_expendable
from ftrain.checkpoint.storage.versions import Survey
from ftrain.comms.errors import FtrainError, RunDirectoryError
from ftrain.comms.protocol.messages import LostStage, VersionId

_log = logging.getLogger("ftrain.checkpoint")


@dataclass(frozen=True, slots=True)
class Contents:
    """What goes into the manifest, for a writer that has the records of all files."""

    topology: str
    files: Sequence[FileRecord]
    extra: Mapping[str, str | int | float | bool | None] | None = None


class Publisher:
    """Publishes the checkpoints of one run.  Calls block on the disk.

    Args:
        retention: which checkpoints a sweep keeps; None: nothing is deleted.
        on_published: called with fence, version and manifest path, before the sweep.
        on_warning: called with the message of a failed sweep, or of a deletion on a full disk.
        in_use: the checkpoints that a sweep must keep for now, such as one being uploaded.
        withdrawn: the invalid versions, which a sweep never keeps.
        pins: steps; a sweep keeps the newest checkpoint at or before each.
    """

    def __init__(
        self,
        store: DurableStore,
        run_id: str,
        retention: Retention | None = None,
        *,
        on_published: Callable[[int, VersionId, Path], None] | None = None,
        on_warning: Callable[[str], None] = _log.warning,
        in_use: Callable[[], Collection[VersionKey]] = tuple,
        withdrawn: Callable[[], Collection[VersionId]] = tuple,
        pins: Callable[[], Collection[int]] = tuple,
    ) -> None:
        self._store = store
        self._run_id = run_id
        self._retention = retention
        self._on_published = on_published
        self._on_warning = on_warning
        self._in_use = in_use
        self._withdrawn = withdrawn
        self._pins = pins
        self._latest: tuple[int, str, VersionId | None] | None = None
        self._unrecorded: dict[int, VersionId | None] = {}  # parents, by fence
        self._marking = threading.Lock()
        self._survey: Survey[DurableVersion] | None = None  # since the last sweep
        self.seed: int | None = None  # for the generations' records; None: the stored one

    def move_to(self, store: DurableStore, retention: Retention) -> None:
        """Publish in another store from now on."""
        self._store = store
        self._retention = retention

    def begin(self, fence: int, parent: VersionId | None, *, defer: bool = False) -> None:
        """Record that generation ``fence`` continues from ``parent``; raises RunDirectoryError.

        A record that is deferred, can't be written now or is deleted later is written by the next
        :meth:`publish`.
        """
        if self._latest is None or fence >= self._latest[0]:  # an overtaken thread may be late
            self._latest = (fence, self._run_id, parent)
        self._unrecorded[fence] = parent
        if not defer:
            self._record_before(fence)
            self._store.begin_fence(fence, self._run_id, parent, self.seed)
            self._unrecorded.pop(fence, None)

    def _record_before(self, fence: int) -> None:
        """Each record builds on the one before: a gap would hide the older checkpoints."""
        earlier = sorted(item for item in self._unrecorded.copy().items() if item[0] < fence)
        newest = max(self._store.fences(), default=0) if earlier else 0
        for number, parent in earlier:
            if number > newest:
                self._store.begin_fence(number, self._run_id, parent, self.seed)
            self._unrecorded.pop(number, None)

    def publish(
        self,
        fence: int,
        version: VersionId,
        world_size: int,
        contents: Contents | None = None,
        *,
        sweep: bool = True,
        lost_stages: tuple[LostStage, ...] = (),
    ) -> Path:
        """Publish a checkpoint whose files are on disk; returns the path of its manifest.

        Without ``contents`` the files themselves say what they are.  Raises as
        ``DurableStore.publish``, or if it would not be resumed, and then nothing is deleted.
        """
        write = partial(self._write_manifest, fence, version, world_size, contents, lost_stages)
        path = self._store.with_room(write, self._on_warning)
        self._store.require_resumable(fence, version)
        if self._on_published is not None:
            self._on_published(fence, version, path)
        if sweep:
            self.sweep()
        return path

    def _write_manifest(
        self,
        fence: int,
        version: VersionId,
        world_size: int,
        contents: Contents | None,
        lost_stages: tuple[LostStage, ...],
    ) -> Path:
        store, run_id = self._store, self._run_id
        self._record_before(fence)
        store.require_begun(fence, self._latest, self.seed)
        if contents is None:
            try:
                path = store.publish_written(fence, version, run_id, world_size, lost_stages)
            except RunDirectoryError as error:
                if not isinstance(error.__context__, FileNotFoundError):
                    raise
                # The ranks have published it, and a sweep took this attempt's temporary file.
                path = store.publish_written(fence, version, run_id, world_size, lost_stages)
        else:
            topology, files, extra = contents.topology, contents.files, contents.extra
            path = store.publish(fence, version, run_id, topology, world_size, files, extra)
        return path

    def sweep(self) -> None:
        """Delete what the retention policy does not keep.  A failure is only a warning."""
        if self._retention is None:
            return
        retention = replace(self._retention, pins=tuple(self._pins()))
        try:
            self._store.sweep(
                retention, self._run_id, active=self._in_use(), withdrawn=self._withdrawn()
            )
        except FtrainError as error:
            self._on_warning(f"old checkpoints can't be deleted: {error}")
        with self._marking:
            self._survey = None
        self.mark_expendable()

    def mark_expendable(self) -> None:
        """Mark the checkpoints that any writer may delete when the disk is full.

        A failure only leaves them in place.
        """
        if self._retention is None or not self._store.is_local:
            return
        with self._marking, suppress(FtrainError, OSError):
            survey = self._survey = self._survey or self._store.survey()
            withdrawn = self._withdrawn()
            sound = tuple(one for one in survey.versions if one.version not in withdrawn)
            # Until its record is written, a generation does not hide a damaged newer checkpoint.
            unrecorded = self._unrecorded.copy().items()
            parents = [one.step for fence, one in unrecorded if one and fence > survey.granted]
            policy = replace(self._retention, pins=(*self._pins(), *parents))
            held = {*self._in_use(), *self._store.pinned()}
            self._mark(expendable(replace(survey, versions=sound), policy, self._run_id, held))

    def unmark_expendable(self) -> None:
        """Keep all checkpoints from the writers, until the next sweep."""
        with self._marking, suppress(FtrainError, OSError):
            self._survey = None
            self._mark(frozenset())

    def _mark(self, keys: frozenset[VersionKey]) -> None:
        if keys != frozenset(marked_expendable(self._store.directory)):
            mark_expendable(self._store.follow_claim(), keys)
