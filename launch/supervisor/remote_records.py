"""Downloads the run's records before the coordinator starts, and uploads them after its end."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from ftrain.checkpoint.storage.claim import Claim
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError, ObjectStoreError
from ftrain.comms.files.background import briefly, off_loop
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import VersionId
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.common.object_store.prefix_lease import job_token
from ftrain.launch.common.object_store.remote_copies import Say, store_client, until_stopped
from ftrain.launch.common.records.bucket import BucketRecords
from ftrain.launch.common.records.catalog import CHECKPOINTS

_LOOK_S = 10.0
_LOOK_EVERY_S = 30.0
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


class UploadedFile:
    """The store's copy of the record at ``path``, which is in the checkpoint directory."""

    def __init__(self, config: CheckpointConfig, run_dir: Path, path: Path) -> None:
        self._config = config
        self._run_dir = run_dir
        self._path = path
        self._content = b""
        self._next_look_s = 0.0

    def read(self) -> bytes:
        """Its content, or b"".  Blocks, but asks the store only now and then."""
        has_store = self._config.remote and self._config.enabled
        if has_store and not self._content and time.monotonic() >= self._next_look_s:
            self._next_look_s = time.monotonic() + _LOOK_EVERY_S
            # The caller may be in an event loop.  The first host's download reports a bad store.
            with ThreadPoolExecutor(1) as thread, suppress(FtrainError, TimeoutError):
                self._content = thread.submit(asyncio.run, self._look()).result()
        return self._content

    async def _look(self) -> bytes:
        path = self._path
        async with _opened(self._config, self._run_dir, path.parent, lambda text: None) as records:
            reading = records.read(f"{CHECKPOINTS}/{path.name}")
            return await asyncio.wait_for(reading, _LOOK_S) or b""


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
