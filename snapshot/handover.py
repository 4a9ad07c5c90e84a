"""Writes a node's part of a checkpoint for which other nodes are missing; no rank is alive.

A lost node's images are rebuilt into temporary memory, one rank at a time, so the slots stay as
they are and the job can still go on from them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from ftrain.checkpoint.destination import open_store
from ftrain.checkpoint.file_io.files import page_buffer
from ftrain.checkpoint.file_io.rate_limit import Pace
from ftrain.checkpoint.formats.image import ImageReader, small_image
from ftrain.checkpoint.formats.striping import Writers
from ftrain.checkpoint.protocol.bucket_access import NO_BUCKET, BucketAccess
from ftrain.comms.errors import FtrainError, StateError
from ftrain.comms.protocol.messages import VersionId, WriteTask
from ftrain.comms.transport.channel import Identity
from ftrain.snapshot.flush import (
    FileWriters,
    Written,
    bytes_to_write,
    paused_lanes,
    report_progress,
)
from ftrain.snapshot.network import Connections, Network
from ftrain.snapshot.node_row import ImageRow
from ftrain.snapshot.parity.reconstruction import Reconstruction
from ftrain.snapshot.protocol.messages import (
    Flush,
    Flushed,
    FlushedFile,
    FlushProgress,
    FlushRefused,
)
from ftrain.snapshot.store import Image, SlotStore, places_of


class HandoverWriter:
    """Carries out the :class:`Flush` orders that have a task; ``answer`` gets one result each."""

    def __init__(
        self,
        store: SlotStore,
        directory: str,
        identity: Identity,
        secret: bytes,
        answer: Callable[[Flushed | FlushRefused | FlushProgress], None],
        on_written: Callable[[Written], None],
        network: Network | None = None,
        warn: Callable[[str], None] | None = None,
        bucket: BucketAccess = NO_BUCKET,
    ) -> None:
        self._bucket = bucket
        self._warn = warn  # from any thread
        self._store = store
        self._directory = directory
        self._network = network or Network(identity, secret)
        self._connections: Connections | None = None
        self._answer = answer
        self._on_written = on_written
        self._pace = Pace()  # no limit: nobody trains meanwhile
        self._thread = ThreadPoolExecutor(1, "ftrain-handover")
        self._tasks: dict[Flush, asyncio.Task[None]] = {}

    def request(self, flush: Flush, task: WriteTask) -> None:
        """Begin to write; the same order again changes nothing."""
        if flush not in self._tasks:
            self._tasks[flush] = asyncio.get_running_loop().create_task(self._run(flush, task))

    def close(self) -> None:
        """Stop; a file being written is finished or left without a name."""
        for task in self._tasks.values():
            task.cancel()
        if self._connections is not None:
            self._connections.cancel()
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _run(self, flush: Flush, task: WriteTask) -> None:
        version, ranks, began_s = flush.version, (*task.images, *task.small), time.monotonic()
        images = self._store.images(version, ranks) if ranks else []
        self._store.custody.pin(places := places_of(images))
        answer: Flushed | FlushRefused
        loop = asyncio.get_running_loop()
        sizes: list[int] = []
        reporting = loop.create_task(report_progress(self._pace, self._answer, lambda: sum(sizes)))
        try:
            files = await loop.run_in_executor(
                self._thread, self._write, flush, task, images, sizes
            )
            nbytes = sum(file.nbytes for file in files)
            self._on_written(Written(version, nbytes, time.monotonic() - began_s, 0.0))
            answer = Flushed(version, version, flush.fence, files)
        except Exception as error:  # also a bug: the coordinator tries an older snapshot then
            why = str(error) if isinstance(error, FtrainError | OSError) else repr(error)
            answer = FlushRefused(version, flush.fence, why, write_failed=True)
        finally:
            reporting.cancel()
            self._store.custody.unpin(places)
            del self._tasks[flush]
        self._answer(answer)

    def _write(
        self, flush: Flush, task: WriteTask, images: list[Image], sizes: list[int]
    ) -> tuple[FlushedFile, ...]:
        """``sizes`` gets the bytes to rebuild and to write, as soon as they are known."""
        durable = open_store(self._directory, self._bucket, flush.launch, flush.bucket, self._pace)
        version = flush.version
        striped = flush.striped and task.local_world
        writers = Writers(task.local_world, task.absent) if striped else None
        lanes = paused_lanes(self._store)
        writing = FileWriters(durable, flush.fence, version, writers, lanes, self._warn)
        own, peers = dict(self._contents(version, task, images)), dict(task.peers)
        connections = self._connections = Connections(self._network, peers.__getitem__, urgent=True)
        missing: list[tuple[Reconstruction, ImageRow]] = []
        for order in task.rebuilds:
            # No wait for a restarted manager: it would have another address.
            lost = Reconstruction(
                order, version, connections, [*peers], 0, self._pace.wait, detours=True
            )
            missing += [(lost, row) for row in lost.images]
        sizes += [bytes_to_write(own, writers), *(2 * row.nbytes for _, row in missing)]
        files = []
        for lost, row in missing:
            room = {row.rank: page_buffer(row.nbytes)}
            lost.fill(room, self._store.cores.paused() // 2)  # the others rebuild too
            files += writing.write(room)
            room.clear()
        return (*writing.write(own), *files)

    def _contents(
        self, version: VersionId, task: WriteTask, images: list[Image]
    ) -> Iterator[tuple[int, memoryview]]:
        here = {image.rank: image for image in images}
        for rank in (*task.images, *task.small):
            image, whole = here.get(rank), rank in task.images
            if image is None or (whole and not image.whole):
                raise StateError(f"rank {rank}'s snapshot of step {version.step} is no longer here")
            if whole:
                yield rank, image.view
            else:
                reader = ImageReader(image.view, where=f"rank {rank}'s snapshot")
                yield rank, memoryview(small_image(reader))
