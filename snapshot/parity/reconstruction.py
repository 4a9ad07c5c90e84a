"""Fetches a lost node's snapshots from the survivors that decode them, and verifies the result.

:class:`RebuildSchedule` decides what to do next, and :class:`Reconstruction` does it:

1. **Survey.** Ask each survivor for its parity record, and which parts of the stripes it holds.
2. **Decode.** For each *piece*, a range of the lost bytes, one survivor fetches the other inputs
   and streams their sum to this node.
3. **Verify.** Compare each *region*, the bytes that one digest covers, with that digest. The
   digests form a chain: the parity record has that of each snapshot's header, the header has those
   of the index and the chunk table, and the table has those of the data.
4. **Inspect.** If a region does not match, the survivors hash their inputs to it, and it is decoded
   again without the damaged ones.
5. **Publish.** Write the headers. Until then the memory holds no valid snapshot, so a snapshot
   manager that dies during a rebuild leaves nothing that its successor could mistake for one.

If a request fails, the running tasks finish, the survey is repeated, and the missing pieces get
other decoders. Verified bytes are kept.

A ``span`` is a range of offsets into the lost node's snapshots, laid end to end in rank order. An
``image`` is one rank's snapshot, and a ``version`` is a snapshot's ID.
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

_RETRY_S = 0.1  # the pause before the survey is repeated
# A survivor that is asked to verify this range lists its parts without hashing anything.
_EMPTY_RANGE = StripeRange(0, 0, 0)

# Tells the schedule how a task ended. The schedule is not thread-safe, so a worker thread returns
# such a function, and the thread that runs `Reconstruction.fill` calls it.
_Report = Callable[[], None]


class _PartialImage:
    """One rank's snapshot while it is being rebuilt into ``view``.

    The header page is kept in a separate buffer until :meth:`publish`. ``offset`` is where this
    snapshot begins among those of the lost node.
    """

    def __init__(self, row: ImageRow, offset: int, view: memoryview) -> None:
        self.span = range(offset, offset + row.nbytes)
        self._digest = row.digest
        self._view = view
        self._where = f"rank {row.rank}'s rebuilt snapshot"
        # Holds the header and a copy of the metadata. ImageReader needs a buffer of the full size,
        # but the pages of the tensor data are never touched, so they take no memory.
        self._head = map_lazily(row.nbytes)
        self._reader: ImageReader | None = None  # set once the metadata is verified
        view[:PAGE_BYTES] = bytes(PAGE_BYTES)

    def target(self, span: range) -> memoryview:
        """Return the memory for ``span``. The header page is always a span of its own."""
        start = span.start - self.span.start
        buffer = self._view if start else self._head
        return buffer[start : start + len(span)]

    def verify(self, span: range) -> list[range]:
        """Verify one region, and return the further regions whose digests it contains.

        Raises CorruptionError or StateError if the region does not match its digest.
        """
        start = span.start - self.span.start

        # The first region is the header page. It has two records, and the digest covers only the
        # sealed one. The other record can be derived from that one, and is compared directly.
        if not start:
            header = sealed_header(self._head, self._where)
            if header.digest != self._digest or self._head[:RECORD_BYTES] != header.begun().pack():
                raise CorruptionError(f"{self._where} is not the one that was lost")
            return [self.span[PAGE_BYTES : header.layout.data_offset]]

        # The second region is the metadata: the index, the chunk table and the non-sharded state.
        if self._reader is None:
            self._head[start : start + len(span)] = self.target(span)
            reader = ImageReader(self._head, where=self._where)
            reader.verify_sections()
            self._reader = reader
            layout = reader.header.layout
            data = self.span[layout.data_offset :]
            return [data[slice(*layout.chunk_range(chunk))] for chunk in range(layout.chunks)]

        # Every other region is tensor data that has one digest in the chunk table.
        layout = self._reader.header.layout
        chunk = (start - layout.data_offset) // layout.chunk_bytes
        if digest_of(self.target(span)) != self._reader.chunk_digest(chunk):
            raise CorruptionError(f"{self._where}: chunk {chunk} does not match its digest")
        return []

    def publish(self) -> None:
        """Write the header page, which makes the memory a valid, sealed snapshot."""
        self._view[:PAGE_BYTES] = self._head[:PAGE_BYTES]


class Reconstruction:
    """Rebuilds the snapshots of one lost node.

    It runs in a thread of a snapshot manager: the :class:`Rebuilder`'s on a replacement node, or
    the :class:`HandoverWriter`'s on a survivor that writes the lost ranks' checkpoint files. The
    constructor surveys the survivors. The caller then allocates memory for :attr:`images`, and
    calls :meth:`fill`. Both calls block, and raise an FtrainError if they fail.

    Args:
        order: which node to rebuild from which round.
        version: the snapshot that the round must have protected.
        connections: reaches the survivors. Cancelling it ends the rebuild.
        nodes: the survivors to ask.
        timeout_s: how long to retry after an error while no further piece arrives.
        on_progress: called with the size of each block that arrives, also from worker threads.
        detours: whether to work around a cut link between two survivors, by letting the others
            decode. This node must be a survivor itself. Detours are slower, so they are only for a
            handover, which can't wait for the link.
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
        self.received_bytes = 0  # excludes the bytes that have to be fetched again
        self._order = order
        self._version = version
        self._connections = connections
        self._nodes = nodes
        self._timeout_s = timeout_s
        self._on_progress = on_progress
        self._detours = detours

        # These nodes still supply their parts, but decode only what no other node can.
        self._avoided: frozenset[int] = frozenset()
        self._failed_decoders: set[int] = set()
        # When retrying ends. The first retry sets it, and each piece that arrives clears it.
        self._deadline_s: float | None = None
        # The first error since the last survey. While it is set, no new task starts.
        self._error: FtrainError | None = None
        self._damage: dict[str, None] = {}  # an ordered set of what the inspections have found
        self._partial_images: list[_PartialImage] = []  # in rank order

        self._remains = self._survey()
        self._record = self._remains.record
        self._stripes = self._record.group.stripes_of(order.lost)  # one for each lost chunk
        # The snapshots to rebuild. An order that names no ranks asks for all of them.
        self.images = [
            row for row in self._remains.images if row.rank in order.ranks or not order.ranks
        ]

    @property
    def damage(self) -> tuple[str, ...]:
        """Descriptions of the first few damaged inputs that were found on the survivors."""
        return (*self._damage, *self._remains.damage)[:DAMAGE_MAX]

    def fill(self, room: Mapping[int, memoryview], lanes: int) -> None:
        """Rebuild some ranks' snapshots. After an error, their memory holds no valid snapshot.

        Args:
            room: for each rank to rebuild, writable memory of the size that :attr:`images` gives.
            lanes: how many worker threads the host can afford. The schedule may choose otherwise.

        Raises:
            HopelessError: too few undamaged parts are left.
            FtrainError: a survivor kept failing for ``timeout_s``, or the rebuild was cancelled.
        """
        # The first survey may have set the deadline, and the caller has since allocated memory.
        self._deadline_s = None

        self._partial_images = list(self._images_in(room))
        spans = [image.span for image in self._partial_images]
        record = self._record
        inputs = record.group.data
        holders = self._holders()
        schedule = RebuildSchedule(
            spans, PAGE_BYTES, record.chunk_bytes, inputs, holders, lanes, self._avoided
        )

        pool = Lanes("ftrain-rebuild", lambda: schedule.lanes, background=False)
        with closing(pool):
            while schedule.unverified_bytes:
                if self._error is not None:
                    # A request has failed. If there is a new detour, it is tried without a pause.
                    if not self._avoid(self._failed_decoders):
                        self._wait_to_retry(self._error)
                    self._remains = self._survey()
                    self._error = None
                    schedule.set_holders(self._holders(), self._avoided)

                pool.run(
                    take=lambda: None if self._error else schedule.take(),
                    work=partial(self._run_task, schedule),
                    ended=lambda _, report: report(),
                )

                # Only a failed request is retried. If the tasks ran out without any failure, some
                # bytes belong to no region: the header and the parity record disagree about the
                # snapshot's size.
                if schedule.unverified_bytes and (schedule.failure or not self._error):
                    cause = "".join(f" ({text})" for text in self.damage[:1])
                    raise HopelessError(f"{schedule.failure or 'its size is wrong'}{cause}")

        self._connections.raise_if_cancelled()
        while self._partial_images:
            self._partial_images.pop().publish()

    def _images_in(self, buffers: Mapping[int, memoryview]) -> Iterator[_PartialImage]:
        """Yield a partial snapshot for each lost rank that has a buffer, in rank order."""
        offset = 0
        for row in self._remains.images:
            if row.rank in buffers:
                yield _PartialImage(row, offset, buffers[row.rank])
            offset += row.nbytes

    # ------------------------------------------------------------ the survey and retries

    def _survey(self) -> Remains:
        """Ask all survivors at once what they hold, and repeat that until it suffices to decode."""
        count = max(1, len(self._nodes))
        pool = Lanes("ftrain-survey", lambda: count, background=False)
        with closing(pool):
            while True:
                results = pool.map(self._ask_for_parts, self._nodes)
                by_node = dict(zip(self._nodes, results, strict=True)).items()
                answers = {node: reply for node, reply in by_node if isinstance(reply, SoundAnswer)}
                errors = {node: reply for node, reply in by_node if isinstance(reply, str)}

                # Neither end of a cut link can decode: this node can't fetch the other end's part,
                # and the other end can't deliver its result.
                if errors:
                    self._avoid({self._order.node, *errors})
                # A third node may still reach the silent ones. It is safe to assume that they hold
                # their parts: the restore plan says so, and the result is verified.
                has_detour = self._detours and answers.keys() - self._avoided
                assumed = errors if has_detour else ()

                try:
                    return Remains(self._order, self._version, answers, [*errors.values()], assumed)
                except HopelessError:
                    raise
                except FtrainError as error:
                    self._wait_to_retry(error)

    def _ask_for_parts(self, node: int) -> SoundAnswer | str:
        """Return a survivor's list of its parts, or an error message if it does not answer."""
        try:
            with self._connections.lane() as source_of:
                return source_of(node).sound(self._order.round, self._order.lost, _EMPTY_RANGE)
        except FtrainError as error:
            return f"node {self._order.node} gets no answer from node {node}: {error}"

    def _avoid(self, nodes: Collection[int]) -> bool:
        """With detours, stop using ``nodes`` as decoders. Return whether that changes anything."""
        self._connections.raise_if_cancelled()
        before = self._avoided
        if self._detours:
            self._avoided = before.union(nodes)
        return self._avoided != before

    def _holders(self) -> list[Collection[int]]:
        """Return, for each lost chunk, the nodes whose part of its stripe is usable."""
        return [self._remains.there(stripe) for stripe in self._stripes]

    def _wait_to_retry(self, error: FtrainError) -> None:
        """Pause before the next survey, or raise ``error`` if the time for retries is up."""
        if self._deadline_s is None:
            self._deadline_s = time.monotonic() + self._timeout_s
        elif time.monotonic() > self._deadline_s:
            raise error

        # The ranks that wait for the snapshot time out unless they see progress. They must not give
        # up before this rebuild does.
        self._on_progress(0)
        self._connections.cancelled.wait(_RETRY_S)
        self._connections.raise_if_cancelled()

    # ------------------------------------------------------------ the schedule's tasks

    def _run_task(self, schedule: RebuildSchedule, task: Task) -> _Report:
        """Run one task in a worker thread, and return the function that reports its result."""
        if isinstance(task, Verify):
            results = [self._verify(region.span) for region in task.regions]
            return partial(self._report_verification, schedule, task, results)

        span = task.piece.span
        chunk, start = divmod(span.start, self._record.chunk_bytes)
        within = StripeRange(self._stripes[chunk], start, start + len(span))
        try:
            if isinstance(task, Inspect):
                damaged = damaged_inputs(self._connections, self._record, within, task.nodes)
                self._damage |= {text: None for texts in damaged.values() for text in texts}
                return partial(schedule.inspected, task, damaged)
            self._decode(task, chunk, within)
        except FtrainError as error:
            self._error = self._error or error
            if isinstance(task, Decode):
                self._failed_decoders.add(task.nodes[0])
            return partial(schedule.interrupted, task)
        self._deadline_s = None
        return partial(schedule.decoded, task)

    def _decode(self, task: Decode, chunk: int, within: StripeRange) -> None:
        """Have the first of the task's nodes decode the piece, and receive it into place."""
        record = self._record
        span = task.piece.span
        parts = lost_parts(record, self._order.lost, chunk, task.nodes)
        target = self._image_of(span).target(span)
        populate(target)  # cheaper than a fault for each page
        block_sizes: list[int] = []

        def count(nbytes: int) -> None:
            block_sizes.append(nbytes)
            self.received_bytes += nbytes
            self._on_progress(nbytes)

        try:
            fetch_sum(self._connections, record, within, parts, task.nodes[0], target, count)
        except FtrainError:
            # The whole piece will be fetched again.
            discarded = sum(block_sizes)
            self.received_bytes -= discarded
            raise

    def _verify(self, span: range) -> list[range] | str:
        """Return the further regions that a region leads to, or a message if it does not match."""
        try:
            return self._image_of(span).verify(span)
        except (CorruptionError, StateError) as error:
            return str(error)

    def _report_verification(
        self, schedule: RebuildSchedule, task: Verify, results: Sequence[list[range] | str]
    ) -> None:
        """Pass the results of :meth:`_verify` to the schedule, in the thread of :meth:`fill`."""
        for region, result in zip(task.regions, results, strict=True):
            if isinstance(result, str):
                self.received_bytes -= region.span.stop - region.span.start
                schedule.mismatched(region, result)
            else:
                schedule.verified(region, result)

    def _image_of(self, span: range) -> _PartialImage:
        """Return the snapshot that contains ``span``."""
        following = bisect_right(
            self._partial_images, span.start, key=lambda image: image.span.start
        )
        return self._partial_images[following - 1]
