"""Uploads the part of a checkpoint that the coordinator gives this node, in a child process."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.comms.errors import FtrainError
from ftrain.comms.job import JobSpec
from ftrain.launch.agent.coordinator_client import CoordinatorClient
from ftrain.launch.agent.reaper import Reaper
from ftrain.launch.common.object_store.remote_copies import store_client, upload_files
from ftrain.launch.common.object_store.upload_orders import (
    UploadCancel,
    UploadHeartbeat,
    UploadOrder,
    UploadResult,
)

_HEARTBEATS_PER_LEASE = 3


class Uploader:
    """Does one order at a time."""

    def __init__(self, job: JobSpec, reaper: Reaper, coordinator: CoordinatorClient) -> None:
        self._config = job.config.checkpoint
        self._directory = self._config.dir or f"{job.run_dir}/checkpoints"
        self._heartbeat_s = job.config.detection.node_lease_s / _HEARTBEATS_PER_LEASE
        self._reaper, self._send = reaper, coordinator.send
        self._turn = asyncio.Lock()
        self._tasks: dict[int, asyncio.Task[None]] = {}

    def receive(self, message: UploadOrder | UploadCancel) -> None:
        """Begin or cancel an order."""
        if isinstance(message, UploadCancel):
            if task := self._tasks.get(message.order):
                task.cancel()
        elif not self._config.remote or place_name(self._config.remote) != message.place:
            self._send(UploadResult(message.order))
        else:
            task = asyncio.get_running_loop().create_task(self._serve(message))
            self._tasks[message.order] = task
            task.add_done_callback(lambda _: self._tasks.pop(message.order))

    async def _serve(self, order: UploadOrder) -> None:
        work = asyncio.ensure_future(self._upload(order))
        try:
            while not work.done():
                self._send(UploadHeartbeat(order.order))
                await asyncio.wait([work], timeout=self._heartbeat_s)
            self._send(work.result())
        finally:
            work.cancel()

    async def _upload(self, order: UploadOrder) -> UploadResult:
        config = replace(self._config, remote_bytes_per_s_max=order.bytes_per_s)
        async with self._turn:
            client = store_client(config, _unreported, self._reaper.watch)
            try:
                key = order.fence, order.step
                files = await upload_files(client, self._directory, key, order.ranks)
            except FtrainError as error:
                return UploadResult(order.order, error=str(error))
            finally:
                await client.close()
        return UploadResult(order.order, files)


def _unreported(text: str) -> None:
    """Every node would report the same retries; the coordinator hears of the final error."""
