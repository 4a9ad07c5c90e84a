"""The coordinator's persistent state.

The highest generation granted (``epoch``) must never be lost: granted twice, it could be the fence
of two groups.  It has a small file of its own, overwritten in place and synced (0.1 ms where a
synced rename takes ten times as long), and is written first.  The rest of the membership state only
has to survive the process, since a host that loses power also loses its agents and ranks.  What is
known about checkpoints matters to later launches, so ``recovery.json`` is synced.

A full disk does not end training: the state stays in memory and is stored later.  Until then the
agents' reports and the fences of the checkpoints keep generations unique, because a coordinator
always starts above both.  The agents' reports also repeat their newest withdrawn snapshots.

No decision reads the event log, which drops old events.  ``observations.json`` has what decisions
need of the events.  Like the membership state, it only has to survive the process.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from ftrain.checkpoint.file_io.directory import replace_file
from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError, RunDirectoryError
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.files.background import FileQueue
from ftrain.comms.files.disk_faults import before_write
from ftrain.comms.protocol.messages import Skip, VersionId
from ftrain.comms.wire import BAD_INPUT
from ftrain.launch.common.run_files.events import EVENT_TYPES, parse_event
from ftrain.launch.coordinator.observations import OBSERVED_EVENTS, Observations
from ftrain.launch.reporting.summary import RunSummary
from ftrain.recovery.protocol.membership.records import MembershipHard, StepDown
from ftrain.recovery.protocol.membership.replay import Rewind

_DIGITS = 20
_OBSERVED_KINDS = frozenset(kind for kind, one in EVENT_TYPES.items() if one in OBSERVED_EVENTS)
# Every round of parity takes another time, and a smaller change than this is not worth a write.
_PARITY_CHANGE_S = 1.0


class HardStore:
    """``coordinator.json`` and ``epoch`` in ``directory``.

    Raises :class:`RunDirectoryError` when they can't be read or written: guessing is not allowed.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / "coordinator.json"
        self._epoch_path = directory / "epoch"
        self._unsaved: MembershipHard | None = None
        try:
            self._fd = os.open(self._epoch_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
            self._epoch = self._read_epoch()
        except (OSError, ValueError) as error:
            raise RunDirectoryError(
                f"{self._epoch_path} can't be used ({error}): use another run directory"
            ) from None

    def load(self) -> MembershipHard | None:
        """What an earlier coordinator of this run stored; None when there was none."""
        try:
            hard = msgspec.json.decode(self._path.read_bytes(), type=MembershipHard)
        except FileNotFoundError:
            return MembershipHard(epoch=self._epoch) if self._epoch else None
        except BAD_INPUT:
            # Only the epoch is synced; the rest may be lost with the host, and with its agents.
            return MembershipHard(epoch=self._epoch) if self._epoch else None
        except OSError as error:
            raise RunDirectoryError(
                f"{self._path} can't be read as the coordinator's state ({error}): use another "
                "run directory"
            ) from None
        if self._epoch > hard.epoch:  # granted, and then the process or the host died
            return replace(hard, epoch=self._epoch, formation=None)
        return hard

    def save(self, hard: MembershipHard) -> str:
        """Store; when this returns the epoch is on stable storage. Otherwise the answer is why the
        disk does not take it, and :meth:`retry` tries again."""
        self._unsaved = hard
        return self.retry()

    def retry(self) -> str:
        """Store what could not be stored; why it still can't, or empty: all is."""
        hard = self._unsaved
        if hard is None:
            return ""
        try:
            if hard.epoch > self._epoch:
                before_write()
                os.pwrite(self._fd, b"%0*d" % (_DIGITS, hard.epoch), 0)
                os.fdatasync(self._fd)
                self._epoch = hard.epoch
            write_atomically(self._path, msgspec.json.encode(hard))
        except OSError as error:
            return error.strerror or str(error)
        self._unsaved = None
        return ""

    def close(self) -> None:
        """Close the files."""
        os.close(self._fd)

    def _read_epoch(self) -> int:
        text = os.pread(self._fd, _DIGITS, 0)
        if not text:
            os.pwrite(self._fd, b"0" * _DIGITS, 0)
            os.fsync(self._fd)
            directory = os.open(self._epoch_path.parent, os.O_RDONLY | os.O_DIRECTORY)
            os.fsync(directory)  # the file itself has to be found again too
            os.close(directory)
        return int(text or b"0")


@dataclass(frozen=True, slots=True)
class RecoveryState:
    """What choosing a restore needs to know and the checkpoint files don't show."""

    withdrawn: frozenset[VersionId] = frozenset()  # captured wrongly, though their digests match
    published: VersionKey | None = None  # the last checkpoint, to notice when it is missing
    skips: frozenset[Skip] = frozenset()
    rewinds: tuple[Rewind, ...] = ()
    replayed_step: int = -1  # the newest; if it ended a launch, the next one meets it again


class RecoveryStore:
    """``recovery.json`` in ``directory``; any thread may call it.

    Raises :class:`RunDirectoryError` when the file can't be read.  Writing never raises.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / "recovery.json"
        self._lock = threading.Lock()
        self.problem = ""  # why `state` is not on disk; empty: it is
        try:
            self.state = msgspec.json.decode(self._path.read_bytes(), type=RecoveryState)
        except FileNotFoundError:
            self.state = RecoveryState()
        except (OSError, *BAD_INPUT) as error:
            raise RunDirectoryError(
                f"{self._path} can't be read ({error}). It lists the checkpoints that must not be"
                " restored: restore the file, or delete it to rebuild the list from events.jsonl"
            ) from None

    def import_log(self, summary: RunSummary) -> None:
        """Take over what only the event log has: earlier releases stored it nowhere else."""
        logged, stored = summary.published_key, self.state.published
        newer_generation = logged is not None and (stored is None or logged[0] > stored[0])
        self.record(withdrawn=summary.withdrawn, published=logged if newer_generation else None)

    def record(
        self,
        *,
        withdrawn: Collection[VersionId] = (),
        published: VersionKey | None = None,
        skips: Collection[Skip] | None = None,
        rewinds: tuple[Rewind, ...] | None = None,
        replayed_step: int = -1,
    ) -> None:
        """Add to the state, or replace its ``skips`` or ``rewinds``, and sync it; after a failure
        :meth:`retry` tries again."""
        with self._lock:
            old = self.state
            self.state = RecoveryState(
                old.withdrawn.union(withdrawn),
                published or old.published,
                old.skips if skips is None else frozenset(skips),
                old.rewinds if rewinds is None else rewinds,
                old.replayed_step if replayed_step < 0 else replayed_step,
            )
            if self.state == old and not self.problem:
                return
            try:
                replace_file(self._path, msgspec.json.encode(self.state))
            except OSError as error:
                self.problem = error.strerror or str(error)
            else:
                self.problem = ""

    def retry(self) -> str:
        """Store what could not be stored; returns :attr:`problem`."""
        if self.problem:
            self.record()
        return self.problem


class StepDownStore:
    """``memory.json`` in ``directory``.  The user may delete it, and a damaged one is ignored."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "memory.json"
        self.stored: StepDown | None = None
        with suppress(OSError, *BAD_INPUT):
            self.stored = msgspec.json.decode(self._path.read_bytes(), type=StepDown)

    def save(self, step_down: StepDown | None) -> None:
        """Store it, or delete the file for None.  After a failure, the next call tries again."""
        if step_down == self.stored:
            return
        with suppress(OSError):
            if step_down is None:
                self._path.unlink(missing_ok=True)
            else:
                replace_file(self._path, msgspec.json.encode(step_down))
            self.stored = step_down


class ObservationStore:
    """``observations.json`` in ``directory``, which ``files`` writes in the background.

    ``logged`` is what the event log says about this launch.  It stands in for a file that is
    missing, as in a run of an earlier release, or damaged.
    """

    def __init__(self, directory: Path, logged: Observations, files: FileQueue) -> None:
        self._path = directory / "observations.json"
        self._files = files
        self._queued = False
        self.current = logged
        self._stored = Observations(logged.launch)
        with suppress(OSError, *BAD_INPUT):
            self._stored = msgspec.json.decode(self._path.read_bytes(), type=Observations)
            self.current = self._stored.completed_by(logged)
        self.retry()

    def hear(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Take an event that is being logged.  Only the event loop logs the observed kinds."""
        if kind in _OBSERVED_KINDS:
            line = {**fields, "kind": kind, "wall_s": time.time()}
            self.current = self.current.after(parse_event(msgspec.to_builtins(line, enc_hook=str)))
            self.retry()

    def count_troubles(self, counts: Mapping[str, int]) -> None:
        """Replace the counts of the signs of trouble."""
        self.current = replace(self.current, troubles=dict(counts))
        self.retry()

    def retry(self) -> None:
        """Queue a write if the file is behind, unless one is queued already."""
        if not self._queued and self._is_behind():
            self._queued = True
            self._files.submit(self._store)

    def _is_behind(self) -> bool:
        stored = self._stored
        if abs(self.current.parity_s - stored.parity_s) >= _PARITY_CHANGE_S:
            return True
        return replace(self.current, parity_s=stored.parity_s) != stored

    def _store(self) -> None:
        # The flag is cleared first, so that a change during this write queues another one.
        self._queued = False
        newest = self.current
        # On a full disk the file stays behind, and the next retry writes it.
        with suppress(OSError):
            write_atomically(self._path, msgspec.json.encode(newest))
            self._stored = newest


def begin_with(
    hard: MembershipHard | None, launch: str, store: DurableStore, withdrawn: Collection[VersionId]
) -> MembershipHard:
    """What a coordinator of ``launch`` goes on from, given what the one before stored.

    It counts on no version that was withdrawn, and begins above every fence in the checkpoint
    directory: ranks that ran without a launcher count their own fences, and what they saved is to
    be resumed from too; and a full disk may have kept an epoch from being stored.
    """
    hard = hard or MembershipHard()
    if hard.durable in withdrawn:
        hard = replace(hard, durable=None)
    try:
        newest = store.survey().fence
    except FtrainError:
        if hard.launch != launch:
            raise
        newest = 0  # a directory that went away while the job runs is not this process's end
    return replace(hard, epoch=newest, formation=None) if newest > hard.epoch else hard
