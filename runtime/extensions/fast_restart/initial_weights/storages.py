"""Storages whose initialization may have been skipped, and how to compute their values after all.

Each tracked storage has a guard against accesses that ftrain does not intercept, as by native
code.  One that holds its values is marked copy-on-write, which most such accesses undo at no cost,
so the first attempt notices them.  One that lacks its values has no usable data pointer, so they
raise or crash, instead of reading uninitialized memory.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any

import torch

from ftrain.checkpoint.formats.value_types import DICTS
from ftrain.runtime.extensions.fast_restart.initial_weights.record import Record

Storage = torch.UntypedStorage

_PLAIN = (torch.Tensor, torch.nn.Parameter)
_NO_DATA = (
    "ftrain has skipped this weight's initialization, because the restore overwrites it, and "
    "native code has accessed it. The next restart initializes it (recovery.skip_init)"
)
_empty = torch.empty  # DeepSpeed's zero.Init replaces it with one that ignores the dtype
_torch: Any = torch
_core: Any = torch._C
# Only CUDA builds have these two.  Without them the guard frees the memory.
_forbid = getattr(_core, "_set_storage_data_ptr_access_error_msg", None)
_allow = getattr(_core, "_clear_storage_data_ptr_access_error_msg", None)


@dataclass(frozen=True, slots=True)
class View:
    """Where a tensor is in its storage."""

    dtype: torch.dtype
    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]

    @staticmethod
    def of(tensor: torch.Tensor) -> View:
        """The view that ``tensor`` is."""
        offset = int(tensor.storage_offset())
        return View(tensor.dtype, offset, tuple(tensor.shape), tensor.stride())

    def on(self, storage: Storage) -> torch.Tensor:
        """A new tensor with this view of ``storage``."""
        empty = _empty(0, dtype=self.dtype, device=storage.device)
        return empty.set_(storage, self.offset, self.shape, self.strides)


Write = tuple[View, Callable[[torch.Tensor], object]]


@dataclass(frozen=True, slots=True)
class Contents:
    """What belongs in the bytes ``span`` of a storage.  The other bytes are always valid."""

    writes: tuple[Write, ...] | None  # that compute it; None: another rank has sent it
    span: tuple[int, int]
    nbytes: int  # of the storage
    present: bool  # it is in memory

    @property
    def whole(self) -> bool:
        """Whether the span is the whole storage."""
        return self.span == (0, self.nbytes)

    def compute(self, storage: Storage) -> Storage:
        """Write it to ``storage``, which is returned."""
        assert self.writes is not None
        for view, write in self.writes:
            write(view.on(storage))
        return storage


class Storages:
    """The tracked storages of a process.  It keeps none of them alive."""

    def __init__(self, record: Record) -> None:
        self._record = record
        self._tracked = weakref.WeakKeyDictionary[Storage, Contents]()
        self._padding = weakref.WeakKeyDictionary[Storage, tuple[torch.Tensor, torch.Tensor]]()
        self.escaped = weakref.WeakSet[Storage]()  # the script may hold a pointer into these

    def get(self, storage: Storage | None) -> Contents | None:
        """What belongs in ``storage``; None if it is not tracked."""
        return None if storage is None else self._tracked.get(storage)

    def span_of(self, tensor: torch.Tensor) -> tuple[int, int] | None:
        """The bytes of a tensor whose storage can be tracked; None for any other."""
        storage = storage_of(tensor)
        if storage is None or not is_plain(tensor) or storage in self.escaped:
            return None
        if storage not in self._tracked:
            own_memory = storage.resizable() and (tensor.is_cuda or not storage.is_shared())
            if not (tensor.is_cpu or tensor.is_cuda) or not own_memory or tensor.is_pinned():
                return None
        return _dense_span(tensor)

    def track(self, storage: Storage, contents: Contents) -> None:
        """Guard a storage that is not tracked."""
        self._tracked[storage] = contents
        with _unobserved():
            if contents.present:
                with suppress(RuntimeError):  # an allocator without it: untrack() reports that
                    _torch._lazy_clone(_bytes(storage))
            elif _forbid and _allow:
                _forbid(storage._cdata, _NO_DATA)
            else:
                if not contents.whole:
                    start, end = contents.span
                    data = _bytes(storage)
                    self._padding[storage] = data[:start].clone(), data[end:].clone()
                storage.resize_(0)

    def untrack(self, storage: Storage) -> Contents | None:
        """Remove the guard, without computing anything."""
        if (contents := self._tracked.pop(storage, None)) is None:
            return None
        with _unobserved():
            if contents.present:
                if not _core._is_cow_tensor(_bytes(storage)):
                    self._record.unsafe()
                storage.data_ptr()  # ends copy-on-write; as the only owner it copies nothing
            elif _forbid and _allow:
                _allow(storage._cdata)
            else:
                if storage.nbytes():  # native code has allocated it again, to use it
                    self._record.restart()
                storage.resize_(contents.nbytes)
                if (padding := self._padding.pop(storage, None)) is not None:
                    start, end = contents.span
                    data = _bytes(storage)
                    data[:start], data[end:] = padding
        return contents

    @contextmanager
    def unguarded(self, storage: Storage) -> Iterator[None]:
        """Lift the guard, for an operation whose result ignores the values or is tracked too."""
        contents = self.untrack(storage)
        try:
            yield
        finally:
            if contents is not None:
                self.track(storage, contents)

    def materialize(self, storage: Storage) -> None:
        """Give a storage its true values, and stop tracking it."""
        if (contents := self.untrack(storage)) is None:
            return
        if contents.writes is None:
            self._record.broadcast_needed()
        if contents.present:
            return
        if contents.writes is None:
            self._record.restart()
        try:
            with _unobserved():
                contents.compute(storage)
                _bytes(storage)[:1].cpu()  # waits for a GPU: the script may read in any stream
        except BaseException:  # passed on: the values are still missing
            self.track(storage, contents)
            raise

    def materialize_all(self) -> None:
        """:meth:`materialize` each tracked storage."""
        for storage in list(self._tracked):
            self.materialize(storage)

    def covered_by(self, tensors: Iterable[torch.Tensor]) -> dict[Storage, Contents]:
        """The tracked storages whose span lies inside one of ``tensors``."""
        found = {}
        for tensor in tensors_in(tensors):
            contents = self.get(storage_of(tensor))
            span = contents and _dense_span(tensor)
            if contents and span and span[0] <= contents.span[0] and contents.span[1] <= span[1]:
                found[tensor.untyped_storage()] = contents
        return found

    def append(self, tensor: torch.Tensor, write: Callable[[torch.Tensor], object]) -> None:
        """Note an in-place operation on a tracked tensor."""
        storage = tensor.untyped_storage()
        contents = self._tracked[storage]
        if contents.writes is not None:
            writes = (*contents.writes, (View.of(tensor), write))
            self._tracked[storage] = replace(contents, writes=writes)


def is_plain(tensor: object) -> bool:
    """Whether it is a tensor with no behavior of its own."""
    return type(tensor) in _PLAIN


def storage_of(tensor: torch.Tensor) -> Storage | None:
    """The tensor's storage; None if it has none, as for a sparse one."""
    with _core.DisableTorchFunction():
        try:
            return tensor.untyped_storage()
        except RuntimeError:
            return None


