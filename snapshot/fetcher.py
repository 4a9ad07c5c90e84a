"""Fetches chunks of other nodes' snapshots for the local ranks: each once, from several donors.

A chunk is asked for by its digest, so every node that holds the same bytes can supply it, and a
damaged copy is recognised before a rank sees it.  Chunks are cached within the snapshot memory
budget until the ranks need that memory for their slots.  If the budget has no room, a chunk exists
only while ranks read it, and another rank's later request fetches it again.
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
    """A memfd for chunks; it is closed when no cache, transfer or answer refers to it."""

    def __init__(self) -> None:
        self.fd = memfd_create("ftrain-fetched")
        weakref.finalize(self, os.close, self.fd)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The answer to a request for a chunk, and the file that the answer's offset is in."""

    answer: ChunkFetched
    file: ChunkFile


class _Donor:
    """One node that is asked for chunks, in lanes of its own."""

    def __init__(self, peer: Peer, network: Network, lanes: int) -> None:
        self.node = peer.node
        self.lanes = ThreadPoolExecutor(lanes, "ftrain-fetch")
        self._connections = Connections(network, lambda _: peer.address, urgent=True)
        self.queued = 0
        self.asked = 0
        self.failure = ""  # why it is asked no more

    def receive(self, version: VersionId, chunk: ChunkId, file: ChunkFile, offset: int) -> bool:
        """Write a chunk to ``file``; whether it matches its digest. Runs in :attr:`lanes`."""
        if self.failure:
            raise StateError(self.failure)
        try:
            place_range(file.fd, offset, chunk.nbytes)
            # Only to extend the file: it is locked meanwhile, so lanes would allocate in turn.
            os.posix_fallocate(file.fd, offset + chunk.nbytes - 1, 1)
            populate(view := memoryview(map_undumped(file.fd, chunk.nbytes, offset=offset)))
        except OSError as error:
            raise MemoryShortError(
                f"no {in_words(chunk.nbytes)} of memory for a chunk of another node's snapshot "
                f"({error.strerror}): {advice_for(error, 'free memory on this host')}"
            ) from None
        try:
            with self._connections.lane() as source_of:
                source_of(self.node).by_digest(version, chunk).read_into(view)
        except StateError:
            raise  # it holds other shards
        except FtrainError as error:
            self.failure = str(error)
            raise
        return digest_of(view) == chunk.digest

    def close(self) -> None:
        self.failure = self.failure or "the restore is over"
        self._connections.cancel()
        self.lanes.shutdown(wait=False)


class Fetcher:
    """Serves a node's :class:`FetchChunk` requests; ``notify`` gets a summary at cache release."""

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
        self._chunks: dict[ChunkId, asyncio.Task[Outcome]] = {}  # cached, or on their way
        self._offsets: dict[ChunkId, int] = {}  # in the cache
        self._cache: ChunkFile | None = None
        self._cache_bytes = 0
        self._received: Counter[int] = Counter()  # bytes, by donor
        self._began_s = self._ended_s = 0.0
        self._waiting = 0  # requests

    async def fetch(self, request: FetchChunk) -> Outcome:
        """The request's first chunk; the others are fetched meanwhile. MemoryShortError."""
        if not self._donors:
            self._began_s = time.monotonic()
        wanted, *ahead = request.chunks
        task = self._chunks.get(wanted) or self._start(request, wanted)
        for chunk in ahead:
            if chunk not in self._chunks and self._make_room(chunk):
                self._start(request, chunk)
        self._waiting += 1
        try:
            return await asyncio.shield(task)  # other ranks may wait for it too
        finally:
            self._waiting -= 1

    def release(self) -> None:
        """The restore is over: free the cache, unless a rank waits for a chunk just now."""
        if self._donors and not self._waiting:
            self.close()

    def close(self) -> None:
        """End all transfers, free the cache, and say what was fetched."""
        for task in self._chunks.values():
            task.cancel()
        for donor in self._donors.values():
            donor.close()
        self._store.budget.give_back(self._cache_bytes)
        self._chunks, self._donors, self._offsets = {}, {}, {}
        self._cache, self._cache_bytes = None, 0
        if self._received:
            nbytes, donors = self._received.total(), sorted(self._received)
            node, seconds = self._identity.node, self._ended_s - self._began_s
            names = ", ".join(map(str, donors))
            text = f"node {node}: {in_words(nbytes)} fetched in {seconds:.2f} s from nodes {names}"
            data = {"node": node, "nbytes": nbytes, "seconds": seconds, "donors": donors}
            self._notify(Notice("fetched", text, data))
            self._received.clear()

    def _make_room(self, chunk: ChunkId) -> bool:
        """Give the chunk a place in the cache, if the budget allows."""
        if chunk not in self._offsets:
            nbytes = -(-chunk.nbytes // mmap.PAGESIZE) * mmap.PAGESIZE
            if nbytes > self._store.budget.room_bytes() or SpillCheck().is_expected(nbytes):
                return False
            try:
                self._store.budget.count(nbytes)
            except MemoryShortError:
                return False
            self._offsets[chunk] = self._cache_bytes
            self._cache_bytes += nbytes
        return True

    def _start(self, request: FetchChunk, chunk: ChunkId) -> asyncio.Task[Outcome]:
        if cached := self._make_room(chunk):
            self._cache = file = self._cache or ChunkFile()
        else:
            file = ChunkFile()
        donors = [self._donor(peer, len(request.donors)) for peer in request.donors]
        work = self._transfer(request.version, chunk, donors, file, self._offsets.get(chunk, 0))
        task = self._chunks[chunk] = asyncio.get_running_loop().create_task(work)
        task.add_done_callback(partial(self._ended, chunk, cached))
        return task

    def _ended(self, chunk: ChunkId, cached: bool, task: asyncio.Task[Outcome]) -> None:
        failed = task.cancelled() or task.exception() is not None or task.result().answer.node < 0
        if (failed or not cached) and self._chunks.get(chunk) is task:
            del self._chunks[chunk]

    def _donor(self, peer: Peer, donors: int) -> _Donor:
        if peer not in self._donors:
            lanes = max(2, self._store.cores.paused() // 2 // donors)  # the ranks copy meanwhile
            self._donors[peer] = _Donor(peer, self._network, lanes)
        return self._donors[peer]

    async def _transfer(
        self, version: VersionId, chunk: ChunkId, donors: list[_Donor], file: ChunkFile, offset: int
    ) -> Outcome:
        """Ask the least busy donor first, and the others until one has a sound copy."""
        loop = asyncio.get_running_loop()
        untried = list(donors)
        damaged: list[int] = []
        while untried := [donor for donor in untried if not donor.failure]:
            donor = min(untried, key=lambda one: (one.queued, one.asked))
            untried.remove(donor)
            donor.asked += 1
            donor.queued += 1
            try:
                work = partial(donor.receive, version, chunk, file, offset)
                sound = await loop.run_in_executor(donor.lanes, work)
            except MemoryShortError:
                raise
            except FtrainError:
                continue
            finally:
                donor.queued -= 1
                self._store.progress.advance()
            self._received[donor.node] += chunk.nbytes
            self._ended_s = time.monotonic()
            if sound:
                return Outcome(ChunkFetched(0, donor.node, offset, tuple(damaged)), file)
            damaged.append(donor.node)
        lost = next((donor.failure for donor in donors if donor.failure), "")
        return Outcome(ChunkFetched(0, -1, 0, tuple(damaged), lost), file)
