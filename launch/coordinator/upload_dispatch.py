"""Divides the upload of a checkpoint among the nodes, which all see its files.

The part of a node that falls silent goes to the others.  The part of a node that reports an error
is uploaded by the coordinator, which so finds out whether the error is that node's alone.
"""

from __future__ import annotations

import asyncio
import heapq
import secrets
from collections.abc import Callable, Sequence

from ftrain.checkpoint.formats.manifest import DurableVersion, FileRecord
from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.comms.job import JobSpec
from ftrain.launch.common.object_store.shared_transfer import COORDINATOR, FilesByNode, Move
from ftrain.launch.common.object_store.upload_orders import (
    UploadCancel,
    UploadHeartbeat,
    UploadOrder,
    UploadResult,
)

_SILENT_LEASES = 2


def divide(files: Sequence[FileRecord], nodes: Sequence[int]) -> dict[int, list[FileRecord]]:
    """Parts of about equal size: the largest file goes to the node that has the least so far."""
    parts: dict[int, list[FileRecord]] = {}
    loads = [(0, node) for node in sorted(nodes)]
    for file in sorted(files, key=lambda file: -file.nbytes):
        nbytes, node = loads[0]
        parts.setdefault(node, []).append(file)
        heapq.heapreplace(loads, (nbytes + file.nbytes, node))
    return parts


class UploadDispatcher:
    """Uploads one checkpoint at a time.

    Args:
        send: sends a message to a node's agent, if it is connected.
        nodes: the nodes that train now.
        warn: receives a message for each part that is taken from a node.
    """

    def __init__(
        self,
        job: JobSpec,
        send: Callable[[int, object], None],
        nodes: Callable[[], Sequence[int]],
        warn: Callable[[str], None],
    ) -> None:
        self._config = job.config.checkpoint
        self._silent_s = _SILENT_LEASES * job.config.detection.node_lease_s
        self._send, self._nodes, self._warn = send, nodes, warn
        self._inboxes: dict[int, asyncio.Queue[UploadHeartbeat | UploadResult]] = {}
        self._usable: set[int] = set()
        self._bytes_per_s = 0.0

    def hear(self, node: int, message: UploadHeartbeat | UploadResult) -> None:
        """Take an agent's message; it may be about an order of an earlier coordinator."""
        if inbox := self._inboxes.get(message.order):
            inbox.put_nowait(message)
        elif isinstance(message, UploadHeartbeat):
            self._send(node, UploadCancel(message.order))

    async def upload(self, version: DurableVersion, here: Move) -> FilesByNode:
        """Upload all files; ``here`` does it in this process's worker, and its errors pass."""
        nodes = set(self._nodes())
        self._usable = nodes if len(nodes) > 1 else set()
        self._bytes_per_s = self._config.remote_bytes_per_s_max / max(1, len(nodes))
        done: FilesByNode = {}
        await self._spread(version, version.manifest.files, here, done)
        return done

    async def _spread(
        self, version: DurableVersion, files: Sequence[FileRecord], here: Move, done: FilesByNode
    ) -> None:
        async def upload_here(part: Sequence[FileRecord]) -> None:
            uploaded = await here([file.rank for file in part])
            done.setdefault(COORDINATOR, []).extend(uploaded)

        async def upload_on(node: int, part: Sequence[FileRecord]) -> None:
            result = await self._order(node, version, part)
            if result is not None and result.files:
                done.setdefault(node, []).extend(result.files)
                return
            self._usable.discard(node)
            if result is None or result.error:
                why = result.error if result else f"no answer for {self._silent_s:g} s"
                self._warn(f"node {node}'s upload of step {version.step} is taken over: {why}")
            if result is not None and result.error:
                await upload_here(part)
            else:
                await self._spread(version, part, here, done)

        if not self._usable:
            await upload_here(files)
            return
        parts = divide(files, list(self._usable))
        tasks = [asyncio.ensure_future(upload_on(node, part)) for node, part in parts.items()]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _order(
        self, node: int, version: DurableVersion, part: Sequence[FileRecord]
    ) -> UploadResult | None:
        """The node's answer; None if it falls silent."""
        number, ranks = secrets.randbits(62), tuple(file.rank for file in part)
        inbox = self._inboxes[number] = asyncio.Queue()
        place = place_name(self._config.remote)
        self._send(node, UploadOrder(number, place, *version.key, ranks, self._bytes_per_s))
        try:
            while True:
                async with asyncio.timeout(self._silent_s):
                    message = await inbox.get()
                if isinstance(message, UploadResult):
                    return message
        except TimeoutError:
            return None
        finally:
            del self._inboxes[number]  # its next heartbeat is answered with a cancellation
