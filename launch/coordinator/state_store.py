"""Reads and writes the coordinator's state: the files that ``state.py`` lists, and etcd's copy.

The *membership state* is what the ``Membership`` machine persists, including the generation number.
The *recovery state* (``RecoveryState``) includes the last published checkpoint and the *withdrawn*
snapshots, which must not be restored. The result of a write is called a *problem*: the system's
error text if the write to the disk has failed, or "" after a success.

A full disk does not end training: the state stays in memory and is stored later. Until then the
agents' reports and the checkpoint directory keep generation numbers unique, because a coordinator
always starts above both. The agents' reports also repeat their newest withdrawn snapshots.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import TypeVar

import msgspec

from ftrain.checkpoint.file_io.directory import replace_file
from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.files.background import FileQueue
from ftrain.comms.files.disk_faults import before_write
from ftrain.comms.protocol.messages import VersionId
from ftrain.comms.wire import BAD_INPUT
from ftrain.launch.coordinator.job_election import JobTerm
from ftrain.launch.coordinator.state import (
    GENERATION_FILE,
    MEMBERSHIP,
    RECOVERY,
    RecoveryState,
    StateFile,
)
from ftrain.launch.reporting.summary import RunSummary
from ftrain.recovery.protocol.membership.records import MembershipHard

_Value = TypeVar("_Value")

# The generation number has a fixed width, so that a new one overwrites all of the old one.
_GENERATION_DIGITS = 20


class StateStore:
    """Reads and writes the state files in ``directory``.

    :meth:`read`, :meth:`write` and :meth:`write_later` serve any file and remember nothing, so a
    feature may create a store of its own for them.

    The other methods are for the recovery state and the membership state, and only one store may
    use them: ``JobState.store``. That store remembers failed writes, so that they can be repeated.
    It also saves to etcd if ``term`` is given, which means that the coordinator is the elected
    leader.

    Reading may raise :class:`RunDirectoryError`. A failed write to the disk does not raise.
    """

    def __init__(
        self, directory: Path, queue: FileQueue | None = None, term: JobTerm | None = None
    ) -> None:
        # The state goes to the directory, and to etcd if there is a term.  The queue's thread does
        # the background writes, because a shared file system may stall for longer than a lease.
        self.directory = directory
        self.queue = FileQueue("ftrain-state") if queue is None else queue
        self._term = term

        # Several threads change the recovery state.  The event loop reads it and its problem
        # without the lock, which is held during a write.
        self._recovery_lock = threading.Lock()
        self.recovery_problem = ""

        # Only one thread at a time stores the membership state, after `open_generation_file`.
        self._generation_fd = -1
        self._stored_generation = 0
        self._unsaved_membership: MembershipHard | None = None

    # ------------------------------------------------------------------ any file

    def read(self, file: StateFile[_Value]) -> _Value | None:
        """Returns the file's validated content, or None if the file is missing.

        An unreadable or damaged file also gives None. But if ``file`` defines an error message for
        that case, :class:`RunDirectoryError` is raised with that message.
        """
        path = self.directory / file.name
        try:
            return msgspec.json.decode(path.read_bytes(), type=file.value_type)
        except FileNotFoundError:
            return None
        except (OSError, *BAD_INPUT) as error:
            is_unreadable = isinstance(error, OSError)
            message = file.unreadable_message if is_unreadable else file.damaged_message
            if message:
                raise RunDirectoryError(message.format(path=path, error=error)) from None
            return None

    def write(self, file: StateFile[_Value], value: _Value | None) -> str:
        """Writes ``value`` to the file atomically, or deletes the file if ``value`` is None.

        It blocks, and returns the error text, or "" after a success.
        """
        path = self.directory / file.name
        try:
            if value is None:
                path.unlink(missing_ok=True)
            elif file.synced:
                replace_file(path, msgspec.json.encode(value))
            else:
                write_atomically(path, msgspec.json.encode(value))
        except OSError as error:
            return _problem(error)
        return ""

    def write_later(self, file: StateFile[_Value], value: _Value | None) -> None:
        """Queues a :meth:`write` in the background. A failure is not reported or retried."""
        self.queue.submit(partial(self.write, file, value))

    # ------------------------------------------------------------------ the recovery state

    @cached_property
    def recovery(self) -> RecoveryState:
        """Returns the current recovery state, including changes that could not be written yet.

        The first access reads the file, and gives an empty state if the file is missing. In a
        coordinator, :meth:`import_log` makes that access at the start.
        """
        return self.read(RECOVERY) or RecoveryState()

    def import_log(self, summary: RunSummary) -> None:
        """Stores in the recovery state what earlier releases of ftrain kept only in the event log.

        From the log's ``summary``, it takes the withdrawn snapshots and the last published
        checkpoint. The checkpoint is taken only if none is stored, or if the stored one is from an
        earlier generation.
        """
        logged = summary.published_key
        stored = self.recovery.published
        is_newer_generation = logged is not None and (stored is None or logged[0] > stored[0])
        published = logged if is_newer_generation else None
        self.record(withdrawn=summary.withdrawn, published=published)

    def record(
        self, *, withdrawn: Collection[VersionId] = (), published: VersionKey | None = None
    ) -> None:
        """Adds ``withdrawn`` snapshots to the recovery state, and writes it to the disk.

        ``published``, if given, replaces the last published checkpoint. The call blocks, and leaves
        the error text, or "", in ``recovery_problem``. Without arguments, it only repeats a failed
        write.
        """
        self.update_recovery(lambda state: state.updated(withdrawn=withdrawn, published=published))

    def update_recovery(self, change: Callable[[RecoveryState], RecoveryState]) -> None:
        """Replaces the recovery state with ``change(state)``, and writes it to the disk.

        The write is skipped if nothing has changed and the last write has succeeded. Its error
        text, or "", is left in ``recovery_problem``. This blocks, and any thread may call it.
        """
        with self._recovery_lock:
            previous = self.recovery
            self.recovery = change(previous)
            if self.recovery != previous or self.recovery_problem:
                self.recovery_problem = self.write(RECOVERY, self.recovery)

    # ------------------------------------------------------------------ the membership state

    def open_generation_file(self) -> None:
        """Opens or creates the file that holds the highest generation number, and reads the number.

        It must be called before the membership state is loaded or saved. The file stays open until
        :meth:`close`. If it can't be used, :class:`RunDirectoryError` is raised.
        """
        path = self.directory / GENERATION_FILE
        try:
            self._generation_fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
            digits = os.pread(self._generation_fd, _GENERATION_DIGITS, 0)
            if not digits:
                self._initialize_generation_file()
            self._stored_generation = int(digits or b"0")
        except (OSError, ValueError) as error:
            raise RunDirectoryError(
                f"{path} can't be used ({error}): use another run directory"
            ) from None

    def _initialize_generation_file(self) -> None:
        os.pwrite(self._generation_fd, b"0" * _GENERATION_DIGITS, 0)
        os.fsync(self._generation_fd)
        # The directory is synced too, so that the new file is still in it after a power cut.
        directory_fd = os.open(self.directory, os.O_RDONLY | os.O_DIRECTORY)
        os.fsync(directory_fd)
        os.close(directory_fd)

    def load_membership(self) -> MembershipHard | None:
        """Returns the membership state that an earlier coordinator has stored, or None if none has.

        A damaged file counts as missing. If the generation number's own file has a higher number,
        the result gets that number, even if the rest of the state is missing. With etcd, this
        method also merges etcd's recovery state into the one on the disk, and may return etcd's
        membership state instead (``JobTerm.take_over`` chooses).
        """
        hard = self.read(MEMBERSHIP)
        if self._stored_generation > (hard.epoch if hard else 0):
            # The process or the host died after it had granted this generation.
            hard = replace(hard or MembershipHard(), epoch=self._stored_generation, formation=None)
        if self._term is None:
            return hard
        self.update_recovery(self._term.merge_recovery)
        return self._term.take_over(hard)

    def save_membership(self, hard: MembershipHard) -> str:
        """Stores the membership state in etcd, if the job uses etcd, and then on the disk.

        It blocks until etcd has accepted the state, and raises ``LeadershipLostError`` if this
        coordinator stops being the leader. Returns the disk's error text, or "" after a success.
        :meth:`retry` repeats a failed write to the disk.
        """
        if self._term is not None:
            self._term.save(hard, self.recovery)
        self._unsaved_membership = hard
        return self._write_membership()

    def _write_membership(self) -> str:
        hard = self._unsaved_membership
        if hard is None:
            return ""
        # The generation number goes first, so that it is never behind the rest of the state.
        problem = self._write_generation(hard.epoch) or self.write(MEMBERSHIP, hard)
        if not problem:
            self._unsaved_membership = None
        return problem

    def _write_generation(self, generation: int) -> str:
        if generation <= self._stored_generation:
            return ""
        try:
            before_write()
            os.pwrite(self._generation_fd, b"%0*d" % (_GENERATION_DIGITS, generation), 0)
            os.fdatasync(self._generation_fd)
        except OSError as error:
            return _problem(error)
        self._stored_generation = generation
        return ""

    def retry(self) -> str:
        """Repeats failed writes of the recovery state and the membership state.

        Returns the error text of a write that still fails, or "" if both are on the disk.
        """
        if self.recovery_problem:
            self.record()
        recovery_problem = self.recovery_problem
        return self._write_membership() or recovery_problem

    def close(self) -> None:
        """Closes the file of the generation number."""
        os.close(self._generation_fd)


def _problem(error: OSError) -> str:
    return error.strerror or str(error)
