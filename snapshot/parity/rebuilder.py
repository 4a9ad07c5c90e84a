"""Rebuilds a lost node's snapshots into the slots of its replacement, while the ranks wait.

This file manages the slots and the background task. ``reconstruction.py`` fetches and verifies the
bytes. In identifiers, a ``version`` is a snapshot's ID, and an ``image`` is one rank's snapshot.
"""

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
from ftrain.snapshot.store import SlotStore

# How long a rebuild retries while nothing arrives. It must exceed the time after which the
# coordinator acts on a cut link. Otherwise the rebuild would fail first, the ranks would find no
# snapshot, and the coordinator would rule out a snapshot that is intact.
_TIMEOUT_S = CUT_S + 10.0


@dataclass(frozen=True, slots=True)
class Rebuilt:
    """The result of a successful rebuild, for the event log."""

    version: VersionId
    node: int  # the lost node
    nbytes: int
    seconds: float
    damage: tuple[str, ...]  # describes the survivors' damaged inputs, which were left out


class Rebuilder:
    """Runs the rebuild that the restore plan assigns to this node, at most one at a time.

    The snapshot manager owns one instance. Its methods and callbacks run in the manager's event
    loop, and the blocking work runs in a thread of its own.

    Args:
        grow: ``grow(rank, nbytes, slot)`` enlarges a snapshot slot, or raises MemoryShortError.
        address_of: returns the address of a node's snapshot manager, or "" if it is unknown.
        on_rebuilt: called when the lost node's snapshots are sealed in this node's slots.
        on_settled: called when a rebuild has succeeded, failed or proved unnecessary, but not when
            it was cancelled.
        on_trouble: called with a warning for the user when a rebuild fails.
        on_progress: called after each second in which the rebuild has advanced.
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
        self._on_progress = on_progress
        self._grow = grow
        self._address_of = address_of
        self._on_rebuilt = on_rebuilt
        self._on_settled = on_settled
        self._on_trouble = on_trouble

        self._order: Rebuild | None = None
        self._version: VersionId | None = None
        self._task: asyncio.Task[None] | None = None  # None unless a rebuild is running
        self._connections: Connections | None = None
        self._settled = asyncio.Event()
        self._thread = ThreadPoolExecutor(1, "ftrain-rebuild")

    def begin(self, order: Rebuild | None, version: VersionId | None, peers: list[int]) -> None:
        """Start the rebuild that a generation needs, and cancel any other one.

        The manager calls this for each :class:`SetGroup`, which the agent may repeat.

        Args:
            order: which node to rebuild from which round, or None if nothing is to be rebuilt here.
            version: the snapshot that the ranks restore.
            peers: the nodes to ask for their parts.
        """
        # A repeated order leaves its running rebuild alone. If that rebuild has ended, it starts
        # again: a failed one gets another attempt, and a successful one only calls `on_settled`,
        # for which a new generation's first parity round waits.
        if order == self._order and (order is None or self._task is not None):
            return

        self.close()
        self._order = order
        self._version = version
        if order is None or version is None:
            return

        self._connections = Connections(self._network, self._address_of, urgent=True)
        self._settled = asyncio.Event()
        work = self._run(order, version, peers, self._connections)
        self._task = asyncio.get_running_loop().create_task(work)

    async def settled(self, version: VersionId) -> None:
        """Wait until ``version`` is not being rebuilt here. The rebuild may have failed.

        The manager awaits this before it answers a rank or another node that asks for the snapshot.
        """
        if self._task is not None and version == self._version:
            await self._settled.wait()

    def close(self) -> None:
        """Cancel the running rebuild, and wake the callers of :meth:`settled`."""
        self._settled.set()
        if self._connections is not None:
            self._connections.cancel()
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def _run(
        self, order: Rebuild, version: VersionId, peers: list[int], connections: Connections
    ) -> None:
        """Run one rebuild, and report how it ended."""
        try:
            if not self._is_unnecessary(version):
                self._on_rebuilt(await self._rebuild(order, version, peers, connections))
        except (FtrainError, OSError) as error:
            # A total of 0 bytes tells the agent that no rebuild is under way.
            self._on_progress(RebuildProgress(version, order.lost, 0, 0))
            self._on_trouble(
                f"step {version.step} of node {order.lost} can't be rebuilt here: {error}"
            )
        finally:
            # After a cancellation, these fields may already belong to the next rebuild.
            if not connections.cancelled.is_set():
                self._settled.set()
                self._task = None
                self._on_settled()

    async def _rebuild(
        self, order: Rebuild, version: VersionId, peers: list[int], connections: Connections
    ) -> Rebuilt:
        """Ask the survivors what they hold, then fetch the lost snapshots from them."""
        began_s = time.monotonic()

        def advance(_: int) -> None:
            self.progress.advance()

        # The constructor blocks while it asks the survivors, so it runs in the thread.
        survey = partial(Reconstruction, order, version, connections, peers, _TIMEOUT_S, advance)
        reconstruction = await asyncio.get_running_loop().run_in_executor(self._thread, survey)

        # An earlier manager may have died after publishing some of the ranks. A second copy of such
        # a snapshot would take the slot that its rank needs for the next one.
        sealed_ranks = {rank for rank, _ in self._store.custody.sealed(version)}
        sizes = {
            image.rank: image.nbytes
            for image in reconstruction.images
            if image.rank not in sealed_ranks
        }
        nbytes = sum(sizes.values())

        def report() -> None:
            received_bytes = reconstruction.received_bytes
            self._on_progress(RebuildProgress(version, order.lost, received_bytes, nbytes))

        with self.progress.reported(report):
            await self._fill(reconstruction, sizes)
        seconds = time.monotonic() - began_s
        return Rebuilt(version, order.lost, nbytes, seconds, reconstruction.damage)

    def _is_unnecessary(self, version: VersionId) -> bool:
        """Return whether this or a previous snapshot manager has already rebuilt ``version``.

        The rebuilt snapshot itself may be gone, but only if the ranks have taken a newer one.
        """
        custody = self._store.custody
        sealed_ranks = {rank for rank, _ in custody.sealed(version)}
        has_newer = any(sealed.epoch == custody.epoch for sealed in custody.sealed_versions())
        return has_newer or sealed_ranks.issuperset(custody.local_ranks)

    async def _fill(self, reconstruction: Reconstruction, sizes: dict[int, int]) -> None:
        """Rebuild the snapshot of each rank in ``sizes`` into a free slot, and register it."""
        places = [(rank, self._store.vacate(rank)) for rank in sizes]
        custody = self._store.custody
        loop = asyncio.get_running_loop()

        custody.pin(places)
        try:
            # A rebuilt snapshot includes its frozen parameters. Only its own slot grows to that
            # size, because a rank with a frozen block needs far less in its other slots.
            await asyncio.gather(*(self._grow(rank, sizes[rank], slot) for rank, slot in places))
            buffers = {
                rank: self._store.region(rank, slot).view[: sizes[rank]] for rank, slot in places
            }
        except BaseException:  # This includes cancellation. No thread exists yet to unpin them.
            custody.unpin(places)
            raise

        # If this task is cancelled, the worker threads may go on writing for a moment. So the slots
        # are unpinned when the thread returns, and no rank can be given one before that.
        work = self._thread.submit(reconstruction.fill, buffers, self._store.cores.paused())
        work.add_done_callback(lambda _: loop.call_soon_threadsafe(custody.unpin, places))
        await asyncio.wrap_future(work)

        # The store reads the new headers, and so finds the slots sealed.
        for place in places:
            self._store.reload(*place)
