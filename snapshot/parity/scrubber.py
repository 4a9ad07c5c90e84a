"""Checks the protected snapshot and its parity in the background, and repairs damage.

Parity can replace only so many parts of a stripe, and a damaged part counts against that like a
lost node. A *scrub* therefore repairs damage before a second fault hits the same stripe:

1. Compare this node's newest parity, and the snapshots that it protects, with their digests.
2. Have the other nodes decode each damaged range from their parts, and write it back in place.
3. Compare everything again, and tell the user the result.

A newer round may replace the parity at any time. The scrub then ends without a result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TypeVar

from ftrain.checkpoint.file_io.files import page_buffer
from ftrain.checkpoint.scatter import copy_bytes
from ftrain.comms.errors import CorruptionError, FtrainError, StateError
from ftrain.comms.host.process import run_in_background
from ftrain.comms.protocol.messages import Mtbf, RoundId
from ftrain.comms.transport.channel import Identity
from ftrain.snapshot.network import Connections, Network
from ftrain.snapshot.parity.chunks import ChunkServer
from ftrain.snapshot.parity.damage import describe, find_damage
from ftrain.snapshot.parity.layout import ParityReader, ParityRecord
from ftrain.snapshot.parity.slots import ParitySlots
from ftrain.snapshot.parity.stripes import lost_parts, parity_parts
from ftrain.snapshot.parity.sums import damaged_inputs, fetch_sum
from ftrain.snapshot.protocol.budget import scrub_interval_s
from ftrain.snapshot.protocol.messages import StripeRange

_REPAIR_BYTES = 16 << 20  # how much is fetched and written back at a time
_T = TypeVar("_T")


class Scrubber:
    """Scrubs this node's snapshots and parity at intervals.

    The snapshot manager owns one instance. Its methods and callbacks run in the manager's event
    loop, and hashing and fetching run in threads.

    Args:
        slots: the node's parity.
        chunks: gives access to the node's snapshots.
        every_s: the shortest interval; 0 turns scrubbing off. :meth:`assume` may lengthen it.
        address_of: returns the address of a node's snapshot manager.
        on_mended: called with a message for the user about damage that was repaired.
        on_trouble: called with a warning about damage that remains.
    """

    def __init__(
        self,
        slots: ParitySlots,
        chunks: ChunkServer,
        identity: Identity,
        secret: bytes,
        *,
        every_s: float,
        address_of: Callable[[int], str],
        on_mended: Callable[[str], None],
        on_trouble: Callable[[str], None],
    ) -> None:
        self._slots = slots
        self._chunks = chunks
        self._connections = Connections(chunks.network or Network(identity, secret), address_of)
        self._every_s = every_s
        self._node_mtbf_s = 0.0  # the mean time between node losses; 0 if it is unknown
        self._on_repaired = on_mended
        self._on_trouble = on_trouble
        self._last_warning = ""
        self._thread = ThreadPoolExecutor(1, "ftrain-scrub", run_in_background)
        self._task: asyncio.Task[None] | None = None
        if every_s > 0:
            self._task = asyncio.get_running_loop().create_task(self._run())

    def assume(self, mtbf: Mtbf) -> None:
        """Adapt the interval to this failure rate: the rarer node losses are, the longer it is.

        The manager calls this when the agent sends a new estimate. It also applies to the interval
        that has already begun.
        """
        self._node_mtbf_s = mtbf.node_s

    def close(self) -> None:
        """Stop scrubbing, and cancel a repair that is under way."""
        if self._task is not None:
            self._task.cancel()
        self._connections.cancel()
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _run(self) -> None:
        while True:
            # The wait is divided into short sleeps, because `assume` may change its length.
            waited_s = 0.0
            while waited_s < scrub_interval_s(self._every_s, self._node_mtbf_s):
                await asyncio.sleep(self._every_s)
                waited_s += self._every_s

            try:
                await self._scrub()
            except Exception as error:  # Even a bug must not end the later scrubs.
                why = str(error) if isinstance(error, FtrainError | OSError) else repr(error)
                if why != self._last_warning:  # every scrub finds the same damage again
                    self._last_warning = why
                    self._on_trouble(
                        f"a protected snapshot is damaged and can't be repaired: {why}"
                    )

    async def _scrub(self) -> None:
        """Check and repair the newest round. Raise an FtrainError if damage remains."""
        held = self._slots.held()
        if not held:
            return
        reader = self._slots.reader(held[-1].round)
        version = held[-1].version

        try:
            with self._chunks.pinned(version) as images:
                scan = partial(find_damage, reader, images, self._chunks.lanes)
                damage = await self._in_thread(scan)
                # The scan has not covered the other slots, and this round may be dropped before it
                # is repaired. So later rounds must hash the blocks that they reuse.
                self._slots.reusable.recheck()
                if not damage or not self._is_current(reader):
                    return
                for finding in damage:
                    await self._repair(reader, finding.within)
                remaining = await self._in_thread(scan)
        except StateError:
            # If the round was dropped meanwhile, missing parts are to be expected.
            if self._is_current(reader):
                raise
            return

        if not self._is_current(reader):
            return
        if remaining:
            raise CorruptionError("; ".join(describe(remaining)))
        others = ", ".join(str(n) for n in reader.record.group.nodes if n != reader.record.holder)
        self._on_repaired(
            f"{' and '.join(describe(damage))}; repaired from what nodes {others} hold"
        )

    async def _repair(self, reader: ParityReader, damaged: StripeRange) -> None:
        """Overwrite a damaged range with what the other nodes decode."""
        for start in range(damaged.start, damaged.stop, _REPAIR_BYTES):
            within = StripeRange(damaged.stripe, start, min(start + _REPAIR_BYTES, damaged.stop))
            recompute = partial(_recompute, self._connections, reader.record, within)
            data = await self._in_thread(recompute)

            # The event loop does the writing, because it also gives the slots to other rounds. So
            # the slot can't change hands between this check and the write.
            if not self._is_current(reader):
                raise StateError("the round is over")
            with self._chunks.part(reader.record, within.stripe) as (bundle, chunk):
                for piece in bundle.pieces(chunk, within.start, within.stop):
                    copy_bytes(piece, data[: len(piece)])
                    data = data[len(piece) :]

    def _is_current(self, reader: ParityReader) -> bool:
        """Return whether the slot that ``reader`` reads still belongs to the same round."""
        record = reader.record
        try:
            return self._slots.reader(RoundId(record.epoch, record.round)) is reader
        except StateError:
            return False

    async def _in_thread(self, work: Callable[[], _T]) -> _T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)


def _recompute(connections: Connections, record: ParityRecord, within: StripeRange) -> memoryview:
    """Return a range of this node's part of a stripe, computed from the other nodes' parts.

    Those nodes verify their inputs first. Raises StateError if too few are undamaged.
    """
    group = record.group
    stripe = within.stripe
    others = set(group.nodes) - {record.holder}
    damaged = damaged_inputs(connections, record, within, others)

    if record.holder in group.holders(stripe):
        # This node's part is parity, so it is encoded again from all the data.
        parts = parity_parts(record, stripe, group.holders(stripe).index(record.holder))
        for part in parts:
            if part.node in damaged:
                raise StateError(f"node {part.node}'s snapshots are damaged as well")
    else:
        # This node's part is data, so it is decoded as if the node were lost.
        chunk = group.stripes_of(record.holder).index(stripe)
        parts = lost_parts(record, record.holder, chunk, others.difference(damaged))

    data = page_buffer(within.stop - within.start)
    fetch_sum(connections, record, within, parts, parts[0].node, data)
    return data
