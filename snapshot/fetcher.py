"""Fetches chunks of other nodes' snapshots for the local ranks, while those restore.

A *chunk* here is what one digest of a snapshot covers, and a *donor* is a node that may hold it.
Chunks are requested by digest, so any donor with the same bytes can supply one, and a damaged copy
is recognised before a rank sees it. The snapshot manager fetches on behalf of its ranks, so that
state which they all need crosses the network only once:

1. A rank sends :class:`FetchChunk`, which names the chunk that it needs and those that come next.
2. The manager asks the least busy donor, and the others in turn if that fails.
3. The chunk is written into a memfd and verified. The rank gets the descriptor and an offset.

Chunks are cached within the snapshot memory budget, until the ranks need that memory for their
slots. If the budget has no room, a chunk exists only while ranks read it, and a later request
fetches it again.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import time
import weakref
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from ftrain.checkpoint.formats.digest import digest_of
from ftrain.comms.errors import FtrainError, MemoryShortError, StateError
from ftrain.comms.host.file_size_limit import advice_for
from ftrain.comms.host.syscalls import memfd_create
from ftrain.comms.protocol.messages import Notice, VersionId
from ftrain.comms.transport.channel import Identity
from ftrain.snapshot.memory import in_words, map_undumped, populate
from ftrain.snapshot.network import Connections, Network
from ftrain.snapshot.pages import SpillCheck, place_range
from ftrain.snapshot.protocol.messages import ChunkFetched, ChunkId, FetchChunk, Peer
from ftrain.snapshot.store import SlotStore


class ChunkFile:
    """A memfd for fetched chunks. It is closed once no cache, transfer or answer refers to it."""

    def __init__(self) -> None:
        self.fd = memfd_create("ftrain-fetched")
        weakref.finalize(self, os.close, self.fd)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The answer to a request for a chunk, and the file that the answer's offset is in."""

    answer: ChunkFetched
    file: ChunkFile


class _Donor:
    """One donor, with the worker threads and connections that fetch from it."""

    def __init__(self, peer: Peer, network: Network, thread_count: int) -> None:
        self.node = peer.node
        self.threads = ThreadPoolExecutor(thread_count, "ftrain-fetch")
        self._connections = Connections(network, lambda _: peer.address, urgent=True)
        self.queued = 0  # requests that are waiting or running
        self.asked = 0  # all requests so far
        self.failure = ""  # Once this error message is set, the donor gets no more requests.

    def receive(self, version: VersionId, chunk: ChunkId, file: ChunkFile, offset: int) -> bool:
        """Fetch a chunk into ``file`` at ``offset``, and return whether it matches its digest.

        This runs in one of :attr:`threads`. It raises StateError if the donor lacks the chunk or
        has failed before, MemoryShortError, or another FtrainError if the connection fails.
        """
        if self.failure:
            raise StateError(self.failure)

        try:
            place_range(file.fd, offset, chunk.nbytes)
            # Allocate only the last byte, to extend the file. fallocate locks the file, so threads
            # that allocated whole chunks with it would have to take turns.
            os.posix_fallocate(file.fd, offset + chunk.nbytes - 1, 1)
            view = memoryview(map_undumped(file.fd, chunk.nbytes, offset=offset))
            populate(view)
        except OSError as error:
            raise MemoryShortError(
                f"no {in_words(chunk.nbytes)} of memory for a chunk of another node's snapshot "
                f"({error.strerror}): {advice_for(error, 'free memory on this host')}"
            ) from None

        try:
            with self._connections.lane() as source_of:
                source_of(self.node).by_digest(version, chunk).read_into(view)
        except StateError:
            raise  # The donor holds other shards, but may still supply other chunks.
        except FtrainError as error:
            self.failure = str(error)
            raise
        return digest_of(view) == chunk.digest

    def close(self) -> None:
        """Interrupt the running requests, and make the queued ones fail."""
        self.failure = self.failure or "the restore is over"
        self._connections.cancel()
        self.threads.shutdown(wait=False)


