"""A few elements of each of many tensors, with one ``cat`` and without waiting for a GPU."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence

import torch
import xxhash

from ftrain.checkpoint.device import StreamEvents, copy_to_host
from ftrain.checkpoint.formats.codec import is_plain
from ftrain.runtime.script.budget import ELEMENTS
from ftrain.runtime.state.tensors.tensor_parts import is_wrapper, shard_of

_PLAIN_CLASSES = (torch.Tensor, torch.nn.Parameter)


class Sample:
    """A sample of the values that ``tensors`` have now, in the current stream."""

    def __init__(self, tensors: Iterable[torch.Tensor], elements: int = ELEMENTS) -> None:
        groups: dict[object, list[torch.Tensor]] = defaultdict(list)
        sizes: dict[object, int] = defaultdict(int)
        self._spans: list[tuple[object, int, int]] = []  # of each tensor: its group, and bytes
        with torch.no_grad(), torch._C.DisableTorchFunction():
            for tensor in tensors:
                if (shown := _elements(tensor, elements)) is None:
                    self._spans.append((None, 0, 0))
                    continue
                groups[key := (shown.device, shown.dtype)].append(shown)
                self._spans.append((key, start := sizes[key], start + shown.nbytes))
                sizes[key] += shown.nbytes
            self.joined = [torch.cat(group).view(torch.uint8) for group in groups.values()]
        """The sampled bytes by device and type, on their devices."""
        self._copies = {
            key: copy_to_host(one) if one.is_cuda else one
            for key, one in zip(groups, self.joined, strict=True)
        }
        self._arrived = StreamEvents({one.device for one in self.joined if one.is_cuda})
        self._bytes: dict[object, bytes] | None = None

    @property
    def gpus(self) -> tuple[torch.device, ...]:
        """The GPUs that :meth:`of` waits for."""
        return self._arrived.gpus

    @property
    def ready(self) -> bool:
        """Whether :meth:`of` would not wait."""
        return self._bytes is not None or self._arrived.query()

    def of(self, tensors: slice = slice(None)) -> bytes:
        """The sampled bytes of some of the tensors."""
        if self._bytes is None:
            if not self.ready:
                self._arrived.synchronize()
            copies = {key: one.cpu().numpy().tobytes() for key, one in self._copies.items()}
            self._bytes = {None: b"", **copies}
        return b"".join(self._bytes[key][start:stop] for key, start, stop in self._spans[tensors])


def has_memory(tensor: torch.Tensor) -> bool:
    """Whether memory is allocated.  In a storage resized to 0, a view's address is its offset."""
    return tensor.data_ptr() > int(tensor.storage_offset()) * tensor.element_size()


def is_sampled_whole(tensor: torch.Tensor, limit: int) -> bool:
    """Whether a sample of ``limit`` elements has all of a plain tensor, or of a DTensor's shard."""
    local = shard_of(tensor)
    if type(local) is not torch.Tensor or not is_plain(local) or local.is_mkldnn:
        return False
    return local.numel() <= limit and local.is_contiguous() and has_memory(local)


def _elements(tensor: torch.Tensor, limit: int) -> torch.Tensor | None:
    """At most ``limit`` elements, flattened; None if the tensor's memory lacks its values."""
    if type(tensor) not in _PLAIN_CLASSES and is_wrapper(tensor := shard_of(tensor)):
        return None
    if not (is_plain(tensor) and (count := tensor.numel())) or tensor.is_mkldnn:
        return None
    if not has_memory(tensor):
        return None
    # Checkpoints hold samples of the default size, so their choice of elements must stay.
    if not tensor.is_contiguous():
        if limit == ELEMENTS:
            return tensor[(0,) * (tensor.dim() - 1)][:limit]
        shape, strides = list(tensor.shape), list(tensor.stride())
        while math.prod(shape) > limit:  # every third index of the longest dimension
            axis = shape.index(max(shape))
            shape[axis], strides[axis] = -(-shape[axis] // 3), strides[axis] * 3
        return tensor.as_strided(shape, strides).flatten()
    # Odd: an even one may see a single column.  Rounded up, it reaches the tensor's end.
    stride = (count // limit if limit == ELEMENTS else -(-count // limit)) | 1
    return tensor.as_strided((min(limit, -(-count // stride)),), (stride,))


def sample_digest(joined: Sequence[torch.Tensor]) -> int:
    """63 bits from :attr:`Sample.joined`; it waits for a GPU if the sample is on one."""
    return xxhash.xxh3_64_intdigest(b"".join(one.cpu().numpy().tobytes() for one in joined)) >> 1
