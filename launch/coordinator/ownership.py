"""The coordinator's claims on the job's directories (checkpoint/storage/ownership.py)."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ftrain.checkpoint.file_io.directory import explained
from ftrain.checkpoint.storage.claim import Claim
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.ownership import CHECK_EVERY_S, Ownership
from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.files.background import off_loop
from ftrain.comms.job import JobSpec, is_current
from ftrain.comms.protocol.messages import VersionId
from ftrain.comms.timers import sleep_aligned


class JobOwnership:
    """Takes the run directory over, and claims the checkpoint directory; ``RunDirectoryError``."""

    def __init__(self, job: JobSpec, job_path: Path, launch: str) -> None:
        if not is_current(job, job_path):  # a host may be elected long after it has started
            raise RunDirectoryError(
                f"the run directory {job.run_dir} was deleted or taken over by another job, so "
                "this host can't coordinate: start the job again"
            )
        folder = Path(job.config.checkpoint.dir or f"{job.run_dir}/checkpoints")
        run: Claim | None = Claim(Path(job.run_dir), launch)
        if job.config.launch.watch:
            # A Session claims both directories itself there, and would stop if it lost one.
            run = None
            folder = Path(job.run_dir, "state", "no-checkpoints")
        self._run = run
        self.run_dir = run.path if run else Path(job.run_dir)  # for every write
        # This stays as configured, while `store` may move to a rescue directory.
        self.checkpoint_dir = folder
        self._claim = Claim(folder, launch) if run and job.config.checkpoint.enabled else None
        self.store = DurableStore(folder, claim=self._claim)
        self._group = job.config.fleet.group if job.config.fleet.directory else None
        self.emptied: deque[str] = deque()  # messages that the coordinator has to act on
        if run is not None:
            with explained(run.directory, 0):
                run.add()
                run.take_over()

    def begin(self, *, begun: bool) -> None:
        """Add the checkpoint directory's claim, unless the launch has ``begun`` and lost it."""
        self.claims = Ownership(self._run, self._claim, begun=begun, on_emptied=self.emptied.append)

    def before_planning(self) -> None:
        """Take the checkpoint directory over; blocks, and raises ``RunDirectoryError``.

        Until then, the nodes of the launch that this one resumes may still save there.
        """
        self.claims.settle()
        if self.claims.rescue is not None:
            self.store.follow_claim()
        elif not self.claims.lost:
            if missing := self.claims.missing:
                raise missing.missing()
            self.claims.take_over()

    @property
    def lost_run_dir(self) -> bool:
        """Whether it is the run directory that the job has lost."""
        return bool(self.claims.lost) and self.claims.missing is self._run

    async def end_text(self, durable: VersionId | None) -> str:
        """The last message if the same command would not resume the job; otherwise ""."""
        if self.claims.lost:
            step = None if self.emptied or not durable else durable.step
            return self.claims.end_text(step, self._group)
        with suppress(TimeoutError):  # a stall is no deletion
            if claim := await asyncio.wait_for(off_loop(self.claims.vanished), CHECK_EVERY_S):
                return (
                    f"the job has ended, but {claim.directory} was just deleted, unmounted or "
                    "taken over by another job: see what is left with `ftrain checkpoints list`"
                )
        return ""

    async def watch(self, checked: Callable[[], None]) -> None:
        """Check the claims until cancelled."""
        while True:
            checked()
            await sleep_aligned(CHECK_EVERY_S)
            await off_loop(lambda: self.claims.check(time.monotonic()))
