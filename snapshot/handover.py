"""Writes a node's files of a *handover*: a checkpoint that is saved although nodes are missing.

No rank is alive by then. The coordinator, or an agent in a rescue (``rescue.py``), gives each
surviving node a :class:`WriteTask`. That lists up to three kinds of *images*, where an image is one
rank's part of a snapshot:

- whole images that the node holds;
- images of which only the non-sharded state is written, because other files have the tensors;
- lost nodes' images, which this node first rebuilds from parity.

Lost images are rebuilt into temporary memory, one rank at a time. The slots therefore stay as they
are, and the job can still continue from them. ``flush.py`` writes the ordinary checkpoints. In
names, to *flush* is to write a checkpoint, and ``version`` identifies a snapshot.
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
    report_progress,
    writer_pairs_while_paused,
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
    """Carries out the :class:`Flush` orders that have a task, one after another in one thread.

    The ``Manager`` owns one, and a rescue creates one for each order. Call it in the event loop.

    Args:
        directory: the checkpoint directory.
        answer: gets a Flushed or FlushRefused for each order, and FlushProgress before that.
        on_written: gets the size and duration of each finished write.
        network: provides the connections to the other survivors.
        warn: gets a warning for the user, and is called from other threads.
    """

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
        self._warn = warn
        self._store = store
        self._directory = directory
        self._network = network or Network(identity, secret)
        self._connections: Connections | None = None  # of the newest order, for close() to cancel
        self._answer = answer
        self._on_written = on_written
        self._pace = Pace()  # only counts the bytes: without training there is no rate limit
        self._thread = ThreadPoolExecutor(1, "ftrain-handover")
        self._tasks: dict[Flush, asyncio.Task[None]] = {}

    def request(self, flush: Flush, task: WriteTask) -> None:
        """Start to write the files of ``task``. Repeating an open order changes nothing."""
        if flush not in self._tasks:
            self._tasks[flush] = asyncio.get_running_loop().create_task(self._run(flush, task))

    def close(self) -> None:
        """Stop writing. A file in progress is either finished or never gets its name."""
        for task in self._tasks.values():
            task.cancel()
        if self._connections is not None:
            self._connections.cancel()
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _run(self, flush: Flush, task: WriteTask) -> None:
        """Keep the task's slots from being overwritten while the thread writes, and then answer."""
        version = flush.version
        ranks = (*task.images, *task.small)
        began_s = time.monotonic()
        images = self._store.images(version, ranks) if ranks else []  # no ranks would mean all
        places = places_of(images)
        self._store.custody.pin(places)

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
        except Exception as error:  # even after a bug, the coordinator can try an older snapshot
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
        """Rebuild the lost images and write all files. This runs in the writer's thread.

        It appends to ``sizes`` the amounts of work in bytes as soon as it knows them, so that the
        event loop can report progress against their sum.
        """
        durable = open_store(self._directory, self._bucket, flush.launch, flush.bucket, self._pace)
        version = flush.version
        striped = flush.striped and task.local_world
        writers = Writers(task.local_world, task.absent) if striped else None
        thread_pairs = writer_pairs_while_paused(self._store)
        file_writers = FileWriters(durable, flush.fence, version, writers, thread_pairs, self._warn)
        local_images = dict(self._local_contents(version, task, images))

        # Ask the survivors which images each lost node had.
        peers = dict(task.peers)  # the address of each survivor's manager, by node
        connections = Connections(self._network, peers.__getitem__, urgent=True)
        self._connections = connections
        missing: list[tuple[Reconstruction, ImageRow]] = []
        for order in task.rebuilds:
            # The timeout is 0. Waiting for a restarted manager is useless, because it would have
            # another address.
            reconstruction = Reconstruction(
                order, version, connections, [*peers], 0, self._pace.wait, detours=True
            )
            missing += [(reconstruction, row) for row in reconstruction.images]
        # A lost image counts twice, because it is rebuilt and then written.
        sizes += [bytes_to_write(local_images, writers), *(2 * row.nbytes for _, row in missing)]

        files = []
        for reconstruction, row in missing:
            buffers = {row.rank: page_buffer(row.nbytes)}
            # Use half of the cores: the other survivors rebuild too, and this node serves them.
            reconstruction.fill(buffers, self._store.cores.paused() // 2)
            files += file_writers.write(buffers)
            buffers.clear()  # frees the buffer before the next one is allocated
        return (*file_writers.write(local_images), *files)

    def _local_contents(
        self, version: VersionId, task: WriteTask, images: list[Image]
    ) -> Iterator[tuple[int, memoryview]]:
        """Yield ``(rank, bytes to write)`` for the task's local images, or raise StateError."""
        by_rank = {image.rank: image for image in images}
        for rank in (*task.images, *task.small):
            image = by_rank.get(rank)
            needs_whole = rank in task.images
            if image is None or (needs_whole and not image.whole):
                raise StateError(f"rank {rank}'s snapshot of step {version.step} is no longer here")
            if needs_whole:
                yield rank, image.view
            else:
                reader = ImageReader(image.view, where=f"rank {rank}'s snapshot")
                yield rank, memoryview(small_image(reader))