class Fetcher:
    """Serves the :class:`FetchChunk` requests of a node's ranks.

    The manager's :class:`RankServer` owns one instance, and calls it in the event loop. ``notify``
    gets a summary of what was fetched, when the cache is freed.
    """

    def __init__(
        self,
        store: SlotStore,
        identity: Identity,
        secret: bytes,
        notify: Callable[[Notice], None],
        network: Network | None = None,
    ) -> None:
        self._store = store
        self._identity = identity
        self._network = network or Network(identity, secret)
        self._notify = notify
        self._donors: dict[Peer, _Donor] = {}
        # The transfers that are running, and the finished ones whose chunks are in the cache.
        self._transfers: dict[ChunkId, asyncio.Task[Outcome]] = {}
        self._offsets: dict[ChunkId, int] = {}  # where the cache has room reserved for a chunk
        self._cache: ChunkFile | None = None
        self._cache_bytes = 0
        self._received_bytes: Counter[int] = Counter()  # by donor
        self._began_s = 0.0  # when the first request came
        self._ended_s = 0.0  # when the newest chunk arrived
        self._waiting_requests = 0

    async def fetch(self, request: FetchChunk) -> Outcome:
        """Return the request's first chunk, and prefetch the others as far as the cache has room.

        If no donor supplies the chunk, the answer's ``node`` is -1. Raises MemoryShortError if
        there is no memory even for that one chunk.
        """
        if not self._donors:
            self._began_s = time.monotonic()

        wanted, *ahead = request.chunks
        task = self._transfers.get(wanted) or self._start_transfer(request, wanted)
        for chunk in ahead:
            if chunk not in self._transfers and self._make_room(chunk):
                self._start_transfer(request, chunk)

        self._waiting_requests += 1
        try:
            return await asyncio.shield(task)  # other ranks may wait for it too
        finally:
            self._waiting_requests -= 1

    def release(self) -> None:
        """Free the cache, unless a rank is waiting for a chunk.

        This is called when a rank reserves slots or a snapshot commits, because both are signs that
        the restore is over.
        """
        if self._donors and not self._waiting_requests:
            self.close()

    def close(self) -> None:
        """Cancel all transfers, free the cache, and report what was fetched.

        The fetcher stays usable: a later request starts afresh.
        """
        for task in self._transfers.values():
            task.cancel()
        for donor in self._donors.values():
            donor.close()

        self._store.budget.give_back(self._cache_bytes)
        self._transfers = {}
        self._donors = {}
        self._offsets = {}
        self._cache = None
        self._cache_bytes = 0

        if self._received_bytes:
            nbytes = self._received_bytes.total()
            donors = sorted(self._received_bytes)
            node = self._identity.node
            seconds = self._ended_s - self._began_s
            names = ", ".join(map(str, donors))
            text = f"node {node}: {in_words(nbytes)} fetched in {seconds:.2f} s from nodes {names}"
            data = {"node": node, "nbytes": nbytes, "seconds": seconds, "donors": donors}
            self._notify(Notice("fetched", text, data))
            self._received_bytes.clear()

    def _make_room(self, chunk: ChunkId) -> bool:
        """Reserve room for a chunk in the cache, if memory allows. Return whether it has room."""
        if chunk not in self._offsets:
            nbytes = -(-chunk.nbytes // mmap.PAGESIZE) * mmap.PAGESIZE
            # The cache must not spill into GPU memory that the kernel treats as a NUMA node.
            if nbytes > self._store.budget.room_bytes() or SpillCheck().is_expected(nbytes):
                return False
            try:
                self._store.budget.count(nbytes)
            except MemoryShortError:
                return False
            self._offsets[chunk] = self._cache_bytes
            self._cache_bytes += nbytes
        return True

    def _start_transfer(self, request: FetchChunk, chunk: ChunkId) -> asyncio.Task[Outcome]:
        """Start fetching a chunk: into the cache if it has room, or else into a file of its own."""
        cached = self._make_room(chunk)
        if cached:
            file = self._cache or ChunkFile()
            self._cache = file
        else:
            file = ChunkFile()

        donors = [self._donor(peer, len(request.donors)) for peer in request.donors]
        work = self._transfer(request.version, chunk, donors, file, self._offsets.get(chunk, 0))
        task = asyncio.get_running_loop().create_task(work)
        self._transfers[chunk] = task
        task.add_done_callback(partial(self._on_transfer_done, chunk, cached))
        return task

    def _on_transfer_done(self, chunk: ChunkId, cached: bool, task: asyncio.Task[Outcome]) -> None:
        """Forget a failed transfer, so it can be retried, and an uncached one, to free its file."""
        failed = task.cancelled() or task.exception() is not None or task.result().answer.node < 0
        if (failed or not cached) and self._transfers.get(chunk) is task:
            del self._transfers[chunk]

    def _donor(self, peer: Peer, donor_count: int) -> _Donor:
        """Return the donor for ``peer``, which is created on first use."""
        if peer not in self._donors:
            # The donors share half of the cores. The ranks need the rest to copy the chunks.
            thread_count = max(2, self._store.cores.paused() // 2 // donor_count)
            self._donors[peer] = _Donor(peer, self._network, thread_count)
        return self._donors[peer]

    async def _transfer(
        self, version: VersionId, chunk: ChunkId, donors: list[_Donor], file: ChunkFile, offset: int
    ) -> Outcome:
        """Ask the least busy donor first, and then the others, until one has an intact copy."""
        loop = asyncio.get_running_loop()
        untried = list(donors)
        damaged: list[int] = []  # the nodes whose copy did not match the digest
        while untried := [donor for donor in untried if not donor.failure]:
            donor = min(untried, key=lambda candidate: (candidate.queued, candidate.asked))
            untried.remove(donor)
            donor.asked += 1
            donor.queued += 1
            try:
                work = partial(donor.receive, version, chunk, file, offset)
                is_intact = await loop.run_in_executor(donor.threads, work)
            except MemoryShortError:
                raise
            except FtrainError:
                continue
            finally:
                donor.queued -= 1
                self._store.progress.advance()

            self._received_bytes[donor.node] += chunk.nbytes
            self._ended_s = time.monotonic()
            if is_intact:
                # The caller fills in the request's number, because several ranks share the answer.
                return Outcome(ChunkFetched(0, donor.node, offset, tuple(damaged)), file)
            damaged.append(donor.node)

        failure = next((donor.failure for donor in donors if donor.failure), "")
        return Outcome(ChunkFetched(0, -1, 0, tuple(damaged), failure), file)
