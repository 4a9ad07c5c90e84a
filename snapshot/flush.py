"""Writes a node's files of a checkpoint from a committed snapshot, while the ranks train on.

To *flush* is to write a checkpoint, and a :class:`Flush` is the order to do so:

1. The coordinator chooses a step, and each agent passes the order to its snapshot manager.
2. :class:`Flusher` waits until that snapshot, or a later one, is committed. It then pins the slots,
   so that the ranks don't overwrite them.
3. :class:`FileWriters` writes and syncs one file for each local rank. If several nodes hold the
   same state, each can write only its *stripe* of that.
4. The manager answers :class:`Flushed` or :class:`FlushRefused`. When all nodes have written, the
   coordinator publishes the checkpoint (``checkpoint/storage/publisher.py``).

A file gets its name only when it is complete, so a manager that dies leaves no partial file under
that name. The agent repeats the order to the next manager.

In names, ``version`` identifies a snapshot, and ``epoch`` counts the job's generations. ``fence``
is the generation that gave the order, and names the folder of its checkpoints. ``durable`` is the
checkpoint directory or bucket. An *image* is one rank's part of a snapshot.
"""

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

# Writer threads come in pairs: one compares a chunk with its digest while the other writes.
_THREADS_PER_PAIR = 2
_REMEMBERED = 64  # committed snapshots, and withdrawn ones
_PROGRESS_EVERY_S = 0.5


@dataclass(frozen=True, slots=True)
class Written:
    """What writing this node's files of a checkpoint cost, for the event log."""

    version: VersionId
    nbytes: int
    seconds: float
    # The time lost by training that uses all cores: the writers' CPU time over the number of cores.
    cost_s: float
    busy_share: float = 1.0  # how busy the cores were meanwhile, from 0 to 1


async def report_progress(
    pace: Pace, tell: Callable[[FlushProgress], None], total_bytes: Callable[[], int] = lambda: 0
) -> None:
    """Call ``tell`` periodically while bytes pass through ``pace``, until cancelled.

    Nothing is reported while the write is stuck. ``total_bytes`` is called in a thread, because it
    may have to read the images' indexes.
    """
    initial_bytes = pace.nbytes
    while True:
        calls = pace.calls
        await asyncio.sleep(_PROGRESS_EVERY_S)
        if pace.calls != calls:
            total = await asyncio.to_thread(total_bytes)
            tell(FlushProgress(pace.nbytes - initial_bytes, total))


def bytes_to_write(images: Mapping[int, memoryview], writers: Writers | None) -> int:
    """Return how many bytes of tensors the files of these images, given by rank, will hold.

    With ``writers``, only this node's stripes of replicated state count.
    """
    nbytes = 0
    for rank, view in images.items():
        with suppress(FtrainError):  # writing a damaged image reports the error
            plan = ImageReader(view).plan
            stripes = writers and StripeCutter(plan).cut(rank, writers)
            nbytes += (stripes.plan if stripes else plan).layout.data_bytes
    return nbytes


def _call_in_loop(loop: asyncio.AbstractEventLoop, tell: Callable[[str], None], text: str) -> None:
    loop.call_soon_threadsafe(tell, text)


