"""Uploads checkpoints to ``checkpoint.remote`` while the job runs."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import msgspec

from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.remote.protocol.ownership import OwnerState
from ftrain.checkpoint.storage.claim import Claim
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.files.background import off_loop
from ftrain.comms.protocol.messages import Notice, StopRequest
from ftrain.launch.common.object_store.prefix_lease import PrefixLease, job_holder, job_token
from ftrain.launch.common.object_store.remote_copies import RemoteCopies
from ftrain.launch.common.object_store.upload_orders import UploadHeartbeat, UploadResult
from ftrain.launch.common.run_files.events import CopiedEvent, CopyFailedEvent, WarningEvent
from ftrain.launch.coordinator.bucket_end import PREFIX_LOST
from ftrain.launch.coordinator.features.base import JobContext, JobFeature, MessageHandlers
from ftrain.launch.coordinator.features.checkpoint_interval import elapsed_s
from ftrain.launch.coordinator.upload_dispatch import UploadDispatcher
from ftrain.recovery.protocol.membership.transitions import Phase


class Uploads(JobFeature):
    """Runs ``copies``, which is None without an object store, and has the nodes share its work.

    It also renews the job's ownership of the store, and stops a job that has lost it.

    Attributes:
        owner: the job's token for ``RemoteStore``.
    """

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self._loop = asyncio.get_running_loop()
        self._dispatcher = UploadDispatcher(job.spec, job.send, self._nodes, self._log_warning)
        self.owner = job_token(job.spec, job.launch)
        self.copies: RemoteCopies | None = None
        if job.spec.config.checkpoint.remote:
            self.copies = RemoteCopies(
                job.spec.config.checkpoint,
                DurableStore(Claim(job.directories.checkpoint_dir, job.launch).path),
                job.spec.run_id,
                on_copied=lambda fields: job.log.write(msgspec.convert(fields, CopiedEvent)),
                on_failed=self._failed,
                on_told=self._log_warning,
                spread=self._dispatcher.upload,
                owner=self.owner,
            )

    def messages(self) -> MessageHandlers:
        """The agents report on their parts of an upload."""
        return {UploadHeartbeat: self._dispatcher.hear, UploadResult: self._dispatcher.hear}

    def on_start(self) -> None:
        """Begin to renew the ownership, or to take it if the launch could not."""
        if self.owner:
            self._job.spawn(self._keep_prefix())

    async def _keep_prefix(self) -> None:
        job = self._job
        uri = job.spec.config.checkpoint.remote
        holder = await off_loop(job_holder, job.spec, job.launch)
        lease = PrefixLease(uri, job.directories.checkpoint_dir, holder, job.log.announce_warning)
        async with aclosing(lease):
            error = await lease.keep(self._owner_state)
        self.stop()
        job.log.write(CopyFailedEvent(text=str(error), reason=type(error).__name__))
        job.log.announce_warning(f"stopping: {error}")
        job.input(job.machine.receive, StopRequest(PREFIX_LOST))

    def _owner_state(self) -> OwnerState:
        machine = self._job.machine
        if machine.hard.ending or machine.phase in (Phase.SAVING, Phase.FINISHED):
            return OwnerState.ENDING
        return OwnerState.RUNNING

    async def run(self) -> None:
        """Upload until cancelled, continuing the interval of an earlier coordinator."""
        if self.copies is not None:
            copied = self._job.state.observed.current.copied
            await self.copies.run(elapsed_s(self._job.launch, copied.wall_s if copied else 0.0))

    def on_published(self, key: VersionKey) -> None:
        """Tell the uploads of a new checkpoint."""
        if self.copies is not None:
            self._loop.call_soon_threadsafe(self.copies.published, key[1])

    def begin_fences(self) -> None:
        """Record a new generation in the object store too, in the background."""
        if self.copies is not None and not self._job.directories.store.rescued:
            self._job.spawn(self.copies.begin_fences())

    def on_direct_uploads(self, store: DurableStore) -> None:
        """There is nothing to copy any more."""
        self.stop()
        self.copies = None

    def stop(self) -> None:
        """Upload nothing more."""
        if self.copies is not None:
            self.copies.stop()

    def _nodes(self) -> list[int]:
        return [report.node for report in self._job.machine.member_reports()]

    def _log_warning(self, text: str) -> None:
        self._job.log.write(WarningEvent(text=text))

    def _failed(self, text: str, kind: str, again: bool) -> None:
        self._job.log.write(CopyFailedEvent(text=text, reason=kind))
        if not again:
            self._job.log.show(Notice("warning", f"{text} (training continues)", {}))
