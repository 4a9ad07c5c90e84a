"""Writes committed versions from memory to the durable level, beside the captures."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import cache, partial

from ftrain.checkpoint.destination import open_store, write_limit
from ftrain.checkpoint.file_io.rate_limit import Pace
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.formats.manifest import file_name
from ftrain.checkpoint.formats.striping import StripeCutter, Writers
from ftrain.checkpoint.protocol.bucket_access import NO_BUCKET, BucketAccess
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError
from ftrain.comms.host.process import run_in_background
from ftrain.comms.protocol.messages import VersionId
from ftrain.snapshot.lanes import BACKGROUND_LANES_MAX, Lanes, Load
from ftrain.snapshot.protocol.messages import (
    Flush,
    Flushed,
    FlushedFile,
    FlushProgress,
    FlushRefused,
)
from ftrain.snapshot.store import Image, SlotStore, places_of

_WRITERS = 2  # one compares a chunk with its digest while the other one writes
_REMEMBERED = 64
_PROGRESS_EVERY_S = 0.5


@dataclass(frozen=True, slots=True)
class Written:
    """What writing this node's part of a version took."""

    version: VersionId
    nbytes: int
    seconds: float
    cost_s: float  # of training on all cores: the writers' CPU time over the number of cores
    busy_share: float = 1.0  # of the cores, meanwhile


async def report_progress(
    pace: Pace, tell: Callable[[FlushProgress], None], total_bytes: Callable[[], int] = lambda: 0
) -> None:
    """Tell now and then that more bytes went through ``pace``, until cancelled."""
    before = pace.nbytes
    while True:
        calls = pace.calls
        await asyncio.sleep(_PROGRESS_EVERY_S)
        if pace.calls != calls:
            total = await asyncio.to_thread(total_bytes)
            tell(FlushProgress(pace.nbytes - before, total))


def bytes_to_write(images: Mapping[int, memoryview], writers: Writers | None) -> int:
    """The tensor bytes in the files of these ranks' images."""
    nbytes = 0
    for rank, view in images.items():
        with suppress(FtrainError):  # the writer reports it
            plan = ImageReader(view).plan
            stripes = writers and StripeCutter(plan).cut(rank, writers)
            nbytes += (stripes.plan if stripes else plan).layout.data_bytes
    return nbytes


def _from_thread(loop: asyncio.AbstractEventLoop, tell: Callable[[str], None], text: str) -> None:
    loop.call_soon_threadsafe(tell, text)


