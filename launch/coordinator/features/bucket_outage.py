"""Keeps a job's last checkpoint when its direct upload fails, and says where it is."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, cast

import msgspec

from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.checkpoint.storage.claim import Claim
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError, ObjectStoreError, StoreUnreachableError
from ftrain.comms.files.background import briefly, off_loop
from ftrain.comms.protocol.messages import NodeReport, NodeState, Notice
from ftrain.launch.common.checkpoints.direct_uploads import write_in_bucket
from ftrain.launch.common.object_store.remote_copies import RemoteCopies
from ftrain.launch.common.object_store.write_check import DIRECT_UPLOADS
from ftrain.launch.common.run_files.events import CopiedEvent, CopyFailedEvent
from ftrain.launch.common.validation.joining import is_spread
from ftrain.launch.coordinator.bucket_end import PREFIX_LOST, BucketFacts, end_with_bucket
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.direct_uploads import DirectUploads
from ftrain.launch.coordinator.features.lapses import JobLapses
from ftrain.launch.coordinator.features.publishing import Publishing
from ftrain.launch.coordinator.features.uploads import Uploads
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.records import EXIT_FORCED

if TYPE_CHECKING:
    from ftrain.checkpoint.remote.bucket import BucketStore

_PROBE_EVERY_S = 2.0
_DISK_S = 10.0
_MAY_PASS = (ObjectStoreError.__name__, StoreUnreachableError.__name__)


class BucketOutage(JobFeature):
    """One host saves to its disk instead.  Several hosts have no common disk, so they wait.

    The job's end is announced only once it is known what the bucket has.
    """

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self._bucket: BucketStore | None = None
        self._is_on_disk = False

    def on_direct_uploads(self, store: DurableStore) -> None:
        """Begin to watch the uploads."""
        self._bucket = cast("BucketStore", store)

    def on_report(self, report: NodeReport) -> None:
        """Change to the disk before the machine orders the next attempt."""
        job = self._job
        if self._bucket is None or not report.write_failed or is_spread(job.spec):
            return
        if not (job.machine.hard.ending or report.state is NodeState.DONE):
            return
        bucket = self._bucket
        self._bucket = None
        local = job.directories.store
        if not briefly(partial(_prepare_disk, bucket, local), False, _DISK_S):
            return
        self._is_on_disk = True
        job.features[DirectUploads].end()
        job.features[Publishing].checkpoints.move_to(local)
        job.log.announce_warning(
            f"the last checkpoint goes to {local.directory} first, because an upload has failed: "
            f"{report.refused}"
        )

    def on_published(self, key: VersionKey) -> None:
        """The checkpoint is on the disk now, where the next launch has to look too."""
        if self._is_on_disk:
            with suppress(FtrainError):
                write_in_bucket(self._job.directories.store.follow_claim(), None)

    async def await_bucket(self) -> None:
        """If an ending job could not upload, wait once for the bucket to take writes again."""
        job = self._job
        failed = [report for report in job.machine.reports if report.write_failed]
        if self._bucket is None or not (failed and job.machine.hard.ending):
            return
        bucket = self._bucket
        self._bucket = None
        timeout_s = job.spec.config.checkpoint.remote_end_s
        job.log.announce_warning(
            f"the newest state is only in memory, so the job waits up to {timeout_s:g} s "
            f"(checkpoint.remote_end_s) for {bucket.name}: {failed[0].refused}"
        )
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while True:
                    with suppress(FtrainError):
                        await off_loop(bucket.try_writing)
                        return
                    await asyncio.sleep(_PROBE_EVERY_S)

    # ------------------------------------------------------------------ the end

    def before_end(self) -> None:
        """Keep the supervisors from taking their ranks' exit codes for the job's."""
        if not self._job.features[DirectUploads].is_promised:
            return
        uploaded = self._uploaded_step()
        if self._is_only_on_disk() or self._trained_step() > max(0, uploaded):
            self._job.log.show(Notice(DIRECT_UPLOADS, "", {"uploaded_step": uploaded}))

    async def amend_end(self, end: EndJob) -> EndJob:
        """Upload a last checkpoint that is on the disk, and make the end true of the bucket."""
        job = self._job
        if end.exit_code == EXIT_FORCED or not job.features[DirectUploads].is_promised:
            return end
        problem = await self._upload_from_disk() if self._is_only_on_disk() else ""
        facts = BucketFacts(
            place=place_name(job.spec.config.checkpoint.remote),
            uploaded_step=self._uploaded_step(),
            trained_step=self._trained_step(),
            only_on_disk=problem and f"{job.directories.checkpoint_dir} ({problem})",
        )
        return end_with_bucket(end, job.machine.hard, facts)

    def _uploaded_step(self) -> int:
        job = self._job
        direct = job.features[DirectUploads]
        durable = job.machine.hard.durable
        if direct.store is not None and job.machine.hard.formations:
            return durable.step if durable else -1
        copied = job.state.observed.current.copied_step
        return max(direct.uploaded_step, -1 if copied is None else copied)

    def _trained_step(self) -> int:
        # A replica group may leave its last steps to the other groups.
        in_fleet = self._job.spec.config.fleet.coordinator
        return 0 if in_fleet else self._job.features[JobLapses].trained_step

    def _is_only_on_disk(self) -> bool:
        hard = self._job.machine.hard
        if hard.durable is None or self._job.features[DirectUploads].store is not None:
            return False
        ahead = hard.durable.step - self._uploaded_step()
        # Before the first generation, the machine knows only of this host's previous launch.
        return ahead != 0 if hard.formations else ahead > 0

    async def _upload_from_disk(self) -> str:
        """Try for ``checkpoint.remote_end_s``; returns why the upload has failed, or ""."""
        job = self._job
        config = job.spec.config.checkpoint
        direct = job.features[DirectUploads]
        if direct.own_refusal:
            return direct.own_refusal
        if job.machine.hard.stop_cause == PREFIX_LOST:
            return PREFIX_LOST
        if config.remote_end_s <= 0:
            return "checkpoint.remote_end_s=0 skips its upload"
        limit = f"{config.remote_end_s:g} s (checkpoint.remote_end_s)"
        failure = CopyFailedEvent(text=f"its upload takes more than {limit}", reason="")

        def copied(fields: dict[str, object]) -> None:
            event = msgspec.convert(fields, CopiedEvent)
            direct.uploaded_step = event.step
            job.log.write(event)
            job.log.show(Notice("info", f"step {event.step} was copied to {event.place}", {}))

        def failed(text: str, kind: str, again: bool) -> None:
            nonlocal failure
            failure = CopyFailedEvent(text=text, reason=kind)
            if not again:
                job.log.write(failure)

        job.features[Uploads].stop()
        text = f"ftrain: copying the last checkpoint to {place_name(config.remote)}, up to {limit}"
        job.log.announce(Notice("info", text, {}))
        copies = RemoteCopies(
            config,
            DurableStore(Claim(job.directories.checkpoint_dir, job.launch).path),
            job.spec.run_id,
            on_copied=copied,
            on_failed=failed,
            on_told=lambda text: None,
            low_priority=False,
            owner=job.features[Uploads].owner,
        )
        try:
            async with asyncio.timeout(config.remote_end_s):
                while not await copies.copy_newest() and failure.reason in _MAY_PASS:
                    await asyncio.sleep(_PROBE_EVERY_S)
        except TimeoutError:
            pass
        finally:
            await copies.close()
        return failure.text if self._is_only_on_disk() else ""


def _prepare_disk(bucket: BucketStore, local: DurableStore) -> bool:
    try:
        local.try_writing()
        bucket.copy_history(local)
    except FtrainError:
        return False
    return True
