"""Watches a job's claims (claim.py), and decides what the loss of one means."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ftrain.checkpoint.file_io.directory import explained
from ftrain.checkpoint.storage.claim import POLL_S, Claim
from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.files import strict_path

CHECK_EVERY_S = 1.0
MISSING_S = 5.0  # for which a claim must stay missing, unless another job's is there


class _Watch:
    """One claim over time.  ``within``: the claim on the run directory."""

    def __init__(self, claim: Claim, what: str, within: Claim | None, *, begun: bool) -> None:
        self.claim, self._what, self._begun = claim, what, begun
        self.device: int | None = None  # of the claim; None: it has not been seen
        self.missing_since_s: float | None = None
        self.add = claim.add
        self.is_inside = False
        if within is not None and claim.directory.is_relative_to(within.directory):
            inside = within.path / claim.directory.relative_to(within.directory)
            self.add, self.is_inside = replace(claim, directory=inside).add, True

    def loss(self, now_s: float) -> str:
        """What has happened to the directory; "" if nothing, or if that is not known yet."""
        since_s, self.missing_since_s = self.missing_since_s, None
        claim, where = self.claim, f"the {self._what} {self.claim.directory}"
        with suppress(OSError):  # an error of the file system is no deletion
            if self.device is None and (not self._begun or self.may_recreate()):
                self.add()
            with suppress(OSError):  # bypasses a client's cache, and keeps purges of old files away
                os.utime(claim.folder)
            if claim.exists():
                self.device = claim.folder.stat().st_dev
                return ""
            self.missing_since_s = now_s if since_s is None else since_s
            if claim.others():
                return f"{where} was taken over by another job"
            if not self.is_on_device(claim.directory):  # unmounted
                self.missing_since_s = now_s
            elif now_s - self.missing_since_s >= MISSING_S:
                return f"{where} was deleted, moved or emptied"
        return ""

    def may_recreate(self) -> bool:
        """Allow recreation only in the run directory: elsewhere a new run would resume from it."""
        return self.is_inside and self.claim.find() is None and not self.claim.others()

    def is_on_device(self, path: Path) -> bool:
        """Whether ``path`` is, or would be, on the file system that had the claim."""
        nearest = next(one for one in (path, *path.parents) if strict_path.exists(one))
        return self.device in (None, nearest.stat().st_dev)


class Ownership:
    """Adds a job's claims and watches them.  Calls block on the disk; any thread may make them.

    Args:
        run: the claim on the run directory.
        checkpoints: the claim on the checkpoint directory.
        begun: an earlier process of the launch has added the claims, so a missing one is lost.
        on_emptied: called with a message when the job has lost its checkpoints, and can save again.
    """

    def __init__(
        self,
        run: Claim | None,
        checkpoints: Claim | None,
        *,
        begun: bool = False,
        on_emptied: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.lost = ""  # why the job must stop
        self.rescue: Path | None = None  # where it saves, if not in its checkpoint directory
        self._run = _Watch(run, "run directory", None, begun=begun) if run else None
        self._checkpoints = (
            _Watch(checkpoints, "checkpoint directory", run, begun=begun) if checkpoints else None
        )
        self._watches = [watch for watch in (self._run, self._checkpoints) if watch]
        self._on_emptied = on_emptied
        self._lock = threading.Lock()
        self.check(time.monotonic())

    @property
    def missing(self) -> Claim | None:
        """A claim that the last check did not find."""
        return next((one.claim for one in self._watches if one.missing_since_s is not None), None)

    def check(self, now_s: float) -> None:
        """Look at the claims once, and act on a loss."""
        with self._lock:
            lost = self.lost or (self._run.loss(now_s) if self._run else "")
            watch, loss = self._checkpoints, ""
            if watch and self.rescue is None:
                loss = (lost if watch.is_inside else "") or watch.loss(now_s)
            with suppress(OSError):  # the next check tries again
                if watch and loss and not lost and watch.may_recreate():
                    emptied, loss = loss, ""
                    watch.add()
                    watch.missing_since_s = None
                    self._on_emptied(f"{emptied}: its checkpoints are gone, and training continues")
                elif watch and loss:
                    self.rescue = _move_to_rescue(watch)
                    self._on_emptied(f"{loss}: saving to {self.rescue}, and stopping")
            self.lost = lost or loss

    def settle(self) -> None:
        """Check until it is known what a missing claim means, but not for an unmounted one."""
        deadline_s = time.monotonic() + 2 * MISSING_S
        self.check(time.monotonic())
        while self.missing and not self.lost and time.monotonic() < deadline_s:
            time.sleep(POLL_S)  # nothing announces that a directory is back
            self.check(time.monotonic())

    def take_over(self) -> None:
        """Remove the claims of other jobs."""
        for watch in self._watches:
            with suppress(OSError):  # the next fence hides what they still publish
                watch.claim.take_over()

    def problem(self) -> str:
        """Why no checkpoint can be written now; "" if the claim for it is there."""
        if (watch := self._checkpoints) is None:
            return ""
        try:
            with explained(watch.claim.directory, 0):
                for one in self._watches:
                    if one.device is None and not self.lost:
                        one.add()
                return "" if watch.claim.find() else str(watch.claim.missing())
        except RunDirectoryError as error:
            return str(error)

    def vanished(self) -> Claim | None:
        """A claim that was there, and is not now; without waiting or acting."""
        for watch in self._watches:
            with suppress(OSError):
                if watch.device is not None and not watch.claim.exists():
                    return watch.claim
        return None

    def end_text(self, step: int | None, group: int | None = None) -> str:
        """The last message of a job, or replica ``group``, that has :attr:`lost` a claim, and has
        ``step`` on disk."""
        if step is None or self._checkpoints is None:
            return f"stopped without a checkpoint, because {self.lost}: start the job again"
        place = self.rescue or self._checkpoints.claim.directory
        how = f"start the job with a new run directory and checkpoint.dir={place}"
        if group is not None:
            how = f"move it to group-{group} in a new directory, and give that as checkpoint.dir"
        return f"stopped, because {self.lost}. Step {step} is in {place}: to continue, {how}"


def _move_to_rescue(watch: _Watch) -> Path:
    """Claim a rescue directory: outside the lost ones, if that is on their shared file system."""
    with suppress(FileNotFoundError):
        watch.claim.folder.rmdir()
    if found := watch.claim.find():  # by an earlier process
        return found.directory
    *outside, inside = watch.claim.rescues()
    for rescue in outside if watch.is_inside else outside[1:]:
        with suppress(OSError):
            if watch.is_on_device(rescue.directory):
                rescue.add()
                return rescue.directory
    inside.add()
    return inside.directory
