"""Copies between a model's device and the host buffers that a fleet sends from."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from ftrain.checkpoint.device import StreamEvents, defer_free


def host_buffer(count: int, dtype: torch.dtype, tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Zeroed host memory for staging ``tensors``; pinned if one of them is on a GPU."""
    pinned = any(tensor.is_cuda for tensor in tensors)
    buffer = torch.zeros(count, dtype=dtype, device="cpu", pin_memory=pinned)
    if pinned:
        defer_free(buffer)
    return buffer


def copy_all(copies: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
    """Copy each ``(target, source)`` on the current streams, then wait once for all of them.

    Afterwards the host side may be sent or overwritten.
    """
    gpus: set[torch.device] = set()
    for target, source in copies:
        devices = {tensor.device for tensor in (target, source) if tensor.is_cuda}
        target.copy_(source, non_blocking=bool(devices))
        gpus |= devices
    StreamEvents(gpus).synchronize()
