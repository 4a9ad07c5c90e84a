"""Keeps other jobs out of the directories of a run that has no launcher to do that.

A *lock* on the checkpoint directory makes a second job refuse to start.

A *claim* is an empty folder that a job creates in a directory to mark that directory as its own
(``checkpoint/storage/claim.py``).  If the claim disappears, the job knows that the directory was
deleted, or taken over by another job.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from ftrain.checkpoint.storage.claim import Claim
from ftrain.checkpoint.storage.lock import hold_versions
from ftrain.checkpoint.storage.ownership import MISSING_S, Ownership
from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.files.background import briefly

# The Sessions of a process share its locks.  For each locked directory, these hold the lock's
# file descriptor and the number of Sessions that use it.
_lock_fds: dict[str, int] = {}
_lock_users: Counter[str] = Counter()


class DirectoryGuard:
    """Holds one Session's lock and claims.  Only rank 0 takes them, and only without a launcher.

    ``note`` shows a message to the user, and ``now_s`` is the current monotonic time.
    """

    def __init__(self, note: Callable[[str], None], now_s: float) -> None:
        self._note = note

        # The directory whose lock this Session uses; "" if there is none.
        self.locked_directory = ""

        # The claims, once they are added, and when they were last checked between checkpoints.
        self.claims: Ownership | None = None
        self._checked_s = now_s

        # Whether the checkpoints so far have disappeared, and no other was attempted since.
        self._emptied = False

    def lock(self, directory: Path) -> str:
        """Lock the checkpoint directory, or share the lock if this process already holds it.

        Returns "" on success, and otherwise the error message.
        """
        path = os.path.realpath(directory)
        if path not in _lock_fds:
            try:
                _lock_fds[path] = hold_versions(Path(path), "run the script in another directory")
            except RunDirectoryError as error:
                return str(error)
        if not self.locked_directory:
            _lock_users[path] += 1
            self.locked_directory = path
        return ""

    def unlock(self) -> None:
        """Stop using the lock, and release it unless another Session of this process uses it."""
        path = self.locked_directory
        self.locked_directory = ""
        if path:
            _lock_users[path] -= 1
            if not _lock_users[path]:
                _close_lock(path)

    def add_claims(self, run: Claim | None, checkpoints: Claim | None) -> None:
        """Create this job's claims in the run directory and in the checkpoint directory.

        They are stored in :attr:`claims` for later checks.  Pass None for a directory that should
        get no claim.
        """
        self.claims = Ownership(run, checkpoints, on_emptied=self._on_emptied)

    def _on_emptied(self, text: str) -> None:
        self._note(text)
        self._emptied = True

    def wants_checkpoint(self, now_s: float) -> bool:
        """Whether a checkpoint should be written now, because a directory or its claim has gone.

        It may be called in every step: it reads the disk only every few seconds, with a timeout.
        """
        claims = self.claims
        if claims is None or now_s < self._checked_s + MISSING_S:
            return False
        self._checked_s = now_s
        was_missing = claims.missing

        def check() -> bool:
            claims.check(now_s)
            return bool(claims.lost or self._emptied or (claims.missing and not was_missing))

        return briefly(check, False)

    def prepare_checkpoint(self) -> bool:
        """Check this job's claims before a checkpoint is written, and remove other jobs' claims.

        Returns True if a lost checkpoint directory was replaced by an empty one since the last
        call.  If a claim is missing, this may first wait several seconds for it to come back.

        The caller must also check ``claims.lost``, whatever the result.  That is set if the job has
        to stop, for example because another job has taken over a directory.
        """
        assert self.claims is not None
        self.claims.settle()
        self.claims.take_over()
        emptied = self._emptied
        self._emptied = False
        return emptied


def _close_lock(path: str) -> None:
    fd = _lock_fds.pop(path, -1)
    if fd >= 0:
        os.close(fd)


def _close_all_locks() -> None:
    _lock_users.clear()
    for path in list(_lock_fds):
        _close_lock(path)


# A data loader's forked workers may outlive this process, and must not keep its directories locked.
os.register_at_fork(after_in_child=_close_all_locks)
