"""A host's part in the download before a job and in the last upload, which another host leads."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.checkpoint.remote.protocol.messages import StoreFile
from ftrain.checkpoint.storage.listing import list_manifests
from ftrain.comms.errors import CorruptionError, ObjectStoreError, RunDirectoryError, StateError
from ftrain.comms.files.background import briefly, off_loop
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.common.object_store.remote_copies import (
    Say,
    download_files,
    store_client,
    until_stopped,
    upload_files,
)
from ftrain.launch.common.object_store.shared_transfer import (
    HEARTBEAT_S,
    POLL_S,
    Transfer,
    assist,
    read_transfer,
)

_ANNOUNCED_S = 10.0  # for the leader of the last upload to begin


class DownloadWatch:
    """Notices that the first host downloads a checkpoint before it starts the coordinator."""

    def __init__(self, config: CheckpointConfig, directory: Path, say: Say) -> None:
        self.may_help = bool(config.remote)
        self._config, self._directory, self._say = config, directory, say
        self._seen: Transfer | None = None
        self._token = 0  # of the download that this host has joined

    def alive(self) -> bool:
        """Whether a download has sent a heartbeat since the last call."""
        before = self._seen
        self._seen = now = briefly(lambda: read_transfer(self._directory), before)
        return now is not None and before is not None and now != before and not now.upload

    def join(self) -> bool:
        """Do this host's part of a download, blocking; returns what :meth:`alive` does."""
        before = self._seen
        alive = self.alive()
        transfer = self._seen
        if transfer is None or transfer.upload or transfer.finished:
            return alive
        if before is None:
            time.sleep(2 * HEARTBEAT_S)  # a killed launch may have left the file
            alive = self.alive()
        if alive and transfer.token != self._token:
            self._token = transfer.token
            self._say(f"waiting for the download of step {transfer.step} from {transfer.place}")
            asyncio.run(_assist(self._config, self._directory, transfer, -1, self._say))
        return alive


async def assist_last_upload(config: CheckpointConfig, node: int, say: Say) -> None:
    """Upload a part of the last checkpoint, within ``remote_end_s`` and until Ctrl-C."""
    directory = Path(config.dir)

    async def work() -> None:
        with suppress(RunDirectoryError):  # the leader reports it
            newest = max((key for key, _ in await off_loop(list_manifests, directory)), default=())
            deadline_s = time.monotonic() + _ANNOUNCED_S
            while newest and time.monotonic() < deadline_s:
                found = await off_loop(read_transfer, directory)
                if found and found.upload and (found.fence, found.step) == newest:
                    await _assist(config, directory, found, node, say)
                    return
                await asyncio.sleep(POLL_S)

    with suppress(TimeoutError, asyncio.CancelledError):
        await until_stopped(work(), config.remote_end_s)


async def _assist(
    config: CheckpointConfig, directory: Path, transfer: Transfer, node: int, say: Say
) -> None:
    if not config.remote or place_name(config.remote) != transfer.place:
        return
    share = config.remote_bytes_per_s_max / 2 / (transfer.hosts - 1)  # the leader has one half
    client = store_client(replace(config, remote_bytes_per_s_max=share), say, low_priority=False)
    move, verb = (upload_files, "uploaded") if transfer.upload else (download_files, "downloaded")

    async def move_here(ranks: Sequence[int]) -> Sequence[StoreFile]:
        return await move(client, str(directory), (transfer.fence, transfer.step), ranks)

    try:
        if nbytes := await assist(directory, transfer, node, move_here):
            say(f"this host {verb} {nbytes / 2**20:.1f} MiB of step {transfer.step}")
    except (ObjectStoreError, CorruptionError, StateError, RunDirectoryError) as error:
        say(f"this host's part of step {transfer.step} is left to the others: {error}")
    finally:
        await client.close()
