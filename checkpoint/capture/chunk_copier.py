"""Copies tensors into the chunks of an image, and hashes and checks each chunk.

An *image* is one rank's snapshot in its slot.  *Eager* copies are made by the training thread at
the step boundary, and *lazy* ones by the capture thread during the next step; ``engine.py`` says
which tensors get which.

The image's *chunk table* has an entry for each chunk, which ends up holding the chunk's digest.
Until then the entry may say what is *expected* of the chunk: its digest in the previous snapshot if
it holds frozen tensors, or a digest of the checksums that the GPU took at the boundary.  The
expectation is in the slot, so it also binds a survivor that finishes a dead rank's image.

A chunk is copied and hashed by two calls that release the GIL.  Chunks are large because every
return to Python may wait for the interpreter's switch interval.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch

from ftrain.checkpoint.capture.checksums import BoundaryChecksums
from ftrain.checkpoint.capture.copying import BeforeCopy, CopyProgram
from ftrain.checkpoint.capture.finite import FiniteCheck
from ftrain.checkpoint.capture.gpu_streams import GpuStreams, streams_on
from ftrain.checkpoint.capture.workers import Workers, cores_of_rank
from ftrain.checkpoint.device import StreamEvents
from ftrain.checkpoint.formats.digest import NO_DIGEST, digest_of
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan
from ftrain.checkpoint.tensors import Changes, StateTensor
from ftrain.comms.errors import FtrainError

# The kinds of tensors that a lazy copy of a chunk covers.
_LAZY = (Changes.IN_STEP,)
_LAZY_AND_FROZEN = (Changes.IN_STEP, Changes.NEVER)


class FrozenTensorChangedError(FtrainError):
    """A frozen tensor differs from the previous snapshot."""


class FrozenChunks:
    """The chunks that hold frozen tensors, and their digests in the previous snapshot.

    With these digests, the engine can copy frozen tensors lazily and still notice a change.  It
    does so only if it is unguarded and the tensors have no frozen block.
    """

    def __init__(self, plan: ImagePlan, tensors: Sequence[StateTensor]) -> None:
        frozen = {t.name: t.counter for t in tensors if t.changes is Changes.NEVER}
        first_chunks = [s.offset // plan.chunk_bytes for s in plan.segments if s.name in frozen]
        # Frozen tensors are at the end of an image.
        self._chunks = range(
            min(first_chunks, default=0), plan.layout.chunks if first_chunks else 0
        )
        self._counters = list(frozen.values())
        self._digests: list[bytes] = []  # empty if there are none to rely on
        # The sum of the tensors' version counters.  They miss some writes, so this is only a hint.
        self._counted_writes = 0
        self._is_steady = True

    def expect(self, writer: ImageWriter) -> bool:
        """Put the previous digests into the chunk table, at a boundary.

        Returns False if there are none to rely on, so that the frozen tensors need an eager copy.
        """
        writes = sum(t._version for t in self._counters if not t.is_inference())
        if writes != self._counted_writes:
            self._digests = []
        self._counted_writes = writes

        if not (self._is_steady and self._digests):
            return False
        for chunk, digest in zip(self._chunks, self._digests, strict=True):
            writer.expect(chunk, digest)
        return True

    def sealed(self, writer: ImageWriter) -> None:
        """Remember the digests of a sealed image for the next snapshot."""
        self._digests = [writer.digest(chunk) for chunk in self._chunks]

    def unsteady(self) -> None:
        """Expect no digests from now on, so that the frozen tensors are always copied eagerly."""
        self._is_steady = False


class ChunkCopier:
    """Fills chunks from host or GPU memory, and adds up the time spent copying and hashing.

    The capture engine owns one.  :meth:`copy_eagerly` runs in the training thread, and the other
    copies run in the capture thread.  Both share their work with helper threads, on this rank's
    part of the cores of a node with ``local_ranks`` ranks.
    """

    def __init__(self, local_ranks: int = 1) -> None:
        self._workers = Workers(cores_of_rank(local_ranks))
        self.copy_ns = 0
        self.hash_ns = 0
        # Grows whenever a chunk's copy from a GPU is enqueued or has arrived.
        self.gpu_progress = 0
        self.finite: FiniteCheck | None = None  # if set, it scans each chunk
        self._streams: GpuStreams | None = None

    def close(self) -> None:
        """Release the GPU streams and the threads."""
        self._workers.close()
        if self._streams is not None:
            self._streams.close()
        self._streams = None

    def copy_eagerly(
        self,
        writer: ImageWriter,
        program: CopyProgram,
        expect_frozen: Callable[[ImageWriter], bool] = lambda writer: False,
        map_pages: Callable[[], None] = lambda: None,
    ) -> tuple[StreamEvents, bool]:
        """Copy the tensors that the script may change at any time.  Called at the step boundary.

        GPU copies go into the current stream, so they precede anything that the script enqueues
        later.  If this raises, none of them is still running.

        Args:
            expect_frozen: puts the frozen tensors' digests into the chunk table.  If it returns
                False, those tensors are copied here too.
            map_pages: populates the slot's pages, before much is written to them.

        Returns:
            The events that the lazy copies must wait for, and whether a GPU may still be copying.
        """
        kinds = {Changes.ANYTIME}
        try:
            if not expect_frozen(writer):
                kinds.add(Changes.NEVER)
            if program.has(kinds):
                began = time.monotonic_ns()
                # A few host tensors beside GPU state don't justify waiting for the slot to be
                # populated and pinned.  The capture thread does that later.
                if program.has_on_gpu(kinds) or not program.gpus:
                    map_pages()
                program.copy_all(writer, kinds, self._workers)
                self.copy_ns += time.monotonic_ns() - began
            return StreamEvents(program.gpus), program.has_on_gpu(kinds)
        except BaseException:
            # The caller is about to free the slot, so no GPU may still write to it.
            StreamEvents(program.gpus).synchronize()
            raise

    @contextmanager
    def copy_from_gpus(
        self,
        writer: ImageWriter,
        program: CopyProgram,
        ready: StreamEvents,
        checksums: BoundaryChecksums | None = None,
    ) -> Iterator[tuple[StreamEvents, Callable[[], None]]]:
        """Enqueue the lazy copies of all chunks in the copy streams, after the events ``ready``.

        Yields the events that follow the last copy, and a function that hashes the chunks as they
        arrive.  That function raises TensorWrittenError for a chunk that does not match its
        ``checksums``, and otherwise as :meth:`fill` does.  No copy is running once the ``with``
        block has ended.
        """
        streams = self.streams_on(program.gpus)
        began = time.monotonic_ns()

        def launch(chunk: int, before_copy: BeforeCopy) -> None:
            self._copy(writer, chunk, program, before_copy)  # blocks unless the slot is pinned
            self.gpu_progress += 1

        try:
            arrivals = streams.launch(ready, writer, launch)
            all_copied = arrivals[-1] if arrivals else ready
            yield (
                all_copied,
                partial(self._hash_arriving, streams, arrivals, writer, began, checksums),
            )
        finally:
            streams.synchronize()

    def fill(self, writer: ImageWriter, chunk: int, program: CopyProgram) -> None:
        """Make the lazy copies of one chunk from host memory, and hash the chunk.

        Raises FrozenTensorChangedError or NonFiniteError if the chunk fails a check.
        """
        began = time.monotonic_ns()
        self._copy(writer, chunk, program)
        copied = time.monotonic_ns()
        self.copy_ns += copied - began
        self._hash(writer, chunk)
        self.hash_ns += time.monotonic_ns() - copied

    def copy_rest(
        self, writer: ImageWriter, program: CopyProgram, wanted: Callable[[], bool]
    ) -> None:
        """Make the lazy copies of all chunks from host memory, for as long as ``wanted()``."""
        began = time.monotonic_ns()
        copy = partial(self._copy, writer, program=program)
        self._for_each_chunk(writer, copy, wanted, beside_training=True)
        self.copy_ns += time.monotonic_ns() - began

    def hash_all(self, writer: ImageWriter, wanted: Callable[[], bool], *, urgent: bool) -> None:
        """Hash all chunks, for as long as ``wanted()``.  Raises as :meth:`fill` does.

        ``urgent`` means that training will wait for the result, so no core is left to it.
        """
        began = time.monotonic_ns()
        self._for_each_chunk(
            writer, partial(self._hash, writer), wanted, beside_training=not urgent
        )
        self.hash_ns += time.monotonic_ns() - began

    def _for_each_chunk(
        self,
        writer: ImageWriter,
        task: Callable[[int], None],
        wanted: Callable[[], bool],
        *,
        beside_training: bool,
    ) -> None:
        """Call ``task`` for each chunk in the worker threads, skipping it once not ``wanted()``."""
        threads = self._workers.threads_for(len(writer.data), beside_training=beside_training)
        self._workers.run(writer.chunks, lambda chunk: task(chunk) if wanted() else None, threads)

    def fill_missing(
        self,
        writer: ImageWriter,
        tensors: Sequence[StateTensor],
        ready: StreamEvents | None,
        own: CopyProgram,
    ) -> None:
        """Fill the chunks that a dead rank left unfinished, from this rank's replicas of them.

        Args:
            writer: the dead rank's image.
            tensors: this rank's live tensors.
            ready: this rank's events at that boundary; None if its state is in host memory.
            own: the program that this rank uses for its own images.
        """
        program = CopyProgram(writer.plan, tensors, guarded=own.guarded)
        if ready is None or not program.gpus:
            for chunk in writer.missing_chunks():
                self.fill(writer, chunk, program)
            return

        # Use the copy streams: the training stream may be stuck in a collective with the dead rank.
        checksums = BoundaryChecksums(program.checked)
        with self.streams_on(own.gpus).behind(ready):
            for chunk in writer.missing_chunks():
                self._copy(writer, chunk, program)
                StreamEvents(program.gpus).synchronize()
                self._hash(writer, chunk, checksums)

    def _hash_arriving(
        self,
        streams: GpuStreams,
        arrivals: Sequence[StreamEvents],
        writer: ImageWriter,
        began_ns: int,
        checksums: BoundaryChecksums | None,
    ) -> None:
        """Hash each chunk as it arrives from the GPUs.  The copies were begun at ``began_ns``.

        Copying and hashing overlap, so only the time after the last arrival counts as hashing.
        """
        last_arrival_ns = time.monotonic_ns()

        def finish(chunk: int) -> None:
            nonlocal last_arrival_ns
            self.gpu_progress += 1
            if chunk == writer.chunks - 1:
                last_arrival_ns = time.monotonic_ns()
            self._hash(writer, chunk, checksums)

        threads = self._workers.threads_for(len(writer.data), beside_training=True)
        streams.finish(arrivals, finish, self._workers, threads)
        self.copy_ns += last_arrival_ns - began_ns
        self.hash_ns += time.monotonic_ns() - last_arrival_ns

    def streams_on(self, gpus: Sequence[torch.device]) -> GpuStreams:
        """Return the copy streams of these GPUs, which are created on first use."""
        self._streams = streams_on(gpus, self._streams)
        return self._streams

    def _copy(
        self,
        writer: ImageWriter,
        chunk: int,
        program: CopyProgram,
        before_copy: BeforeCopy | None = None,
    ) -> None:
        """Make the lazy copies of a chunk, or enqueue them if they are from a GPU."""
        # Frozen tensors were copied eagerly, unless the chunk table expects a digest for them.
        expects_nothing = writer.digest(chunk) == NO_DIGEST
        kinds = _LAZY if expects_nothing else _LAZY_AND_FROZEN
        program.copy(writer, chunk, kinds, before_copy=before_copy)

    def _hash(
        self, writer: ImageWriter, chunk: int, checksums: BoundaryChecksums | None = None
    ) -> None:
        """Hash a copied chunk, and mark it complete if it passes all checks."""
        expected = writer.digest(chunk)
        if checksums is not None and chunk in checksums.chunks:
            checksums.verify(writer, chunk)
            expected = NO_DIGEST  # the entry held the checksums, and not a digest of the chunk

        start, stop = writer.chunk_range(chunk)
        writer.clear_padding(chunk)
        digest = digest_of(writer.data[start:stop])
        if expected not in (NO_DIGEST, digest):
            names = sorted({piece.segment.name for piece in writer.plan.pieces(chunk)})
            raise FrozenTensorChangedError(
                f"{names[0]} or one behind it changed though it is frozen"
            )

        # A chunk with the expected digest was scanned for an earlier snapshot.
        if self.finite is not None and expected == NO_DIGEST:
            self.finite.scan(writer, chunk)
        writer.finish_chunk(chunk, digest)
