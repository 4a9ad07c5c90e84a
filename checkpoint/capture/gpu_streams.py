"""Copies from GPUs beside the training: in streams of their own, hashed as they land.

The copies of a version are launched all at once, behind the kernels that made it.  A training
thread that is about to change the tensors waits only until they are launched: the GPU itself holds
its kernels back until the copies are done, and nobody waits for the hashes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

import torch

from ftrain.checkpoint.capture.workers import Workers
from ftrain.checkpoint.device import StreamEvents, on_stream, own_stream, use_in_thread
from ftrain.checkpoint.formats.image import ImageWriter

_MARKED_BYTES = 64 * 1024 * 1024  # copied between two events, about a millisecond


class GpuStreams:
    """A stream on each of some GPUs."""

    def __init__(self, gpus: Sequence[torch.device]) -> None:
        self.gpus = tuple(gpus)
        self._streams = [own_stream(gpu, "copies") for gpu in gpus]

    @contextmanager
    def behind(self, ready: StreamEvents) -> Iterator[None]:
        """The calling thread's current streams are these, and wait for ``ready``."""
        with ExitStack() as stack:
            for stream in self._streams:
                stack.enter_context(on_stream(stream))
            ready.hold_back()
            yield

    def launch(
        self, ready: StreamEvents, writer: ImageWriter, copy: Callable[[int], None]
    ) -> list[StreamEvents]:
        """Launch the copies of all chunks (``copy`` does so for one); returns for each chunk when
        it has landed.  What ``copy`` copies by itself is there on return."""
        landed: list[StreamEvents] = []
        launched = 0
        with self.behind(ready):
            for chunk in range(writer.chunks):
                copy(chunk)
                start, stop = writer.chunk_range(chunk)
                launched += stop - start
                if launched >= _MARKED_BYTES or chunk == writer.chunks - 1:
                    landed += [StreamEvents(self.gpus)] * (chunk + 1 - len(landed))
                    launched = 0
        return landed

    def finish(
        self,
        landed: Sequence[StreamEvents],
        finish_chunk: Callable[[int], None],
        workers: Workers,
        threads: int,
    ) -> None:
        """Call ``finish_chunk`` for each chunk when it has landed; see :meth:`Workers.run`."""

        def work(chunk: int) -> None:
            use_in_thread(self.gpus[0])
            landed[chunk].synchronize()
            finish_chunk(chunk)

        workers.run(len(landed), work, threads)

    def synchronize(self) -> None:
        """Return when no copy is under way."""
        for stream in self._streams:
            stream.synchronize()

    def close(self) -> None:
        """Wait for running copies before the streams are dropped."""
        self.synchronize()


def streams_on(gpus: Sequence[torch.device], before: GpuStreams | None) -> GpuStreams:
    """Reuse ``before`` if its streams are on these GPUs; else close it and create new ones."""
    if before is not None and before.gpus == tuple(gpus):
        return before
    if before is not None:
        before.close()
    return GpuStreams(gpus)
