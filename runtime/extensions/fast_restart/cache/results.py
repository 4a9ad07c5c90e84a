"""A function's result as a file that is named by its digest, so that equal results share one."""

from __future__ import annotations

import copy
import fcntl
import os
import secrets
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
import xxhash

from ftrain.checkpoint.formats.codec import DEPTH_MAX, decode_tree, encode_tree, is_plain
from ftrain.comms.errors import CorruptionError, StateError
from ftrain.runtime.state.models.nested import mapped

_TENSOR, _ARRAY = "ftrain.cached.tensor", "ftrain.cached.array"  # keys of the dicts for them


def save_result(directory: Path, result: object) -> str:
    """Return a result's digest, and write its file unless another rank has done or is doing so.

    Raises StateError for its type, or OSError.
    """
    tensors = _flattened(result)
    digest = _digest(tensors)
    path, lock_path = directory / f"{digest}.pt", directory / f"{digest}.lock"
    if path.exists():
        return digest
    with lock_path.open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # a killed writer releases it
        except BlockingIOError:
            return digest
        except OSError:  # a file system without locks: each rank writes
            pass
        temporary = directory / f"{secrets.token_hex(8)}.new"
        try:
            if not path.exists():
                with temporary.open("wb") as file:
                    torch.save(tensors, file)
                os.replace(temporary, path)
        except RuntimeError as error:  # torch's form of a failed write
            raise OSError(str(error)) from None
        finally:
            temporary.unlink(missing_ok=True)
            lock_path.unlink(missing_ok=True)
    return digest


def load_result(directory: Path, digest: str) -> Any:
    """What :func:`save_result` wrote.  Raises CorruptionError, StateError or OSError."""
    path, found = directory / f"{digest}.pt", ""
    with path.open("rb") as file, suppress(Exception):  # damage raises almost any type
        tensors = torch.load(file, weights_only=True)
        found = _digest(tensors)
    if found != digest:
        path.unlink(missing_ok=True)  # so that it is written again
        raise CorruptionError(f"{path} is damaged")
    return _rebuilt(tensors)


def stored_copy(result: object) -> Any:
    """What :func:`load_result` will return for a result, without reading its file."""
    return _rebuilt(copy.deepcopy(_flattened(result)))


def _flattened(result: object) -> list[torch.Tensor]:
    """The encoded tree, and then the tensors and arrays in it."""
    tensors: list[torch.Tensor] = []
    places: dict[int, dict[str, int]] = {}

    def take_out(value: Any, depth: int) -> Any:  # the tree's size is limited
        if depth > DEPTH_MAX:
            return value
        if id(value) not in places and (tensor := _as_tensor(value)) is not None:
            places[id(value)] = {_TENSOR if tensor is value else _ARRAY: len(tensors)}
            tensors.append(tensor.detach())  # without its Python attributes
        return places.get(id(value)) or mapped(value, lambda _, __, one: take_out(one, depth + 1))

    tree = bytearray(encode_tree(take_out(result, 0), "its result"))
    return [torch.frombuffer(tree, dtype=torch.uint8), *tensors]


def _rebuilt(flattened: list[torch.Tensor]) -> Any:
    tree, *tensors = flattened

    def restored(value: Any) -> Any:
        if type(value) is dict and _TENSOR in value:
            return tensors[value[_TENSOR]]
        if type(value) is dict and _ARRAY in value:
            return tensors[value[_ARRAY]].numpy()
        return mapped(value, lambda _, __, one: restored(one))

    return restored(decode_tree(tree.numpy().tobytes()))


def _as_tensor(value: Any) -> torch.Tensor | None:
    if isinstance(value, torch.Tensor):
        if type(value) is not torch.Tensor or not value.is_cpu or value.requires_grad:
            raise StateError("its result has a tensor that is not plain data on the CPU")
        return value if is_plain(value) else None
    if type(value) is np.ndarray and value.dtype.kind in "biuf" and value.dtype.isnative:
        is_usable = value.flags.writeable and (value.flags.c_contiguous or value.flags.f_contiguous)
        try:
            return torch.from_numpy(value if is_usable else value.copy())
        except TypeError, ValueError:  # a type that torch lacks
            return None
    return None


def _digest(tensors: list[torch.Tensor]) -> str:
    """Hash what ``torch.save`` keeps: whole storages, and each tensor's view of its storage."""
    hasher, numbers = xxhash.xxh3_128(), dict[int, int]()
    for tensor in tensors:
        storage = tensor.untyped_storage()
        if storage.nbytes() and storage.data_ptr() not in numbers:
            numbers[storage.data_ptr()] = len(numbers)
            hasher.update(
                torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage).numpy().data
            )
        view = tensor.dtype, tensor.shape, tensor.stride(), tensor.storage_offset()
        flags = tensor.is_conj(), tensor.is_neg()
        hasher.update(repr((numbers.get(storage.data_ptr()), view, flags)).encode())
    return hasher.hexdigest()
