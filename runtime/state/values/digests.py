"""Digests that are equal for equal values in any process: of a sample, for replay, and in full."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Set
from typing import Any

import numpy as np
import torch
import xxhash

from ftrain.checkpoint.capture.checksums import checksum
from ftrain.checkpoint.device import StreamEvents, copy_to_host, gpus_of
from ftrain.checkpoint.formats.codec import Item, is_plain
from ftrain.checkpoint.scatter import memory_at
from ftrain.checkpoint.tensors import tensor_view
from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.modules import is_outside_site_packages
from ftrain.runtime.script.objects import attributes
from ftrain.runtime.state.tensors.sharding import local_part
from ftrain.runtime.state.values.samples import has_memory
from ftrain.runtime.state.values.walker import Holds, Walker, holds_state

_BATCH = Budget(items=64, nbytes=1 << 12, elements=1024)
_READABLE = Holds.INTEGERS | Holds.FLOATS | Holds.TEXT | Holds.ARRAYS
_TENSORS_MAX, _WHOLE_BYTES_MAX = 16, 1 << 17
# A full digest has to stop somewhere, because objects may refer to each other.
_FULL = Budget(depth=12)


def batch_digest(batch: Any) -> int:
    """A digest of a sample of the batch's values in host memory; 0 if it has none.

    Its cost is bounded.  It calls no method of the script's classes, and reads nothing from a GPU.
    """
    reading = Walker((), _BATCH, ignored=_is_unreadable, by_identity=False).of(batch)
    return (reading.digest or 1) if reading.holds & _READABLE else 0


def step_digest(batch: Any) -> int:
    """A faster :func:`batch_digest`, for comparisons within a launch only.

    The usual batch is a few small tensors, whose bytes are hashed faster than they are sampled.
    """
    kind, digest = type(batch), 0
    if batch is None:
        return 0
    names = list(batch) if kind is dict else []
    values = batch.values() if kind is dict else batch if kind in (list, tuple) else (batch,)
    if len(values) > _TENSORS_MAX or not all(type(name) is str for name in names):
        return batch_digest(batch)
    with torch._C.DisableTorchFunction():
        for one in values:
            if type(one) is not torch.Tensor or not _is_small_and_dense(one):
                return batch_digest(batch)
            digest = xxhash.xxh3_64_intdigest(memory_at(one.data_ptr(), one.nbytes), digest)
            names.append(tuple(one.shape))
    return (xxhash.xxh3_64_intdigest(repr(names).encode(), digest) or 1) if names else 0


def _is_read(kind: type) -> bool:
    """Whether an instance's attributes count.  Checkpoints hold digests that depend on it."""
    return holds_state(kind, is_outside_site_packages)


def _is_small_and_dense(tensor: torch.Tensor) -> bool:
    if _is_unreadable(tensor) or tensor.is_mkldnn or not tensor.is_contiguous():
        return False
    return tensor.nbytes <= _WHOLE_BYTES_MAX and has_memory(tensor)


def _is_unreadable(tensor: torch.Tensor) -> bool:
    return not (type(tensor) is torch.Tensor and tensor.is_cpu and is_plain(tensor))


def replay_digests(batch: Any) -> tuple[int, int]:
    """Digest the numbers and text in a batch's containers, and separately its other objects.

    Checkpoints hold both, so neither may change.  Tensors on a GPU count by their shape only.
    """
    hasher, pending, others = xxhash.xxh3_64(), [batch], []
    while pending:
        one = pending.pop()
        if isinstance(one, int | float | str | bytes | np.generic):
            hasher.update(f"{one!r},".encode())
        elif isinstance(one, list | tuple):
            pending.extend(one)
        elif isinstance(one, Mapping):
            pending.extend(one[key] for key in sorted(one, key=str))
        elif isinstance(one, np.ndarray) and not one.dtype.hasobject:
            hasher.update(one.tobytes())
        elif type(one) is torch.Tensor and not one.is_nested:
            hasher.update(repr(one.shape).encode())
            hasher.update(b"" if _is_unreadable(one) else tensor_view(one))
        elif one is not None:
            others.append(one)
    objects = [one for one in others[: _BATCH.items] if _is_read(type(one))]
    return hasher.intdigest(), batch_digest(objects) if objects else 0


def full_digest(value: Any, depth: int = 0) -> str:
    """Digest all of a value's contents, also those on a GPU and in libraries' objects.

    Unlike a walker it calls the value's methods, and ignores the order of keys and what is shared.
    """
    if isinstance(value, Item):
        return full_digest(value.tensor.item(), depth)
    if isinstance(value, torch.Tensor) and not value.is_nested:
        local = local_part(value)
        local = local.dequantize() if local.is_quantized else local.to_dense()
        if type(local) is not torch.Tensor:  # a subclass may have no memory of its own
            local = torch.empty(local.shape, dtype=local.dtype, device="cpu").copy_(local)
        seed = xxhash.xxh3_64_intdigest(f"{local.dtype}{local.shape}".encode())
        return xxhash.xxh3_64_hexdigest(tensor_view(local), seed)
    if isinstance(value, np.ndarray) and not value.dtype.hasobject:
        return xxhash.xxh3_64_hexdigest(f"{value.dtype}{value.shape}".encode() + value.tobytes())
    if depth > _FULL.depth or callable(value):
        parts = [type(value).__name__]
    elif isinstance(value, Mapping | Set):
        entries = value.items() if isinstance(value, Mapping) else value
        parts = sorted(full_digest(entry, depth + 1) for entry in entries)
    elif isinstance(value, list | tuple | deque | np.ndarray | torch.Tensor):
        rows = value.unbind() if isinstance(value, torch.Tensor) else value
        parts = [full_digest(row, depth + 1) for row in rows]
    elif getattr(value, "__dict__", None):
        parts = [full_digest(vars(value), depth + 1)]
    elif hasattr(value, "__slots__") and _is_read(type(value)):  # a library's may be caches
        parts = [full_digest(attributes(value), depth + 1)]
    else:
        parts = [repr(value).partition(" at 0x")[0]]
    return xxhash.xxh3_64_hexdigest(" ".join(parts).encode())


def start_digest(tensors: Iterable[torch.Tensor]) -> tuple[StreamEvents, Callable[[], int]]:
    """The events to wait for, and the function that then returns 63 bits of a digest."""
    digest = xxhash.xxh3_64()
    on_gpu = []
    for tensor in filter(is_dense, tensors):
        if tensor.is_cpu:
            digest.update(tensor_view(tensor))
        else:
            on_gpu.append(checksum(tensor))
    sums = copy_to_host(torch.cat([one.to(on_gpu[0].device) for one in on_gpu])) if on_gpu else None

    def result() -> int:
        digest.update(b"" if sums is None else tensor_view(sums))
        return digest.intdigest() >> 1

    return StreamEvents(gpus_of(on_gpu[:1])), result


def is_dense(tensor: torch.Tensor) -> bool:
    """Whether it is a plain tensor with elements in memory."""
    plain = type(tensor) is torch.Tensor and tensor.layout is torch.strided
    if not plain or tensor.is_meta or tensor.is_quantized:
        return False
    return tensor.numel() > 0 and tensor.data_ptr() != 0
