"""Runs the lazy copies from GPUs in CUDA streams of their own, beside the training stream.

The capture thread enqueues all copies of a snapshot at once, after the kernels that produced the
state.  Before the optimizer's step, the training thread waits only until the copies are enqueued.
Its stream then waits for them on the GPU, and neither waits for the hashing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

import torch

from ftrain.checkpoint.capture.workers import Workers
from ftrain.checkpoint.device import StreamEvents, on_stream, own_stream, use_in_thread
from ftrain.checkpoint.formats.image import ImageWriter

# An event is recorded after this many bytes of copies, which take about a millisecond.
_MARKED_BYTES = 64 * 1024 * 1024


class GpuStreams:
    """One copy stream on each of a rank's GPUs.  A ``ChunkCopier`` owns it."""

    def __init__(self, gpus: Sequence[torch.device]) -> None:
        self.gpus = tuple(gpus)
        self._streams = [own_stream(gpu, "copies") for gpu in gpus]

    @contextmanager
    def behind(self, ready: StreamEvents) -> Iterator[None]:
        """Make the copy streams current in this thread, and make them wait for ``ready``."""
        with ExitStack() as stack:
            for stream in self._streams:
                stack.enter_context(on_stream(stream))
            ready.hold_back()
            yield

    def launch(
        self, ready: StreamEvents, writer: ImageWriter, copy: Callable[[int], None]
    ) -> list[StreamEvents]:
        """Call ``copy`` for each chunk of the image, in the copy streams and after ``ready``.

        Returns, for each chunk, the events that signal its arrival in the slot.  Whatever ``copy``
        copies from host memory is already there on return.
        """
        arrivals: list[StreamEvents] = []
        bytes_since_event = 0
        with self.behind(ready):
            for chunk in range(writer.chunks):
                copy(chunk)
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
        for stream in self._streams:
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
