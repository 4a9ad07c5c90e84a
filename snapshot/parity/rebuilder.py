"""Rebuilds a lost node's images into this node's slots, while its ranks wait."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from ftrain.comms.errors import FtrainError
from ftrain.comms.protocol.messages import Rebuild, VersionId
from ftrain.comms.protocol.waits import CUT_S
from ftrain.comms.transport.channel import Identity
from ftrain.snapshot.network import Connections, Network
from ftrain.snapshot.parity.reconstruction import Reconstruction
from ftrain.snapshot.protocol.messages import RebuildProgress
from ftrain.snapshot.source import Source
from ftrain.snapshot.store import SlotStore

# The coordinator acts on a cut link before this ends.  Otherwise the ranks would find no snapshot,
# and the coordinator would rule out a sound one.
_TIMEOUT_S = CUT_S + 10.0


@dataclass(frozen=True, slots=True)
class Rebuilt:
    """What rebuilding took."""

    version: VersionId
    node: int  # that was lost
    nbytes: int
    seconds: float
    damage: tuple[str, ...]  # that was found, and done without


class Rebuilder:
    """One rebuilding at a time, the newest that is wanted.

    Args:
        grow: ``(rank, bytes, slot)``: make a slot that large; raises MemoryShortError.
        on_rebuilt: a lost node's images are here, sealed.
        on_settled: the same, or they never will be.
    """

    def __init__(
        self,
        store: SlotStore,
        identity: Identity,
        secret: bytes,
        *,
        grow: Callable[[int, int, int], Coroutine[object, object, None]],
        address_of: Callable[[int], str],
        on_rebuilt: Callable[[Rebuilt], None],
        on_settled: Callable[[], None],
        on_trouble: Callable[[str], None],
        on_progress: Callable[[RebuildProgress], None] = lambda progress: None,
        network: Network | None = None,
    ) -> None:
        self._store = store
        self.progress = store.progress
        self._network = network or Network(identity, secret)
        self._identity, self._secret = identity, secret
        self._on_progress = on_progress
        self._grow = grow
        self._address_of = address_of
        self._on_rebuilt = on_rebuilt
        self._on_settled = on_settled
        self._on_trouble = on_trouble
        self._order: Rebuild | None = None
        self._version: VersionId | None = None
        self._task: asyncio.Task[None] | None = None
        self._connections: Connections | None = None
        self._settled = asyncio.Event()
        self._thread = ThreadPoolExecutor(1, "ftrain-rebuild")

    def begin(self, order: Rebuild | None, version: VersionId | None, peers: list[int]) -> None:
        """A new group began; ``order`` and ``version``: what it restores from has to be rebuilt."""
        if order == self._order and (order is None or self._task is not None):
            return  # else the new group has to hear that it is there, or it is tried again
        self.close()
        self._order, self._version = order, version
        if order is None or version is None:
            return
        self._connections = Connections(self._network, self._address_of, urgent=True)
        self._settled = asyncio.Event()
        work = self._work(order, version, peers, self._connections)
        self._task = asyncio.get_running_loop().create_task(work)

    async def settled(self, version: VersionId) -> None:
        """Return once ``version`` is not being rebuilt here, with or without success."""
        if self._task is not None and version == self._version:
            await self._settled.wait()

    def close(self) -> None:
        """Give up what is under way."""
        self._settled.set()
        if self._connections is not None:
            self._connections.cancel()
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def _work(
        self, order: Rebuild, version: VersionId, peers: list[int], connections: Connections
    ) -> None:
        try:
            if not self._has_been(version):  # else an earlier manager rebuilt it
                self._on_rebuilt(await self._rebuild(order, version, peers, connections))
        except (FtrainError, OSError) as error:
            self._on_progress(RebuildProgress(version, order.lost, 0, 0))  # nothing is under way
            self._on_trouble(
                f"step {version.step} of node {order.lost} can't be rebuilt here: {error}"
            )
        finally:
            if not connections.cancelled.is_set():
                self._settled.set()
                self._task = None
                self._on_settled()

    async def _rebuild(
        self, order: Rebuild, version: VersionId, peers: list[int], connections: Connections
    ) -> Rebuilt:
        began_s, advance = time.monotonic(), lambda _: self.progress.advance()
        survey = partial(Reconstruction, order, version, connections, peers, _TIMEOUT_S, advance)
        lost = await asyncio.get_running_loop().run_in_executor(self._thread, survey)
        nbytes = sum(image.nbytes for image in lost.images)

        def report() -> None:
            self._on_progress(RebuildProgress(version, order.lost, lost.received_bytes, nbytes))

        with self.progress.reported(report):
            await self._fill(lost)
        return Rebuilt(version, order.lost, nbytes, time.monotonic() - began_s, lost.damage)

    def _has_been(self, version: VersionId) -> bool:
        """Whether ``version`` is here, or was: it is only given up for a newer snapshot."""
        custody = self._store.custody
        ranks = {rank for rank, _ in custody.sealed(version)}
        newer = any(sealed.epoch == custody.epoch for sealed in custody.sealed_versions())
        return newer or ranks.issuperset(custody.local_ranks)

    async def _fill(self, lost: Reconstruction) -> None:
        """Rebuild into slots that nobody is given until the lanes are done with them."""
        places = [(image.rank, self._store.vacate(image.rank)) for image in lost.images]
        sizes = {image.rank: image.nbytes for image in lost.images}
        custody, loop = self._store.custody, asyncio.get_running_loop()
        custody.pin(places)
        try:
            # Only these slots: a rank with a frozen block needs far less in the others.
            await asyncio.gather(*(self._grow(rank, sizes[rank], slot) for rank, slot in places))
            room = {r: self._store.region(r, slot).view[: sizes[r]] for r, slot in places}
        except BaseException:  # cancelled, too: the thread will not unpin them
            custody.unpin(places)
            raise
        work = self._thread.submit(lost.fill, room, self._store.cores.paused())
        work.add_done_callback(lambda _: loop.call_soon_threadsafe(custody.unpin, places))
        await asyncio.wrap_future(work)
        for place in places:
            self._store.reload(*place)

    def source(self, node: int) -> Source:
        """A connection to another node's manager; for programs written against a release."""
        address = self._address_of(node)
        return Source(node, address, self._identity, self._secret, self.progress.advance)
