"""A reference to a GPU tensor that does not keep its memory allocated.

It refers to the storage and not to the tensor.  ``Module.to`` gives the same parameter another
storage, and ``torch.utils.swap_tensors`` refuses a tensor that has a weak reference.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable

import torch

from ftrain.checkpoint.device import record_use
from ftrain.comms.errors import StateError


class TensorGoneError(StateError):
    """The script has freed the memory of a tensor."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"{name} is a tensor whose storage was freed, which can't be saved: give it its "
            "memory back before the step ends, or offload it with .to()"
        )
        self.name = name


class WeakTensor:
    """Makes views of a dense tensor for as long as something else keeps its storage.

    A tensor that has no GPU memory is simply kept.
    """

    __slots__ = (
        "_name",
        "device",
        "dtype",
        "is_contiguous",
        "offset",
        "shape",
        "storage",
        "stride",
    )

    def __init__(self, tensor: torch.Tensor, name: str = "a tensor") -> None:
        storage = tensor.untyped_storage()
        self.storage: Callable[[], torch.UntypedStorage | None] = (
            weakref.ref(storage) if tensor.is_cuda and tensor.numel() else lambda: storage
        )
        """Its result is false once the storage is freed or resized to 0."""
        self._name, self.device, self.dtype = name, tensor.device, tensor.dtype
        self.shape, self.stride = tensor.shape, tensor.stride()
        self.offset = int(tensor.storage_offset()) * tensor.element_size()  # in bytes
        self.is_contiguous = tensor.is_contiguous()

    def get(self) -> torch.Tensor:
        """The tensor.  Raises TensorGoneError, as the other methods do."""
        return self._view(self.dtype, self.shape, self.stride, self.offset // self.dtype.itemsize)

    def read(self, start: int, nbytes: int, *, in_background: bool = False) -> torch.Tensor:
        """A range of its bytes in the order of a snapshot; in place, if it is contiguous.

        ``in_background``: the current stream is not the script's, so the allocator has to wait for
        it before it reuses the memory.
        """
        view = self.strided_bytes((nbytes,), (1,), start) if self.is_contiguous else self.get()
        if in_background:
            record_use(view)
        if self.is_contiguous:
            return view
        return view.contiguous().view(-1).view(torch.uint8)[start : start + nbytes]

    def strided_bytes(
        self, shape: tuple[int, ...], stride: tuple[int, ...], start: int
    ) -> torch.Tensor:
        """A view of its memory, from byte ``start`` on."""
        return self._view(torch.uint8, shape, stride, self.offset + start)

    def _view(
        self, dtype: torch.dtype, shape: tuple[int, ...], stride: tuple[int, ...], offset: int
    ) -> torch.Tensor:
        if (storage := self.storage()) is not None:
            # With its real size, set_() would allocate a storage again that was resized to 0.
            empty = torch.empty(0, dtype=dtype, device=self.device).set_(storage, 0, (0,), (1,))
            try:
                return empty.as_strided(shape, stride, offset)
            except RuntimeError:
                if storage.nbytes():
                    raise
        raise TensorGoneError(self._name)
