"""A function's result as a file that is named by its digest, so that equal results share one."""

from __future__ import annotations

import os
import secrets
from pathlib import Path
from typing import Any

import numpy as np
import torch
import xxhash

from ftrain.checkpoint.formats.codec import DEPTH_MAX, decode_tree, encode_tree, is_plain
from ftrain.comms.errors import CorruptionError, StateError
from ftrain.runtime.state.nested import mapped

_TENSOR, _ARRAY = "ftrain.cached.tensor", "ftrain.cached.array"  # keys of the dicts for them
_CHUNK_BYTES = 4 * 1024 * 1024


def save_result(directory: Path, result: object) -> str:
    """Write a result and return its digest.  Raises StateError for its type, or OSError."""
    tensors: list[torch.Tensor] = []
    places: dict[int, dict[str, int]] = {}

    def take_out(value: Any, depth: int) -> Any:  # the tree's size is limited
        if depth > DEPTH_MAX:
            return value
        if id(value) not in places and (tensor := _as_tensor(value)) is not None:
            places[id(value)] = {_TENSOR if tensor is value else _ARRAY: len(tensors)}
            tensors.append(tensor)
        return places.get(id(value)) or mapped(value, lambda _, __, one: take_out(one, depth + 1))

    tree = bytearray(encode_tree(take_out(result, 0), "its result"))
    temporary = directory / f"{secrets.token_hex(8)}.new"
    try:
        with temporary.open("wb") as file:
            torch.save([torch.frombuffer(tree, dtype=torch.uint8), *tensors], file)
        digest = _file_digest(temporary)
        os.replace(temporary, directory / f"{digest}.pt")
    except RuntimeError as error:  # torch's form of a failed write
        raise OSError(str(error)) from None
    finally:
        temporary.unlink(missing_ok=True)
    return digest


def load_result(directory: Path, digest: str) -> Any:
    """What :func:`save_result` wrote.  Raises CorruptionError, StateError or OSError."""
    path = directory / f"{digest}.pt"
    if _file_digest(path) != digest:
        raise CorruptionError(f"{path} is damaged")
    tree, *tensors = torch.load(path, weights_only=True)

    def put_back(value: Any) -> Any:
        if type(value) is dict and _TENSOR in value:
            return tensors[value[_TENSOR]]
        if type(value) is dict and _ARRAY in value:
            return tensors[value[_ARRAY]].numpy()
        return mapped(value, lambda _, __, one: put_back(one))

    return put_back(decode_tree(tree.numpy().tobytes()))


def _as_tensor(value: Any) -> torch.Tensor | None:
    if isinstance(value, torch.Tensor):
        if type(value) is not torch.Tensor or not value.is_cpu or value.requires_grad:
            raise StateError("its result has a tensor that is not plain data on the CPU")
        return value if is_plain(value) else None
    if type(value) is np.ndarray and value.dtype.kind in "biuf" and value.dtype.isnative:
        is_usable = value.flags.writeable and (value.flags.c_contiguous or value.flags.f_contiguous)
        try:
            return torch.from_numpy(value if is_usable else value.copy())
        except (TypeError, ValueError):  # a type that torch lacks
            return None
    return None


def _file_digest(path: Path) -> str:
    hasher = xxhash.xxh3_128()
    with path.open("rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            hasher.update(chunk)
    return hasher.hexdigest()
