"""Writes a node's part of a checkpoint for which other nodes are missing; no rank is alive.

A lost node's images are rebuilt into temporary memory, one node at a time, so the slots stay as
they are and the job can still go on from them.
"""

from __future__ import annotations

import asyncio
import mmap
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

from ftrain.checkpoint.formats.image import ImageReader, small_image
from ftrain.checkpoint.formats.manifest import file_name
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.rate_limit import Pace
from ftrain.checkpoint.storage.striping import Writers
from ftrain.comms.channel import Identity
from ftrain.comms.errors import FtrainError, PeerLostError, StateError
from ftrain.comms.protocol.messages import Rebuild, VersionId, WriteTask
from ftrain.snapshot.chunks import Source
from ftrain.snapshot.erasure.engines import engine
from ftrain.snapshot.flush import Written, report_progress
from ftrain.snapshot.parity.stripes import Summer
from ftrain.snapshot.parity.survivors import Remains
from ftrain.snapshot.protocol.messages import (
    Flush,
    Flushed,
    FlushedFile,
    FlushProgress,
    FlushRefused,
    SoundAnswer,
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
    ) -> None:
        self._store = store
        self._directory = directory
        self._identity = identity
        self._secret = secret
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
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _run(self, flush: Flush, task: WriteTask) -> None:
        version, ranks, began_s = flush.version, (*task.images, *task.small), time.monotonic()
        images = self._store.images(version, ranks) if ranks else []
        self._store.custody.pin(places := places_of(images))
        answer: Flushed | FlushRefused
        loop = asyncio.get_running_loop()
        reporting = loop.create_task(report_progress(self._pace, self._answer))
        try:
            files = await loop.run_in_executor(self._thread, self._write, flush, task, images)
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

    def _write(self, flush: Flush, task: WriteTask, images: list[Image]) -> tuple[FlushedFile, ...]:
        durable, version = DurableStore(self._directory, self._pace), flush.version
        striped = flush.striped and task.local_world
        writers = Writers(task.local_world, task.absent) if striped else None
        files = []
        for rank, view in self._contents(version, task, images):
            record = durable.write_image(flush.fence, version, rank, view, writers=writers)
            path = f"{flush.fence}/{version.step}/{file_name(rank)}"
            files.append(FlushedFile(rank, path, record.nbytes, record.digest))
        return tuple(files)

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
        for order in task.rebuilds:
            yield from self._rebuild(order, version, task.peers).items()

    def _rebuild(
        self, order: Rebuild, version: VersionId, peers: tuple[tuple[int, str], ...]
    ) -> dict[int, memoryview]:
        """The lost node's images, by rank; raises as :class:`Remains` does."""
        answers: dict[int, SoundAnswer] = {}
        unheard: list[str] = []
        with ExitStack() as stack:
            sources = {
                node: stack.enter_context(closing(Source(node, at, self._identity, self._secret)))
                for node, at in peers
            }
            with ThreadPoolExecutor(len(sources), "ftrain-look") as pool:
                asked = {
                    n: pool.submit(s.sound, order.round, order.lost) for n, s in sources.items()
                }
            for node, answer in asked.items():
                try:
                    answers[node] = answer.result()
                except (PeerLostError, StateError) as error:
                    unheard.append(str(error))
            remains = Remains(order, version, answers, unheard)
            room = {image.rank: memoryview(mmap.mmap(-1, image.nbytes)) for image in remains.images}
            remains.rebuild(room, sources.__getitem__, Summer(engine().engine, self._pace.wait))
        return room
