"""The supervisor's ownership of ``checkpoint.remote``, before the job and after it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from pathlib import Path

from ftrain.checkpoint.remote.common_history import remember
from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.checkpoint.remote.protocol.ownership import LEASE_S, Holder, OwnerState
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError, ObjectStoreError, PrefixOwnedError
from ftrain.comms.files.background import briefly, off_loop
from ftrain.comms.job import JobSpec
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.common.checkpoints.direct_uploads import read_in_bucket
from ftrain.launch.common.object_store.prefix_lease import (
    PrefixLease,
    job_holder,
    job_token,
    new_token,
)
from ftrain.launch.common.object_store.remote_copies import Say, until_stopped


async def open_prefix(
    uri: str, local: DurableStore, holder: Holder, say: Say, download: Callable[[], Awaitable[None]]
) -> str:
    """Take the prefix and call ``download``; returns the job's token.

    If the store fails, a launch with local checkpoints starts, and its coordinator takes the prefix
    later.  Raises PrefixOwnedError, DivergedError, and what ``download`` raises.
    """
    before = await off_loop(local.versions)
    fences = await off_loop(local.fence_files)

    def remember_downloaded() -> None:
        if downloaded := set(local.fence_files()).difference(fences):
            remember(local, downloaded)

    async with aclosing(PrefixLease(uri, local.directory, holder, say, starting=True)) as lease:
        try:
            held = await lease.take()
        except PrefixOwnedError:
            raise
        except ObjectStoreError as error:
            if not error.transient:  # a store that is full or read-only can still be read
                await download()
                await off_loop(remember_downloaded)
                say(f"warning: nothing is uploaded until the store takes writes: {error}")
            elif before:
                say(f"{error}; resuming from the local checkpoint, step {before[0].step}")
            else:
                raise
            # The failed request may still arrive, and must not spare the coordinator its checks.
            return new_token()
        try:
            async with lease.kept(OwnerState.RUNNING):
                await download()
            reads_bucket = await off_loop(read_in_bucket, local.directory) is not None
            needs_download = held.behind and not reads_bucket
            if needs_download and all(one in before for one in await off_loop(local.versions)):
                raise ObjectStoreError(
                    f"another job has continued this run in {place_name(uri)}, but its checkpoint"
                    " was not downloaded: launch again, or give a new checkpoint.remote to continue"
                    " from the older local one"
                )
            await off_loop(remember_downloaded)
        except FtrainError, asyncio.CancelledError:
            await lease.renew(OwnerState.RELEASED)
            raise
    return holder.token


async def close_prefix(
    job: JobSpec, launch: str, say: Say, upload: Callable[[], Awaitable[None]]
) -> FtrainError | None:
    """:func:`upload_and_release`, on the host whose coordinator has ended the job."""
    plain = Holder(token=job_token(job, launch), description=f"run {job.run_id}", launch=launch)
    holder = briefly(lambda: job_holder(job, launch), plain)
    return await upload_and_release(job.config.checkpoint, holder, say, upload)


async def upload_and_release(
    config: CheckpointConfig, holder: Holder, say: Say, upload: Callable[[], Awaitable[None]]
) -> FtrainError | None:
    """Call ``upload`` and release the prefix; returns the error if another job is in the way."""
    lost = None
    async with aclosing(PrefixLease(config.remote, Path(config.dir), holder, say)) as lease:

        async def renew() -> None:
            nonlocal lost
            lost = await lease.renew(OwnerState.ENDING)

        with suppress(TimeoutError, asyncio.CancelledError):
            await until_stopped(renew(), LEASE_S)
        if lost is not None:
            return lost
        async with lease.kept(OwnerState.ENDING):
            await upload()
        with suppress(TimeoutError, asyncio.CancelledError):
            await until_stopped(lease.renew(OwnerState.RELEASED), LEASE_S)
    return None