def writer_pairs_while_paused(store: SlotStore) -> int:
    """Return how many pairs of writer threads to use while no rank trains."""
    return max(1, min(store.cores.paused() // _THREADS_PER_PAIR, BACKGROUND_LANES_MAX))


class FileWriters:
    """The threads that write a node's files of one checkpoint.

    Several files are written at once, because file systems lock a file while it is written.

    Args:
        writers: the nodes among which replicated state is striped; None: write whole images.
        lanes: how many pairs of threads to use, over all files.
        tell: gets a message, in one of the threads, for each deletion to make room on a full disk.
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
        self._durable = durable
        self._fence = fence
        self._version = version
        self._writers = writers
        self._thread_pairs = lanes
        self._tell = tell or (lambda text: None)
        self._pools: list[ThreadPoolExecutor] = []
        self.cpu_s = 0.0  # the CPU time of all threads, for the files that are finished

    def write(self, images: Mapping[int, memoryview]) -> list[FlushedFile]:
        """Write and sync a file for each rank's image, and return the files' records.

        It blocks, so call it outside the event loop. Raises as :meth:`DurableStore.write_image`.
        """
        files_at_once = max(1, min(self._thread_pairs, len(images)))
        threads_per_file = _THREADS_PER_PAIR * self._thread_pairs // files_at_once
        write = partial(self._write_file, threads_per_file)
        with closing(Lanes("ftrain-flush", lambda: files_at_once)) as workers:
            return workers.map(write, images.items())

    def cancel(self) -> None:
        """Cancel the writes from another thread; unfinished files never get their names."""
        for pool in self._pools:
            pool.shutdown(wait=False, cancel_futures=True)

    def _write_file(self, threads: int, image: tuple[int, memoryview]) -> FlushedFile:
        """Write the file of one ``(rank, image)`` with a pool of ``threads`` threads."""
        rank, view = image
        fence = self._fence
        version = self._version
        # The CPU clocks of this thread and of the pool's. Only this thread's does not start at 0.
        clocks = [time.CLOCK_THREAD_CPUTIME_ID]
        before_s = time.thread_time()

        def begin_thread() -> None:
            run_in_background()
            clocks.append(time.pthread_getcpuclockid(threading.get_ident()))

        with ThreadPoolExecutor(threads, "ftrain-write", begin_thread) as pool:
            self._pools.append(pool)
            durable = self._durable
            write = partial(durable.write_image, fence, version, rank, view, pool, self._writers)
            record = durable.with_room(write, self._tell)
            # A thread's clock ends with the thread, so read them before the pool shuts down.
            cpu_s = sum(map(time.clock_gettime, clocks)) - before_s
        self.cpu_s += cpu_s

        path = f"{fence}/{version.step}/{file_name(rank)}"
        return FlushedFile(rank, path, record.nbytes, record.digest)


class Flusher:
    """Carries out the agent's orders to write checkpoints, one at a time.

    The ``Manager`` owns it, and its methods run in the event loop. An order either waits for its
    snapshot to commit, or is being written, or is queued behind the one that is being written. A
    newer order replaces one that waits or is queued.

    Args:
        directory: the checkpoint directory; "" if checkpoints are disabled.
        bytes_per_s_max: limits the rate of writing; 0: no limit.
        answer: gets a Flushed or FlushRefused for each order, and FlushProgress during a long one.
        on_trouble: gets a warning about an unexpected error, or about a deletion to make room.
        on_written: gets the cost of each finished write.
        on_waiting: gets the step whose commit an order waits for, or -1 when none waits. The ranks
            are told, so that they take that snapshot.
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
        self._pace = Pace()  # limits, counts and can cancel the newest write
        self._directory = directory
        self._answer = answer
        self._on_trouble = on_trouble
        self._on_written = on_written
        self._on_waiting = on_waiting

        self._waiting_order: Flush | None = None  # set it through `_waiting`
        self._writing: Flush | None = None
        self._queued: Flush | None = None
        self._withdrawn: deque[VersionId] = deque(maxlen=_REMEMBERED)
        self._recent_commits: deque[VersionId] = deque(maxlen=_REMEMBERED)

        self._thread = ThreadPoolExecutor(1, "ftrain-flush", run_in_background)
        self._file_writers: FileWriters | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def _waiting(self) -> Flush | None:
        """The order that waits for a commit. Setting it calls ``on_waiting``."""
        return self._waiting_order

    @_waiting.setter
    def _waiting(self, flush: Flush | None) -> None:
        self._waiting_order = flush
        self._on_waiting(-1 if flush is None else flush.version.step)

    def request(self, flush: Flush) -> None:
        """Take an order from the agent. Repeating an open order changes nothing."""
        if flush in (self._waiting, self._writing, self._queued):
            return
        if self._writing is not None:
            if self._queued is not None:
                self._refuse(self._queued, "a newer order took its place")
            self._queued = flush
            return
        self.cancel()
        self._consider(flush)

    def cancel(self) -> None:
        """Refuse the order that waits for a commit, if there is one: that may never come."""
        waiting = self._take_waiting()
        if waiting is not None:
            self._refuse(waiting, "a newer order took its place")

    def supersede(self) -> None:
        """Make room for a newer order, which the agent holds back until this one is answered.

        A waiting order is refused. An upload to a bucket is cancelled too, because a cloud's notice
        of termination leaves no time for two uploads. A write to the directory goes on.
        """
        self.cancel()
        if self._writing is not None and self._writing.bucket is not None:
            self._pace.cancel("a newer order took its place")

    def committed(self, version: VersionId) -> None:
        """Note a commit, and start the waiting order if it asks for this step or an earlier one."""
        self._recent_commits.append(version)
        waiting = self._waiting
        if waiting is None or version.epoch < waiting.version.epoch:
            return
        if version.epoch > waiting.version.epoch:
            self._waiting = None
            self._refuse(waiting, f"generation {waiting.version.epoch} is over")
        elif version.step >= waiting.version.step:
            self._waiting = None
            self._start_writing(waiting, version)

    def withdrawn(self, version: VersionId) -> None:
        """Note that a rank's image of ``version`` is wrong, so that a write of it is refused."""
        self._withdrawn.append(version)

    def group_changed(self) -> None:
        """Refuse a waiting order of an earlier generation, in which nothing commits any more."""
        waiting = self._waiting
        if waiting is not None and waiting.version.epoch < self._store.custody.epoch:
            self._waiting = None
            self._refuse(waiting, f"generation {waiting.version.epoch} is over")

    def rank_ended(self) -> None:
        """Reconsider the waiting order, because no rank may be left to take its snapshot."""
        waiting = self._take_waiting()
        if waiting is not None:
            self._consider(waiting)

    def ranks_gone(self) -> None:
        """Refuse the waiting order after the ranks were killed, or it would hold up the next."""
        waiting = self._take_waiting()
        if waiting is not None:
            self._refuse(waiting, f"the ranks ended before step {waiting.version.step}")

    def close(self) -> None:
        """Stop writing. A file in progress is either finished or never gets its name."""
        if self._task is not None:
            self._task.cancel()
        self._thread.shutdown(wait=False, cancel_futures=True)
        if self._file_writers is not None:
            self._file_writers.cancel()

    def _take_waiting(self) -> Flush | None:
        """Return the order that waits for a commit, if any, and end its wait."""
        waiting = self._waiting
        self._waiting = None
        return waiting

    def _consider(self, flush: Flush) -> None:
        """Start an order, refuse it, or let it wait for a commit."""
        asked = flush.version
        custody = self._store.custody
        newest = custody.committed
        # All nodes have a snapshot that has committed, or that this generation was restored from.
        is_on_all_nodes = asked in self._recent_commits or asked in (newest, custody.base)

        if is_on_all_nodes and custody.complete(asked):
            self._start_writing(flush, asked)
        elif asked.epoch < custody.epoch and custody.complete(asked):
            # The coordinator names an earlier generation's snapshot only if all nodes hold it.
            self._start_writing(flush, asked)
        elif asked.epoch != custody.epoch:
            self._refuse(flush, f"this node has no step {asked.step} of generation {asked.epoch}")
        elif newest is not None and newest >= asked:
            self._refuse(flush, f"step {asked.step} was passed: step {newest.step} is committed")
        elif self._is_unreachable(asked):
            self._refuse(flush, f"every rank ended, and none captured step {asked.step}")
        else:
            self._waiting = flush

    def _is_unreachable(self, asked: VersionId) -> bool:
        """Whether all local ranks have ended without completing ``asked`` or a later snapshot."""
        custody = self._store.custody
        takeover = self._store.takeover
        if not takeover.dead.issuperset(custody.local_ranks) or takeover.waiting():
            return False
        return not any(custody.complete(v) for v in custody.sealed_versions() if v >= asked)

    def _start_writing(self, flush: Flush, version: VersionId) -> None:
        """Pin the slots of ``version``, the ordered snapshot or a later one, and start writing."""
        if not self._directory:
            self._refuse(flush, "checkpoints are disabled (checkpoint.enabled=false)")
            return

        pace = Pace(write_limit(self._bytes_per_s_max, self._bucket, flush.bucket))
        self._pace = pace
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
        """Write the files in threads, unpin the slots, answer, and go on with the queued order."""
        loop = asyncio.get_running_loop()
        answer: Flushed | FlushRefused
        began_s = time.monotonic()
        views = {image.rank: image.view for image in images}
        writers = Writers(len(images)) if flush.striped else None

        store = self._store
        have_ranks_ended = store.takeover.dead.issuperset(store.custody.local_ranks)
        pairs = (
            writer_pairs_while_paused(store) if have_ranks_ended else store.cores.beside_training()
        )
        warn = partial(_call_in_loop, loop, self._on_trouble)
        file_writers = FileWriters(durable, flush.fence, version, writers, pairs, warn)
        self._file_writers = file_writers

        total = cache(partial(bytes_to_write, views, writers))
        reporting = loop.create_task(report_progress(self._pace, self._answer, total))
        process_cpu_before_s = time.process_time()
        load = Load()
        try:
            files = await loop.run_in_executor(self._thread, file_writers.write, views)
            answer = Flushed(flush.version, version, flush.fence, tuple(files))
            nbytes = sum(file.nbytes for file in files)
            seconds = time.monotonic() - began_s
            cpu_s = file_writers.cpu_s
            if not durable.is_local:  # the storage client has threads of its own
                cpu_s = time.process_time() - process_cpu_before_s
            cost_s = cpu_s / (os.cpu_count() or 1)
            self._on_written(Written(version, nbytes, seconds, cost_s, load.busy_share()))
            if version in self._withdrawn:
                why = f"step {version.step} was withdrawn"
                answer = FlushRefused(flush.version, flush.fence, why)
        except (FtrainError, OSError) as error:
            failed = not self._pace.cancelled
            answer = FlushRefused(flush.version, flush.fence, str(error), write_failed=failed)
        except Exception as error:  # a bug costs this checkpoint, but must not stop later ones
            why = f"{type(error).__name__}: {error}"
            answer = FlushRefused(
                flush.version, flush.fence, f"writing it failed with {why}", write_failed=True
            )
            self._on_trouble(f"step {version.step} could not be written to a checkpoint: {why}")
        finally:
            reporting.cancel()
            self._store.custody.unpin(places_of(images))

        self._writing = None
        self._answer(answer)
        queued = self._queued
        self._queued = None
        if queued is not None:
            self._consider(queued)

    def _refuse(self, flush: Flush, reason: str) -> None:
        self._answer(FlushRefused(flush.version, flush.fence, reason))
