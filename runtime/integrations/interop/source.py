"""Tensors in another format that are being imported into a checkpoint."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from math import prod

import torch

from ftrain.checkpoint.file_io.files import page_buffer
from ftrain.checkpoint.formats.dtypes import item_bytes
from ftrain.checkpoint.tensors import tensor_in


@dataclass(frozen=True, slots=True)
class Origin:
    """Each source tensor's dtype and shape by name.  ``read`` may overwrite its previous result."""

    tensors: Mapping[str, tuple[str, tuple[int, ...]]]
    read: Callable[[str], torch.Tensor]

    @property
    def nbytes(self) -> int:
        """The total size of the tensors."""
        return sum(map(_nbytes, self.tensors.values()))


class Reused:
    """One buffer that holds each of ``tensors``, given as dtype and shape, in turn."""

    def __init__(self, tensors: Iterable[tuple[str, tuple[int, ...]]]) -> None:
        self._nbytes = max(map(_nbytes, tensors), default=0)
        self._memory: memoryview | None = None  # until the first is wanted

    def tensor(self, dtype: str, shape: tuple[int, ...]) -> torch.Tensor:
        """An uninitialized tensor, which reuses the previous one's memory."""
        if self._memory is None:
            self._memory = page_buffer(self._nbytes)
        return tensor_in(self._memory, dtype, shape)


def _nbytes(tensor: tuple[str, tuple[int, ...]]) -> int:
    dtype, shape = tensor
    return prod(shape) * item_bytes(dtype)
