"""Checks protected snapshots in the background, and repairs the damage that it finds.

What is wanted of the newest round of parity is compared with its digests now and then: this node's
images and its parity.  A damaged range is made anew from what the others hold, so that damage in
one place is gone before there is damage in another.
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
from ftrain.snapshot.source import Source

_REPAIR_BYTES = 16 << 20
_T = TypeVar("_T")


class Scrubber:
    """Scrubs this node's images (in ``chunks``) and parity every ``every_s``; 0: never.

    It does so less often once it is told of a low failure rate.
    ``address_of`` says where another node's manager listens.  ``on_mended`` and ``on_trouble``
    get messages for the user about damage that was repaired, and damage that remains.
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
        self._identity, self._secret = identity, secret
        self._every_s = every_s
        self._node_mtbf_s = 0.0
        self._on_repaired = on_mended
        self._on_trouble = on_trouble
        self._told = ""
        self._thread = ThreadPoolExecutor(1, "ftrain-scrub", run_in_background)
        self._task: asyncio.Task[None] | None = None
        if every_s > 0:
            self._task = asyncio.get_running_loop().create_task(self._run())

    def assume(self, mtbf: Mtbf) -> None:
        """Follow this failure rate, also in the interval that has begun."""
        self._node_mtbf_s = mtbf.node_s

    def close(self) -> None:
        """Stop."""
        if self._task is not None:
            self._task.cancel()
        self._connections.cancel()
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _run(self) -> None:
        while True:
            waited_s = 0.0
            while waited_s < scrub_interval_s(self._every_s, self._node_mtbf_s):
                await asyncio.sleep(self._every_s)
                waited_s += self._every_s
            try:
                await self._look()
            except Exception as error:  # a bug as well: the next look may find none
                why = str(error) if isinstance(error, FtrainError | OSError) else repr(error)
                if why != self._told:  # it is found again every time
                    self._told = why
                    self._on_trouble(
                        f"a protected snapshot is damaged and can't be repaired: {why}"
                    )

    async def _look(self) -> None:
        held = self._slots.held()
        if not held:
            return
        reader, version = self._slots.reader(held[-1].round), held[-1].version
        try:
            with self._chunks.pinned(version) as images:
                scan = partial(find_damage, reader, images, self._chunks.lanes)
                damage = await self._do(scan)
                self._slots.reusable.recheck()  # in other slots too, and if this round ends first
                if not damage or not self._is_current(reader):
                    return
                for found in damage:
                    await self._repair(reader, found.within)
                left = await self._do(scan)
        except StateError:
            if self._is_current(reader):
                raise
            return
        if not self._is_current(reader):
            return
        if left:
            raise CorruptionError("; ".join(describe(left)))
        others = ", ".join(str(n) for n in reader.record.group.nodes if n != reader.record.holder)
        self._on_repaired(
            f"{' and '.join(describe(damage))}; repaired from what nodes {others} hold"
        )

    async def _repair(self, reader: ParityReader, damaged: StripeRange) -> None:
        """The bytes are written by the event loop, which also gives the slots to other rounds."""
        for start in range(damaged.start, damaged.stop, _REPAIR_BYTES):
            within = StripeRange(damaged.stripe, start, min(start + _REPAIR_BYTES, damaged.stop))
            data = await self._do(partial(_recompute, self._connections, reader.record, within))
            if not self._is_current(reader):
                raise StateError("the round is over")
            with self._chunks.part(reader.record, within.stripe) as (bundle, chunk):
                for piece in bundle.pieces(chunk, within.start, within.stop):
                    copy_bytes(piece, data[: len(piece)])
                    data = data[len(piece) :]

    def _is_current(self, reader: ParityReader) -> bool:
        record = reader.record
        try:
            return self._slots.reader(RoundId(record.epoch, record.round)) is reader
        except StateError:
            return False

    def source(self, node: int) -> Source:
        """A connection to another node's manager; for programs written against a release."""
        return Source(node, self._connections.address_of(node), self._identity, self._secret)

    async def _do(self, work: Callable[[], _T]) -> _T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)


def _recompute(connections: Connections, record: ParityRecord, within: StripeRange) -> memoryview:
    """A range of this node's data or parity, from verified inputs on the other nodes."""
    group, stripe = record.group, within.stripe
    others = set(group.nodes) - {record.holder}
    damaged = damaged_inputs(connections, record, within, others)
    if record.holder in group.holders(stripe):
        parts = parity_parts(record, stripe, group.holders(stripe).index(record.holder))
        for part in parts:
            if part.node in damaged:
                raise StateError(f"node {part.node}'s snapshots are damaged as well")
    else:
        chunk = group.stripes_of(record.holder).index(stripe)
        parts = lost_parts(record, record.holder, chunk, others.difference(damaged))
    data = page_buffer(within.stop - within.start)
    fetch_sum(connections, record, within, parts, parts[0].node, data)
    return data
