"""Copies tensors into the chunks of a snapshot buffer and hashes them.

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
from ftrain.checkpoint.capture.copying import CopyProgram
from ftrain.checkpoint.capture.finite import FiniteCheck
from ftrain.checkpoint.capture.gpu_streams import GpuStreams, streams_on
from ftrain.checkpoint.capture.workers import Workers, cores_of_rank
from ftrain.checkpoint.device import StreamEvents
from ftrain.checkpoint.formats.digest import NO_DIGEST, digest_of
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan
from ftrain.checkpoint.tensors import Changes, StateTensor
from ftrain.comms.errors import FtrainError

_LAZY = (Changes.IN_STEP,)
_LAZY_AND_FROZEN = (Changes.IN_STEP, Changes.NEVER)


class FrozenTensorChangedError(FtrainError):
    """A frozen tensor differs from the previous snapshot."""


class FrozenChunks:
    """The chunks that hold frozen tensors, and their digests in the previous snapshot."""

    def __init__(self, plan: ImagePlan, tensors: Sequence[StateTensor]) -> None:
        frozen = {t.name: t.counter for t in tensors if t.changes is Changes.NEVER}
        places = [s.offset // plan.chunk_bytes for s in plan.segments if s.name in frozen]
        self._chunks = range(min(places, default=0), plan.layout.chunks if places else 0)
        self._tensors = list(frozen.values())
        self._digests: list[bytes] = []
        self._writes = 0  # that torch counted: not all of them, so this is only a hint
        self._steady = True

    def expect(self, writer: ImageWriter) -> bool:
        """Make ``writer`` expect the previous digests. Returns False if there are none."""
        writes = sum(t._version for t in self._tensors if not t.is_inference())
        if writes != self._writes:
            self._digests = []
        self._writes = writes
        if not (self._steady and self._digests):
            return False
        for chunk, digest in zip(self._chunks, self._digests, strict=True):
            writer.expect(chunk, digest)
        return True

    def sealed(self, writer: ImageWriter) -> None:
        """Remember this snapshot's digests for the next one."""
        self._digests = [writer.digest(chunk) for chunk in self._chunks]

    def unsteady(self) -> None:
        """Stop expecting digests, because a frozen tensor has changed."""
        self._steady = False


