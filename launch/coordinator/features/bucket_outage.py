"""Keeps a job's last checkpoint when its direct upload fails."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, cast

from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError
from ftrain.comms.files.background import briefly, off_loop
from ftrain.comms.protocol.messages import NodeReport, NodeState
from ftrain.launch.common.checkpoints.direct_uploads import write_in_bucket
from ftrain.launch.common.validation.joining import is_spread
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.direct_uploads import DirectUploads
from ftrain.launch.coordinator.features.publishing import Publishing

if TYPE_CHECKING:
    from ftrain.checkpoint.remote.bucket import BucketStore

_PROBE_EVERY_S = 2.0
_DISK_S = 10.0


class BucketOutage(JobFeature):
    """One host saves to its disk instead.  Several hosts have no common disk, so they wait."""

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
        """The supervisor uploads a checkpoint from the disk, or else the next launch does."""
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


def _prepare_disk(bucket: BucketStore, local: DurableStore) -> bool:
    try:
        local.try_writing()
        bucket.copy_history(local)
    except FtrainError:
        return False
    return True
