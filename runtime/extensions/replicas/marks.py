"""CUDA events that show when the gradients of a bucket can be copied from the GPU.

A gradient hook runs once the kernels are enqueued, which may be long before they have run.  Any
thread may then pack the bucket, and that thread's stream is ordered neither after the backward
pass's stream nor after NCCL's.  So the hooks record events, and the sender waits for them.
"""

from __future__ import annotations

import torch

from ftrain.checkpoint.device import Stream, StreamEvents, current_stream


class Marks:
    """For each bucket, one event in every CUDA stream that has produced gradients of that bucket.

    ``Gradients`` has one for each all-reduce, and uses it under its lock.
    """

    def __init__(self) -> None:
        # By bucket number and stream.  A stream runs in order, so its newest event is enough.
        self._events: dict[tuple[int, Stream], StreamEvents] = {}

    def set(self, bucket: int, parameter: torch.Tensor) -> None:
        """Record an event in the current stream, after the kernels for ``parameter``'s gradient.

        ``bucket`` is the number of the parameter's bucket.  A CPU parameter needs no event.
        """
        if parameter.is_cuda:
            gpu = parameter.device
            self._events[bucket, current_stream(gpu)] = StreamEvents([gpu])

    def wait(self, bucket: int) -> None:
        """Block the calling thread until all events of the bucket with this number have passed."""
        for (number, _), events in list(self._events.items()):
            if number == bucket:
                events.synchronize()
