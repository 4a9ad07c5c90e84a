"""Until when a GPU works on gradients that another thread is about to read."""

from __future__ import annotations

import torch

from ftrain.checkpoint.device import Stream, StreamEvents, current_stream


class Marks:
    """For each bucket, one event in every stream that has made gradients of it.

    A bucket is packed in any thread, whose own stream is ordered neither after backward's nor after
    the one in which NCCL averages.
    """

    def __init__(self) -> None:
        self._events: dict[tuple[int, Stream], StreamEvents] = {}

    def set(self, bucket: int, parameter: torch.Tensor) -> None:
        """Record an event in the current stream, after the kernels that compute the gradient."""
        if parameter.is_cuda:
            gpu = parameter.device
            self._events[bucket, current_stream(gpu)] = StreamEvents([gpu])

    def wait(self, bucket: int) -> None:
        """Block until the GPUs have done what was marked of a bucket."""
        for (number, _), events in list(self._events.items()):
            if number == bucket:
                events.synchronize()
