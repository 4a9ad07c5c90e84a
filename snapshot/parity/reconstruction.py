"""Fetches a lost node's snapshots from the survivors that decode them, and verifies each region.

This carries out a :class:`RebuildSchedule`. The parity record has each header's digest, the header
has those of the index and chunk table, and the table has those of the data.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial

from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.formats.header import PAGE_BYTES, RECORD_BYTES, sealed_header
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.comms.errors import CorruptionError, FtrainError, StateError
from ftrain.comms.protocol.messages import Rebuild, VersionId
from ftrain.snapshot.lanes import Lanes
from ftrain.snapshot.memory import map_lazily, populate
from ftrain.snapshot.network import Connections
from ftrain.snapshot.node_row import ImageRow
from ftrain.snapshot.parity.damage import DAMAGE_MAX
from ftrain.snapshot.parity.stripes import lost_parts
from ftrain.snapshot.parity.sums import damaged_inputs, fetch_sum
from ftrain.snapshot.parity.survivors import HopelessError, Remains
from ftrain.snapshot.protocol.messages import SoundAnswer, StripeRange
from ftrain.snapshot.protocol.rebuild import Decode, Inspect, RebuildSchedule, Task, Verify

_RETRY_S = 0.1
_NOTHING = StripeRange(0, 0, 0)

_Report = Callable[[], None]  # tells the schedule how a task ended; not called in a lane


class _Image:
    """A snapshot that is being rebuilt. Its memory has no header until :meth:`publish`."""

    def __init__(self, row: ImageRow, first: int, view: memoryview) -> None:
        self.span = range(first, first + row.nbytes)
        self._digest = row.digest
        self._view = view
        self._where = f"rank {row.rank}'s rebuilt snapshot"
        self._head = map_lazily(row.nbytes)  # only what precedes the data is written
        self._reader: ImageReader | None = None
        view[:PAGE_BYTES] = bytes(PAGE_BYTES)

    def target(self, span: range) -> memoryview:
        start = span.start - self.span.start
        return (self._view if start else self._head)[start : start + len(span)]

    def verify(self, span: range) -> list[range]:
        """The regions whose digests this one holds; CorruptionError or StateError."""
        start = span.start - self.span.start
        if not start:
            header = sealed_header(self._head, self._where)
            if header.digest != self._digest or self._head[:RECORD_BYTES] != header.begun().pack():
                raise CorruptionError(f"{self._where} is not the one that was lost")
            return [self.span[PAGE_BYTES : header.layout.data_offset]]
        if self._reader is None:
            self._head[start : start + len(span)] = self.target(span)
            reader = ImageReader(self._head, where=self._where)
            reader.verify_sections()
            self._reader, layout = reader, reader.header.layout
            data = self.span[layout.data_offset :]
            return [data[slice(*layout.chunk_range(chunk))] for chunk in range(layout.chunks)]
        layout = self._reader.header.layout
        chunk = (start - layout.data_offset) // layout.chunk_bytes
        if digest_of(self.target(span)) != self._reader.chunk_digest(chunk):
            raise CorruptionError(f"{self._where}: chunk {chunk} does not match its digest")
        return []

    def publish(self) -> None:
        self._view[:PAGE_BYTES] = self._head[:PAGE_BYTES]


class Reconstruction:
    """One lost node. The constructor and :meth:`fill` block, and raise FtrainError.

    Args:
        nodes: the survivors to ask.
        timeout_s: how long to retry while nothing more arrives.
        on_progress: gets the size of each block that arrives, from the lanes.
        detours: this node is a survivor.  If a link between two survivors is cut, the others
            decode.  That is slower, so it is for a rebuild that can't wait for the link.
    """

    def __init__(
        self,
        order: Rebuild,
        version: VersionId,
        connections: Connections,
        nodes: Sequence[int],
        timeout_s: float,
        on_progress: Callable[[int], None] = lambda nbytes: None,
        *,
        detours: bool = False,
    ) -> None:
        self.received_bytes = 0  # without those that have to be fetched again
        self._order = order
        self._version = version
        self._connections = connections
        self._nodes = nodes
        self._timeout_s = timeout_s
        self._on_progress = on_progress
        self._detours = detours
        self._avoided: frozenset[int] = frozenset()  # as decoders
        self._failed_decoders: set[int] = set()
        self._deadline_s: float | None = None  # set by the first error since a piece arrived
        self._error: FtrainError | None = None  # ends the present attempt
        self._damage: dict[str, None] = {}
        self._filling: list[_Image] = []
        self._remains = self._survey()
        self._record = self._remains.record
        self._stripes = self._record.group.stripes_of(order.lost)
        self.images = [i for i in self._remains.images if i.rank in order.ranks or not order.ranks]

    @property
    def damage(self) -> tuple[str, ...]:
        """What was found damaged on the survivors."""
        return (*self._damage, *self._remains.damage)[:DAMAGE_MAX]

    def fill(self, room: Mapping[int, memoryview], lanes: int) -> None:
        """Rebuild these ranks' snapshots. After an error, the memory holds no snapshot."""
        self._filling = list(self._images_in(room))
        spans, record = [image.span for image in self._filling], self._record
        inputs, holders = record.group.data, self._holders()
        schedule = RebuildSchedule(
            spans, PAGE_BYTES, record.chunk_bytes, inputs, holders, lanes, self._avoided
        )
        with closing(Lanes("ftrain-rebuild", lambda: schedule.lanes, background=False)) as pool:
            while schedule.unverified_bytes:
                if self._error is not None:
                    if not self._avoid(self._failed_decoders):
                        self._wait_to_retry(self._error)
                    self._remains, self._error = self._survey(), None
                    schedule.set_holders(self._holders(), self._avoided)
                pool.run(
                    lambda: None if self._error else schedule.take(),
                    partial(self._work, schedule),
                    lambda _, report: report(),
                )
                if schedule.unverified_bytes and (schedule.failure or not self._error):
                    found = "".join(f" ({text})" for text in self.damage[:1])
                    raise HopelessError(f"{schedule.failure or 'its size is wrong'}{found}")
        self._connections.raise_if_cancelled()
        while self._filling:
            self._filling.pop().publish()

    def _images_in(self, room: Mapping[int, memoryview]) -> Iterator[_Image]:
        first = 0
        for row in self._remains.images:
            if row.rank in room:
                yield _Image(row, first, room[row.rank])
            first += row.nbytes

    # ------------------------------------------------------------ who is there

    def _survey(self) -> Remains:
        """What the survivors hold; they hash nothing for this."""
        count = max(1, len(self._nodes))
        with closing(Lanes("ftrain-survey", lambda: count, background=False)) as pool:
            while True:
                found = dict(zip(self._nodes, pool.map(self._ask, self._nodes), strict=True))
                answers = {n: one for n, one in found.items() if isinstance(one, SoundAnswer)}
                unheard = {n: one for n, one in found.items() if isinstance(one, str)}
                if unheard:
                    self._avoid({self._order.node, *unheard})
                # The restore plan says that they hold their parts, and the result is verified.
                assumed = unheard if self._detours and answers.keys() - self._avoided else ()
                try:
                    return Remains(
                        self._order, self._version, answers, [*unheard.values()], assumed
                    )
                except HopelessError:
                    raise
                except FtrainError as error:
                    self._wait_to_retry(error)

    def _ask(self, node: int) -> SoundAnswer | str:
        try:
            with self._connections.lane() as source_of:
                return source_of(node).sound(self._order.round, self._order.lost, _NOTHING)
        except FtrainError as error:
            return f"node {self._order.node} gets no answer from node {node}: {error}"

    def _avoid(self, nodes: Collection[int]) -> bool:
        """Leave the decoding to other nodes; returns whether that changes anything."""
        self._connections.raise_if_cancelled()
        before = self._avoided
        if self._detours:
            self._avoided = before.union(nodes)
        return self._avoided != before

    def _holders(self) -> list[Collection[int]]:
        return [self._remains.there(stripe) for stripe in self._stripes]

    def _wait_to_retry(self, error: FtrainError) -> None:
        if self._deadline_s is None:
            self._deadline_s = time.monotonic() + self._timeout_s
        elif time.monotonic() > self._deadline_s:
            raise error
        self._on_progress(0)  # those who wait must not give up before this does
        self._connections.cancelled.wait(_RETRY_S)
        self._connections.raise_if_cancelled()

    # ------------------------------------------------------------ in the lanes

    def _work(self, schedule: RebuildSchedule, task: Task) -> _Report:
        if isinstance(task, Verify):
            results = [self._verify(region.span) for region in task.regions]
            return partial(self._verified, schedule, task, results)
        span = task.piece.span
        chunk, start = divmod(span.start, self._record.chunk_bytes)
        within = StripeRange(self._stripes[chunk], start, start + len(span))
        try:
            if isinstance(task, Inspect):
                found = damaged_inputs(self._connections, self._record, within, task.nodes)
                self._damage |= {text: None for texts in found.values() for text in texts}
                return partial(schedule.inspected, task, found)
            self._decode(task, chunk, within)
        except FtrainError as error:
            self._error = self._error or error
            if isinstance(task, Decode):
                self._failed_decoders.add(task.nodes[0])
            return partial(schedule.interrupted, task)
        self._deadline_s = None
        return partial(schedule.decoded, task)

    def _decode(self, task: Decode, chunk: int, within: StripeRange) -> None:
        record, span = self._record, task.piece.span
        parts = lost_parts(record, self._order.lost, chunk, task.nodes)
        populate(target := self._image_of(span).target(span))
        blocks: list[int] = []

        def count(nbytes: int) -> None:
            blocks.append(nbytes)
            self.received_bytes += nbytes
            self._on_progress(nbytes)

        try:
            fetch_sum(self._connections, record, within, parts, task.nodes[0], target, count)
        except FtrainError:
            discarded = sum(blocks)
            self.received_bytes -= discarded
            raise

    def _verify(self, span: range) -> list[range] | str:
        try:
            return self._image_of(span).verify(span)
        except (CorruptionError, StateError) as error:
            return str(error)

    def _verified(
        self, schedule: RebuildSchedule, task: Verify, results: Sequence[list[range] | str]
    ) -> None:
        for region, result in zip(task.regions, results, strict=True):
            if isinstance(result, str):
                self.received_bytes -= region.span.stop - region.span.start
                schedule.mismatched(region, result)
            else:
                schedule.verified(region, result)

    def _image_of(self, span: range) -> _Image:
        found = bisect_right(self._filling, span.start, key=lambda image: image.span.start)
        return self._filling[found - 1]
