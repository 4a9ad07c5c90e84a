"""Keeps some tensors as they are while the script runs, without a copy of them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from ftrain.runtime.state.tensors.tensor_parts import (
    has_inner_tensors,
    parts_of,
    shard_of,
    storage_of,
)


class WriteGuard(TorchDispatchMode):
    """Leaves out each operator that would write to the memory of ``tensors``.

    It sees writes through ``.data`` and views, but not those of compiled code or a CUDA graph.
    """

    supports_higher_order_operators = True

    def __init__(self, tensors: Iterable[torch.Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._storages = {storage for tensor in tensors for storage in _storages_of(tensor)}

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Compiled code stays compiled: eager code needs more memory, and draws other numbers."""
        return True

    def __torch_dispatch__(
        self,
        func: Any,
        types: Any,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        schema = getattr(func, "_schema", None)
        if schema is None or not schema.is_mutable or torch.Tag.inplace_view in func.tags:
            return func(*args, **kwargs)
        given = dict(zip((one.name for one in schema.arguments), args, strict=False), **kwargs)
        written = [
            given.get(one.name)
            for one in schema.arguments
            if one.alias_info is not None and one.alias_info.is_write
        ]
        returns_written = all(one.alias_info is not None for one in schema.returns)
        if not (returns_written and self._guards(written)):
            return func(*args, **kwargs)
        if len(schema.returns) > 1:
            return tuple(written)
        return written[0] if schema.returns else None

    def _guards(self, value: Any) -> bool:
        if isinstance(value, list | tuple):
            return any(map(self._guards, value))
        if not isinstance(value, torch.Tensor):
            return False
        return not self._storages.isdisjoint(_storages_of(value))


def _storages_of(tensor: torch.Tensor) -> list[int]:
    shard = shard_of(tensor)
    has_parts = has_inner_tensors(shard)
    parts = [part for _, part in parts_of("", shard)] if has_parts else [shard]
    return [storage for storage in map(storage_of, parts) if storage]