def tensors_in(values: Iterable[Any]) -> Iterator[torch.Tensor]:
    """The tensors among a call's arguments, and those that they wrap."""
    for value in values:
        if isinstance(value, torch.Tensor):
            yield value
            if not is_plain(value) and hasattr(value, "__tensor_flatten__"):
                yield from tensors_in(getattr(value, n) for n in value.__tensor_flatten__()[0])
        elif isinstance(value, list | tuple):
            if len(value) < 64 or not _begins_with_number(value):  # as in torch.tensor(tokens)
                yield from tensors_in(value)
        elif isinstance(value, DICTS):
            yield from tensors_in(value.values())


def _begins_with_number(value: object) -> bool:
    while isinstance(value, list | tuple) and value:
        value = value[0]
    return isinstance(value, int | float)


def _dense_span(tensor: torch.Tensor) -> tuple[int, int] | None:
    if tensor.is_nested or tensor.is_quantized or tensor.is_conj() or tensor.is_neg():
        return None
    size = 1
    for stride, length in sorted(zip(tensor.stride(), tensor.shape, strict=True)):
        if length != 1 and stride != size:
            return None
        size *= length
    start = int(tensor.storage_offset()) * tensor.element_size()
    return start, start + size * tensor.element_size()


def _bytes(storage: Storage) -> torch.Tensor:
    return View(torch.uint8, 0, (storage.nbytes(),), (1,)).on(storage)


@contextmanager
def _unobserved() -> Iterator[None]:
    """Hides ftrain's own operations from the script's modes and tracers."""
    tracing = _core._get_tracing_state()
    _core._set_tracing_state(None)
    try:
        with _core.DisableTorchFunction(), _core._DisableTorchDispatch(), _core._DisableFuncTorch():
            yield
    finally:
        _core._set_tracing_state(tracing)
