"""A host's own dealings with the bucket of a job with direct uploads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import cast

from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.comms.errors import FtrainError
from ftrain.comms.files.background import briefly, off_loop
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import Notice
from ftrain.launch.common.checkpoints.direct_uploads import read_in_bucket
from ftrain.launch.common.checkpoints.restorable import restorable
from ftrain.launch.common.object_store.write_check import write_refusal
from ftrain.launch.reporting.trainers import read_step_numbers

_LOOK_S = 15.0


class HostBucket:
    """Checks this host's key, and finds the step to resume from if no coordinator can name it.

    Attributes:
        is_direct: whether the coordinator has said that the job uploads directly.
        is_behind: whether the job is over, and the bucket lacks its last step.  The ranks' exit
            codes then don't tell how the job ends.
        launch: the job's identifier, which counts as its token in the bucket.
    """

    def __init__(self, job: JobSpec) -> None:
        self.is_direct = False
        self.is_behind = False
        self.launch = ""
        self._job = job
        self._config = job.config.checkpoint
        self._told_step: int | None = None
        self._check: asyncio.Task[str] | None = None

    def hear(self, notice: Notice) -> None:
        """Take the coordinator's notice of direct uploads."""
        self.is_direct = True
        if "uploaded_step" in notice.data:
            self.is_behind = True
            self._told_step = cast("int", notice.data["uploaded_step"])

    def check(self, spawn: Callable[..., asyncio.Task[str]]) -> asyncio.Task[str]:
        """The task that finds why the store denies this host's writes.  It is started once."""
        if self._check is None:
            self._check = spawn(off_loop(write_refusal, self._config.remote))
        return self._check

    @property
    def is_refused(self) -> bool:
        """Whether the check has found that the store denies this host's writes."""
        check = self._check
        return bool(check and check.done() and not check.cancelled() and check.result())

    def known_resume(self) -> str:
        """Where the same command resumes, as far as this host has heard; "" if it can't."""
        if not self.is_direct:
            return ""
        step = self._told_step
        if step is None:
            known = briefly(partial(read_in_bucket, Path(self._config.dir)), None)
            step = known.step if known else -1
        return self._resume_text(step)

    async def leave(self, generation: int) -> str:
        """The coordinator is gone, and nothing was saved: release the prefix.

        Returns what :meth:`known_resume` does, but from the bucket itself if that answers.
        ``generation`` is that of this host's last ranks.
        """
        if not self.is_direct:
            return ""
        try:
            step = await asyncio.wait_for(off_loop(self._leave, generation), _LOOK_S)
        except FtrainError, TimeoutError:
            return self.known_resume()
        return self._resume_text(step)

    def _leave(self, generation: int) -> int:
        from ftrain.checkpoint.destination import open_store
        from ftrain.checkpoint.protocol.bucket_access import BucketAccess
        from ftrain.checkpoint.remote.bucket import BucketStore

        access = BucketAccess.of(self._job.config)
        store = cast("BucketStore", open_store(self._config.dir, access, "", self.launch))
        with closing(store.remote.place):
            record = store.remote.ownership.read()
            if record is not None and not record.is_held_by(self.launch):
                return -1  # the same command would find another job there
            usable = restorable(store.survey())
            # After a newer generation, this host may only be cut off from a job that goes on.
            if max(store.fences(), default=0) <= generation:
                with suppress(FtrainError):  # the next job then waits for the lease to end
                    store.remote.ownership.release()
        return usable[0].step if usable else -1

    def _resume_text(self, step: int) -> str:
        if step < 0:
            return ""
        own = briefly(lambda: read_step_numbers(self._job.run_dir).own(step), step)
        return f"the same command resumes from step {own} in {place_name(self._config.remote)}"