def paused_lanes(store: SlotStore) -> int:
    """The lanes of :class:`FileWriters` while no rank trains."""
    return max(1, min(store.cores.paused() // _WRITERS, BACKGROUND_LANES_MAX))


class FileWriters:
    """Threads that write a node's files of one checkpoint: two for each of the ``lanes``.

    Several files are written at once, because file systems lock a file while it is written.
    ``tell`` gets a message, in one of the threads, for each deletion on a full disk.
    """

    def __init__(
        self,
        durable: DurableStore,
        fence: int,
        version: VersionId,
        writers: Writers | None,
        lanes: int,
        tell: Callable[[str], None] | None = None,
    ) -> None:
        self._durable, self._fence, self._version, self._writers = durable, fence, version, writers
        self._lanes = lanes
        self._tell = tell or (lambda text: None)
        self._pools: list[ThreadPoolExecutor] = []
        self.cpu_s = 0.0

    def write(self, images: Mapping[int, memoryview]) -> list[FlushedFile]:
        """Write and sync a file for each rank; raises as :meth:`DurableStore.write_image`."""
        files = max(1, min(self._lanes, len(images)))
        write = partial(self._write_file, _WRITERS * self._lanes // files)
        with closing(Lanes("ftrain-flush", lambda: files)) as lanes:
            return lanes.map(write, images.items())

    def cancel(self) -> None:
        """Cancel the writes from another thread; unfinished files never get their names."""
        for pool in self._pools:
            pool.shutdown(wait=False, cancel_futures=True)

    def _write_file(self, threads: int, image: tuple[int, memoryview]) -> FlushedFile:
        (rank, view), fence, version = image, self._fence, self._version
        clocks, before_s = [time.CLOCK_THREAD_CPUTIME_ID], time.thread_time()

        def begin_thread() -> None:
            run_in_background()
            clocks.append(time.pthread_getcpuclockid(threading.get_ident()))

        with ThreadPoolExecutor(threads, "ftrain-write", begin_thread) as pool:
            self._pools.append(pool)
            durable = self._durable
            write = partial(durable.write_image, fence, version, rank, view, pool, self._writers)
            record = durable.with_room(write, self._tell)
            cpu_s = sum(map(time.clock_gettime, clocks)) - before_s
        self.cpu_s += cpu_s
        path = f"{fence}/{version.step}/{file_name(rank)}"
        return FlushedFile(rank, path, record.nbytes, record.digest)


class Flusher:
    """One flush at a time.

    ``answer`` gets a Flushed or FlushRefused for each Flush, and FlushProgress while a long one
    goes on.  ``on_trouble`` gets a message for the user when something fails that never should, or
    is deleted to make room.
    ``on_waiting`` gets the step whose commit a Flush waits for, and -1 when that has ended.
    """

    def __init__(
        self,
        store: SlotStore,
        directory: str,
        bytes_per_s_max: float,
        answer: Callable[[Flushed | FlushRefused | FlushProgress], None],
        on_trouble: Callable[[str], None],
        on_written: Callable[[Written], None] = lambda written: None,
        on_waiting: Callable[[int], None] = lambda step: None,
        bucket: BucketAccess = NO_BUCKET,
    ) -> None:
        self._store = store
        self._bucket = bucket
        self._bytes_per_s_max = bytes_per_s_max
        self._pace = Pace()  # of the newest checkpoint
        self._directory = directory
        self._answer = answer
        self._trouble = on_trouble
        self._on_written = on_written
        self._on_waiting = on_waiting
        self._awaited: Flush | None = None
        self._writing: Flush | None = None
        self._next: Flush | None = None  # came while another was written
        self._withdrawn: deque[VersionId] = deque(maxlen=_REMEMBERED)
        self._recent: deque[VersionId] = deque(maxlen=_REMEMBERED)  # committed
        self._thread = ThreadPoolExecutor(1, "ftrain-flush", run_in_background)
        self._writers: FileWriters | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def _waiting(self) -> Flush | None:
        """The order that waits for a version to be committed."""
        return self._awaited

    @_waiting.setter
    def _waiting(self, flush: Flush | None) -> None:
        self._awaited = flush
        self._on_waiting(-1 if flush is None else flush.version.step)

    def request(self, flush: Flush) -> None:
        """The agent wants a durable version; the same order again changes nothing."""
        if flush in (self._waiting, self._writing, self._next):
            return
        if self._writing is not None:
            if self._next is not None:
                self._refuse(self._next, "a newer order took its place")
            self._next = flush
            return
        self.cancel()
        self._consider(flush)

    def cancel(self) -> None:
        """Refuse the order that waits for a commit, which may never come."""
        waiting, self._waiting = self._waiting, None
        if waiting is not None:
            self._refuse(waiting, "a newer order took its place")

    def supersede(self) -> None:
        """A newer order waits.  An upload ends too, because a notice leaves no time for two."""
        self.cancel()
        if self._writing is not None and self._writing.bucket is not None:
            self._pace.cancel("a newer order took its place")

    def committed(self, version: VersionId) -> None:
        """Every node of the group holds ``version``."""
        self._recent.append(version)
        waiting = self._waiting
        if waiting is None or version.epoch < waiting.version.epoch:
            return
        if version.epoch > waiting.version.epoch:
            self._waiting = None
            self._refuse(waiting, f"generation {waiting.version.epoch} is over")
        elif version.step >= waiting.version.step:
            self._waiting = None
            self._write(waiting, version)

    def withdrawn(self, version: VersionId) -> None:
        """A rank found its image of ``version`` to be wrong."""
        self._withdrawn.append(version)

    def group_changed(self) -> None:
        """Another epoch began: nothing of an older one will be committed any more."""
        waiting = self._waiting
        if waiting is not None and waiting.version.epoch < self._store.custody.epoch:
            self._waiting = None
            self._refuse(waiting, f"generation {waiting.version.epoch} is over")

    def rank_ended(self) -> None:
        """A local rank ended: perhaps nobody is left to capture what is waited for."""
        waiting, self._waiting = self._waiting, None
        if waiting is not None:
            self._consider(waiting)

    def ranks_gone(self) -> None:
        """The ranks were killed: an order that waits for a commit would hold up the next one."""
        waiting, self._waiting = self._waiting, None
        if waiting is not None:
            self._refuse(waiting, f"the ranks ended before step {waiting.version.step}")

    def close(self) -> None:
        """Stop; a file being written is finished or left without a name."""
        if self._task is not None:
            self._task.cancel()
        self._thread.shutdown(wait=False, cancel_futures=True)
        if self._writers is not None:
            self._writers.cancel()

    def _consider(self, flush: Flush) -> None:
        asked, custody = flush.version, self._store.custody
        newest = custody.committed
        agreed = asked in self._recent or asked in (newest, custody.base)
        if agreed and custody.complete(asked):
            self._write(flush, asked)
        elif asked.epoch < custody.epoch and custody.complete(asked):
            self._write(flush, asked)  # named by the coordinator, who sees all nodes hold it
        elif asked.epoch != custody.epoch:
            self._refuse(flush, f"this node has no step {asked.step} of generation {asked.epoch}")
        elif newest is not None and newest >= asked:
            self._refuse(flush, f"step {asked.step} was passed: step {newest.step} is committed")
        elif self._hopeless(asked):
            self._refuse(flush, f"every rank ended, and none captured step {asked.step}")
        else:
            self._waiting = flush

    def _hopeless(self, asked: VersionId) -> bool:
        """Whether no rank is left that could still complete ``asked`` or a later version."""
        custody, takeover = self._store.custody, self._store.takeover
        if not takeover.dead.issuperset(custody.local_ranks) or takeover.waiting():
            return False
        return not any(custody.complete(v) for v in custody.sealed_versions() if v >= asked)

    def _write(self, flush: Flush, version: VersionId) -> None:
        if not self._directory:
            self._refuse(flush, "checkpoints are disabled (checkpoint.enabled=false)")
            return
        pace = self._pace = Pace(write_limit(self._bytes_per_s_max, self._bucket, flush.bucket))
        try:
            durable = open_store(self._directory, self._bucket, flush.launch, flush.bucket, pace)
        except FtrainError as error:
            self._answer(FlushRefused(flush.version, flush.fence, str(error), write_failed=True))
            return
        images = self._store.images(version, self._store.custody.local_ranks)
        self._store.custody.pin(places_of(images))
        self._writing = flush
        self._task = asyncio.get_running_loop().create_task(
            self._write_all(durable, flush, version, images)
        )

    async def _write_all(
        self, durable: DurableStore, flush: Flush, version: VersionId, images: list[Image]
    ) -> None:
        loop = asyncio.get_running_loop()
        answer: Flushed | FlushRefused
        began_s, views = time.monotonic(), {image.rank: image.view for image in images}
        writers = Writers(len(images)) if flush.striped else None
        store = self._store
        ended = store.takeover.dead.issuperset(store.custody.local_ranks)
        lanes = paused_lanes(store) if ended else store.cores.beside_training()
        tell = partial(_from_thread, loop, self._trouble)
        writing = self._writers = FileWriters(durable, flush.fence, version, writers, lanes, tell)
        total = cache(partial(bytes_to_write, views, writers))
        reporting = loop.create_task(report_progress(self._pace, self._answer, total))
        process_s = time.process_time()
        load = Load()
        try:
            files = await loop.run_in_executor(self._thread, writing.write, views)
            answer = Flushed(flush.version, version, flush.fence, tuple(files))
            nbytes = sum(file.nbytes for file in files)
            seconds, cpu_s = time.monotonic() - began_s, writing.cpu_s
            if not durable.is_local:  # the storage client has threads of its own
                cpu_s = time.process_time() - process_s
            cost_s = cpu_s / (os.cpu_count() or 1)
            self._on_written(Written(version, nbytes, seconds, cost_s, load.busy_share()))
            if version in self._withdrawn:
                why = f"step {version.step} was withdrawn"
                answer = FlushRefused(flush.version, flush.fence, why)
        except (FtrainError, OSError) as error:
            failed = not self._pace.cancelled
            answer = FlushRefused(flush.version, flush.fence, str(error), write_failed=failed)
        except Exception as error:  # a bug: this version is lost, the later ones need not be
            why = f"{type(error).__name__}: {error}"
            answer = FlushRefused(
                flush.version, flush.fence, f"writing it failed with {why}", write_failed=True
            )
            self._trouble(f"step {version.step} could not be written to a checkpoint: {why}")
        finally:
            reporting.cancel()
            self._store.custody.unpin(places_of(images))
        self._writing = None
        self._answer(answer)
        following, self._next = self._next, None
        if following is not None:
            self._consider(following)

    def _refuse(self, flush: Flush, reason: str) -> None:
        self._answer(FlushRefused(flush.version, flush.fence, reason))
