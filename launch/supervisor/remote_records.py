"""Downloads the run's records before the coordinator starts, and uploads them after its end."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from ftrain.checkpoint.storage.claim import Claim
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError, ObjectStoreError
from ftrain.comms.files.background import briefly, off_loop
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import VersionId
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.common.prefix_lease import job_token
from ftrain.launch.common.records.bucket import BucketRecords
from ftrain.launch.common.records.catalog import CHECKPOINTS
from ftrain.launch.common.remote_copies import Say, store_client, until_stopped

_LOOK_S = 30.0
_LAST_UPLOAD_S = 10.0  # the last checkpoint waits for it


async def download_records(
    config: CheckpointConfig, run_dir: Path, local: DurableStore, say: Say
) -> frozenset[VersionId]:
    """Install the store's newer records; returns the withdrawn snapshots.

    Raises FtrainError, but not for an unusable store if the run has a local checkpoint.
    """
    async with _opened(config, run_dir, local.directory, say) as records:
        try:
            return await records.download()
        except ObjectStoreError as error:
            if not await off_loop(local.versions):
                raise
            say(f"{error}; continuing with the records in {run_dir}")
            return frozenset()


async def uploaded_file(config: CheckpointConfig, run_dir: Path, path: Path) -> bytes | None:
    """The store's copy of a record in the checkpoint directory, if it has one and answers."""
    async with _opened(config, run_dir, path.parent, lambda text: None) as records:
        with suppress(FtrainError, TimeoutError):  # the first host's download reports the store
            return await asyncio.wait_for(records.read(f"{CHECKPOINTS}/{path.name}"), _LOOK_S)
    return None


async def upload_last_records(job: JobSpec, launch: str, say: Say) -> None:
    """Upload what the ranks and this supervisor have recorded of the job's end."""
    config = job.config.checkpoint
    run = Claim(Path(job.run_dir), launch)
    checkpoints = Claim(Path(config.dir), launch)
    with suppress(OSError):  # the upload reports it
        if not briefly(lambda: run.exists() and checkpoints.exists(), True):
            return  # what is there now is another job's
    timeout_s = min(_LAST_UPLOAD_S, config.remote_end_s or _LAST_UPLOAD_S)
    async with _opened(config, run.path, checkpoints.path, say, job_token(job, launch)) as records:
        try:
            await until_stopped(records.upload(), timeout_s)
        except (FtrainError, TimeoutError, asyncio.CancelledError) as error:
            why = str(error) or "the store has not answered"
            say(f"new machines won't know how this job has ended: {why}")


@asynccontextmanager
async def _opened(
    config: CheckpointConfig, run_dir: Path, checkpoints: Path, say: Say, owner: str = ""
) -> AsyncIterator[BucketRecords]:
    client = store_client(config, say, low_priority=False, owner=owner)
    try:
        yield BucketRecords(client, run_dir, checkpoints, say)
    finally:
        await client.close()
