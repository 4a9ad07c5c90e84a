"""Runs the lazy copies from GPUs in CUDA streams of their own, beside the training stream.

The capture thread enqueues all copies of a snapshot at once, after the kernels that produced the
state.  Before the optimizer's step, the training thread waits only until the copies are enqueued.
Its stream then waits for them on the GPU, and neither waits for the hashing.

A GPU's copy engine stays with a stream for as long as that stream's next copy is ready, whatever
the priorities (github.com/meta-pytorch/torchrec/pull/4315).  With the whole snapshot in one stream,
the script's ``.item()`` would wait for all of it.  So two streams take short *turns*, and each turn
waits for the one before.  At the end of a turn the stream's next copy is never ready, and the
engine serves whoever has waited.  A small kernel between the copies would do that too.  But it
would wait for the script's kernels to leave it room, and with ``CUDA_DEVICE_MAX_CONNECTIONS=1``
they would all queue up behind it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import chain

import torch

from ftrain.checkpoint.capture.copying import GPU_COPY_BYTES_MAX, BeforeCopy
from ftrain.checkpoint.capture.workers import Workers
from ftrain.checkpoint.device import (
    Stream,
    StreamEvents,
    continue_in,
    on_stream,
    own_stream,
    use_in_thread,
)
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.weak_tensor import WeakTensor

# An event is recorded after this many bytes of copies, which take about a millisecond.
_MARKED_BYTES = 64 * 1024 * 1024


def copy_streams(gpu: torch.device) -> tuple[Stream, Stream]:
    """Return the process's two copy streams on ``gpu``.  A snapshot begins in the first."""
    return own_stream(gpu, "copies"), own_stream(gpu, "alternate copies")


class _Turns:
    """Alternates between the copy streams of one GPU, while one snapshot is enqueued."""

    def __init__(self, gpu: torch.device) -> None:
        self._current, self._other = copy_streams(gpu)
        self._first = self._current
        self._bytes = 0  # in this turn

    def before_copy(self, tensor: WeakTensor, nbytes: int) -> None:
        """Make the stream current in which ``nbytes`` of ``tensor`` are to be copied."""
        if tensor.is_contiguous:
            turn_ends = self._bytes > 0 and self._bytes + nbytes > GPU_COPY_BYTES_MAX
        else:
            # The kernel that rearranges it frees the engine anyway.  Its result stays in one
            # stream, because torch's allocator keeps separate memory for each.
            turn_ends = self._current is not self._first
        if turn_ends:
            self._current, self._other = self._other, self._current
            self._bytes = 0
            continue_in(self._current, after=self._other)
        self._bytes += nbytes


class GpuStreams:
    """The copy streams of a rank's GPUs.  A ``ChunkCopier`` owns it."""

    def __init__(self, gpus: Sequence[torch.device]) -> None:
        self.gpus = tuple(gpus)
        self._pairs = [copy_streams(gpu) for gpu in gpus]

    @contextmanager
    def behind(self, ready: StreamEvents) -> Iterator[None]:
        """Make each GPU's first copy stream current in this thread, and wait for ``ready``."""
        with ExitStack() as stack:
            for first, _ in self._pairs:
                stack.enter_context(on_stream(first))
            ready.hold_back()
            yield

    def launch(
        self, ready: StreamEvents, writer: ImageWriter, copy: Callable[[int, BeforeCopy], None]
    ) -> list[StreamEvents]:
        """Call ``copy`` for each chunk of the image, in the copy streams and after ``ready``.

        ``copy`` also gets a function to call before each of its copies from a GPU.

        Returns, for each chunk, the events that signal its arrival in the slot.  Whatever ``copy``
        copies from host memory is already there on return.
        """
        turns = {gpu: _Turns(gpu) for gpu in self.gpus}

        def before_copy(tensor: WeakTensor, nbytes: int) -> None:
            turns[tensor.device].before_copy(tensor, nbytes)

        arrivals: list[StreamEvents] = []
        bytes_since_event = 0
        with self.behind(ready):
            for chunk in range(writer.chunks):
                copy(chunk, before_copy)
                start, stop = writer.chunk_range(chunk)
                bytes_since_event += stop - start
                if bytes_since_event >= _MARKED_BYTES or chunk == writer.chunks - 1:
                    # All chunks since the previous event share this one.
                    arrivals += [StreamEvents(self.gpus)] * (chunk + 1 - len(arrivals))
                    bytes_since_event = 0
        return arrivals

    def finish(
        self,
        landed: Sequence[StreamEvents],
        finish_chunk: Callable[[int], None],
        workers: Workers,
        threads: int,
    ) -> None:
        """Call ``finish_chunk`` for each chunk once it has arrived, in up to ``threads`` threads.

        ``landed`` is the result of :meth:`launch`.  Raises as :meth:`Workers.run` does.
        """

        def work(chunk: int) -> None:
            use_in_thread(self.gpus[0])
            landed[chunk].synchronize()
            finish_chunk(chunk)

        workers.run(len(landed), work, threads)

    def synchronize(self) -> None:
        """Wait until no copy is running."""
        for stream in chain.from_iterable(self._pairs):
            stream.synchronize()

    def close(self) -> None:
        """Wait for running copies before the streams are dropped."""
        self.synchronize()


def streams_on(gpus: Sequence[torch.device], before: GpuStreams | None) -> GpuStreams:
    """Return ``before`` if its streams are on these GPUs; else close it and create new ones."""
    if before is not None and before.gpus == tuple(gpus):
        return before
    if before is not None:
        before.close()
    return GpuStreams(gpus)