class ChunkCopier:
    """Fills chunks from host or GPU memory, and adds up the time spent copying and hashing.

    It uses the cores of one of ``local_ranks`` ranks.
    """

    def __init__(self, local_ranks: int = 1) -> None:
        self._workers = Workers(cores_of_rank(local_ranks))
        self.copy_ns = 0
        self.hash_ns = 0
        self.gpu_progress = (
            0  # changes whenever a chunk's copy from a GPU is launched or has landed
        )
        self.finite: FiniteCheck | None = None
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
        """Copy the tensors that the script may change at any time.

        Returns the events that the remaining copies must follow, and whether GPU copies are still
        running; they precede anything the script launches.  After an error none is running.
        """
        kinds = {Changes.ANYTIME}
        try:
            if not expect_frozen(writer):
                kinds.add(Changes.NEVER)
            if program.has(kinds):
                began = time.monotonic_ns()
                if program.has_on_gpu(kinds) or not program.gpus:  # else pinning can wait
                    map_pages()
                program.copy_all(writer, kinds, self._workers)
                self.copy_ns += time.monotonic_ns() - began
            return StreamEvents(program.gpus), program.has_on_gpu(kinds)
        except BaseException:  # whatever it was: the caller is about to free the buffer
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
        """Launch the remaining copies behind ``ready``; none is running when the block has ended.

        Yields the events after the last copy, and a function that hashes the chunks as they arrive.
        It raises TensorWrittenError for a chunk that does not match its ``checksums``.
        """
        streams, began = self.streams_on(program.gpus), time.monotonic_ns()

        def launch(chunk: int) -> None:
            self._copy(writer, chunk, program)  # waits, unless the memory is pinned
            self.gpu_progress += 1

        try:
            landed = streams.launch(ready, writer, launch)
            copied = landed[-1] if landed else ready
            yield copied, partial(self._hash_landed, streams, landed, writer, began, checksums)
        finally:
            streams.synchronize()

    def fill(self, writer: ImageWriter, chunk: int, program: CopyProgram) -> None:
        """Copy the rest of a chunk and hash it. Raises FrozenTensorChangedError, NonFiniteError."""
        began = time.monotonic_ns()
        self._copy(writer, chunk, program)
        copied = time.monotonic_ns()
        self.copy_ns += copied - began
        self._hash(writer, chunk)
        self.hash_ns += time.monotonic_ns() - copied

    def copy_rest(
        self, writer: ImageWriter, program: CopyProgram, wanted: Callable[[], bool]
    ) -> None:
        """Copy the host tensors that were not copied eagerly, for as long as ``wanted()``."""
        began = time.monotonic_ns()
        copy = partial(self._copy, writer, program=program)
        self._each_chunk(writer, copy, wanted, beside_training=True)
        self.copy_ns += time.monotonic_ns() - began

    def hash_all(self, writer: ImageWriter, wanted: Callable[[], bool], *, urgent: bool) -> None:
        """Hash all chunks, for as long as ``wanted()``; raises as :meth:`fill`.

        ``urgent``: training is going to wait for it, so it may take all cores.
        """
        began = time.monotonic_ns()
        self._each_chunk(writer, partial(self._hash, writer), wanted, beside_training=not urgent)
        self.hash_ns += time.monotonic_ns() - began

    def _each_chunk(
        self,
        writer: ImageWriter,
        task: Callable[[int], None],
        wanted: Callable[[], bool],
        *,
        beside_training: bool,
    ) -> None:
        threads = self._workers.threads_for(len(writer.data), beside_training=beside_training)
        self._workers.run(writer.chunks, lambda chunk: task(chunk) if wanted() else None, threads)

    def fill_missing(
        self,
        writer: ImageWriter,
        tensors: Sequence[StateTensor],
        ready: StreamEvents | None,
        own: CopyProgram,
    ) -> None:
        """Fill the chunks that a dead rank left unfinished from this rank's equal ``tensors``.

        ``own`` is this rank's program for them.
        """
        program = CopyProgram(writer.plan, tensors, guarded=own.guarded)
        if ready is None or not program.gpus:
            for chunk in writer.missing_chunks():
                self.fill(writer, chunk, program)
            return
        checksums = BoundaryChecksums(program.checked)
        with self.streams_on(own.gpus).behind(ready):
            for chunk in writer.missing_chunks():
                self._copy(writer, chunk, program)
                StreamEvents(program.gpus).synchronize()
                self._hash(writer, chunk, checksums)

    def _hash_landed(
        self,
        streams: GpuStreams,
        landed: Sequence[StreamEvents],
        writer: ImageWriter,
        began_ns: int,
        checksums: BoundaryChecksums | None,
    ) -> None:
        """Hash each chunk as it arrives from the GPUs; the copies were launched at ``began_ns``."""
        landed_ns = time.monotonic_ns()

        def finish(chunk: int) -> None:
            nonlocal landed_ns
            self.gpu_progress += 1
            if chunk == writer.chunks - 1:
                landed_ns = time.monotonic_ns()
            self._hash(writer, chunk, checksums)

        threads = self._workers.threads_for(len(writer.data), beside_training=True)
        streams.finish(landed, finish, self._workers, threads)
        self.copy_ns += landed_ns - began_ns
        self.hash_ns += time.monotonic_ns() - landed_ns

    def streams_on(self, gpus: Sequence[torch.device]) -> GpuStreams:
        """The copy streams of these GPUs, created on first use."""
        self._streams = streams_on(gpus, self._streams)
        return self._streams

    def _copy(self, writer: ImageWriter, chunk: int, program: CopyProgram) -> None:
        """Copy the part of a chunk that was not copied eagerly."""
        is_lazy = writer.digest(chunk) == NO_DIGEST
        program.copy(writer, chunk, _LAZY if is_lazy else _LAZY_AND_FROZEN)

    def _hash(
        self, writer: ImageWriter, chunk: int, checksums: BoundaryChecksums | None = None
    ) -> None:
        expected = writer.digest(chunk)
        if checksums is not None and chunk in checksums.chunks:
            checksums.verify(writer, chunk)
            expected = NO_DIGEST  # the table held the checksums
        start, stop = writer.chunk_range(chunk)
        writer.clear_padding(chunk)
        digest = digest_of(writer.data[start:stop])
        if expected not in (NO_DIGEST, digest):
            names = sorted({piece.segment.name for piece in writer.plan.pieces(chunk)})
            raise FrozenTensorChangedError(
                f"{names[0]} or one behind it changed though it is frozen"
            )
        if self.finite is not None and expected == NO_DIGEST:
            self.finite.scan(writer, chunk)
        writer.finish_chunk(chunk, digest)
