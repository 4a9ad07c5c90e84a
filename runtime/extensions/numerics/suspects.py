"""Notices the updates whose own loss or gradient was not finite, without waiting for a GPU."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from typing import Any

import torch

from ftrain.checkpoint.device import StreamEvents, copy_to_host
from ftrain.runtime.state.tensors.sharding import local_part


class SuspectUpdates:
    """Non-finite updates, which may have been skipped, and so only prompt an early state check."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[int, list[Any], StreamEvents]] = deque()

    def add(self, boundary: int, values: Iterable[Any]) -> None:
        """The update before ``boundary`` had these values; all but scalars are ignored."""
        known: list[Any] = []
        on_gpus: dict[torch.device, list[torch.Tensor]] = {}
        for value in values:
            if isinstance(value, float):
                known.append(value)
            elif isinstance(value, torch.Tensor) and value.is_floating_point():
                local = value if type(value) is torch.Tensor else local_part(value)
                if local.numel() == 1 and local.is_cuda:
                    on_gpus.setdefault(local.device, []).append(local.detach().reshape(()))
                elif local.numel() == 1 and local.is_cpu:
                    known.append(local.item())
        if not on_gpus and all(map(math.isfinite, known)):
            return
        known += [copy_to_host(torch.stack(found)) for found in on_gpus.values()]
        self._waiting.append((boundary, known, StreamEvents(on_gpus)))

    def first_after(self, sound: int) -> int | None:
        """The boundary after the oldest suspect update that has arrived and is after ``sound``."""
        while self._waiting and self._waiting[0][2].query():
            boundary, values, _ = self._waiting.popleft()
            if boundary > sound and not all(map(_is_finite, values)):
                return boundary
        return None


def _is_finite(value: float | torch.Tensor) -> bool:
    return all(map(math.isfinite, [value] if isinstance(value, float) else value.tolist()))
