"""Checks that the stages of a replica were given the same batch.

One stage reads the inputs and another the targets, so nothing else would show that they don't
belong together.
"""

from __future__ import annotations

from collections import deque

import torch
from torch import Tensor

from ftrain.checkpoint.device import StreamEvents, copy_to_host, gpus_of
from ftrain.comms.errors import SessionError

_CHECKED_TARGETS = 4096  # the checksum covers at most this many elements of a batch
# These give each byte a weight by its position, small enough that float64 holds the sum exactly.
_MULTIPLIER = 165_902_207
_MODULUS = 268_435_399


def checksum(targets: Tensor) -> Tensor:
    """A float64 scalar that depends on a sample of the targets, computed on their device."""
    sample = targets.detach().reshape(-1)[:: targets.numel() // _CHECKED_TARGETS + 1]
    data = sample.clone(memory_format=torch.contiguous_format).view(torch.uint8).long()
    positions = torch.arange(1, len(data) + 1, device=data.device)
    return ((data + 1) * (positions * positions * _MULTIPLIER % _MODULUS)).sum().double()


class BatchCheck:
    """Compares the ranks' checksums.  It waits for a GPU only in the first step.

    On a GPU, the result of a later step is copied to the host in the background.  A mismatch is
    raised by a following call, once that copy has arrived.  The step's own call never raises it:
    only the ranks with a quick GPU would see the result, and the others would go on.
    """

    def __init__(self, stages: int) -> None:
        self._stages = stages
        # For each unchecked step: which stages differ from stage 0, and the event of that copy.
        self._pending: deque[tuple[Tensor, StreamEvents]] = deque()
        self._is_first = True

    def add(self, checksums: Tensor) -> Tensor:
        """Check a batch.  The Pipeline calls this in each ``step`` and ``evaluate``.

        ``checksums`` has one for each rank, by replica and stage.  Returns whether any differ
        within a replica, as a boolean tensor on their device.
        """
        self.verify(wait=False)
        by_replica = checksums.reshape(-1, self._stages)
        differs = (by_replica != by_replica[:, :1]).any(0)
        on_host = copy_to_host(differs)
        self._pending.append((on_host, StreamEvents(gpus_of([differs]))))
        is_first = self._is_first
        self._is_first = False
        if is_first or not differs.is_cuda:
            self.verify(wait=True)
        return differs.any()

    def verify(self, *, wait: bool) -> None:
        """Raise SessionError for a mismatch.  Only ``wait`` covers steps that a GPU still runs."""
        while self._pending and (wait or self._pending[0][1].query()):
            differs, copied = self._pending.popleft()
            if wait:
                copied.synchronize()
            if differs.any():
                raise SessionError(
                    f"stages 0 and {int(differs.nonzero()[0])} were given different batches: use "
                    "DistributedSampler(dataset, pipeline.replicas, pipeline.replica)"
                )
