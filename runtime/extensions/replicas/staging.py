"""Copies between a model's device and the host buffers that a fleet sends from.

The fleet's collectives use TCP sockets, so gradients and weights on a GPU go through host memory.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch

from ftrain.checkpoint.device import StreamEvents, defer_free


def host_buffer(count: int, dtype: torch.dtype, tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Return ``count`` zeros in host memory, pinned if any of the ``tensors`` is on a GPU."""
    pinned = any(tensor.is_cuda for tensor in tensors)
    buffer = torch.zeros(count, dtype=dtype, device="cpu", pin_memory=pinned)
    if pinned:
        # Freeing pinned memory after a CUDA error would abort the process, and hide that error.
        defer_free(buffer)
    return buffer


def copy_all(copies: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
    """Copy each ``(target, source)`` on the current streams, then wait once for all of them.

    When this returns, the host tensors may be sent or overwritten.
    """
    gpus: set[torch.device] = set()
    for target, source in copies:
        devices = {tensor.device for tensor in (target, source) if tensor.is_cuda}
        target.copy_(source, non_blocking=bool(devices))
        gpus |= devices
    StreamEvents(gpus).synchronize()
