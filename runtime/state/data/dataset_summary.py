"""A cheap summary of a script's datasets, by which a resumed run notices that they have changed.

No sample is loaded, because that may be slow or have side effects.  The summary is the number of
samples, and a digest of a few entries of the tensors, arrays, lists and tables that hold them.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
import xxhash
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset

from ftrain.checkpoint.formats.value_types import DICTS
from ftrain.runtime.script.guesses import Rules
from ftrain.runtime.state.data.parts import DataParts

_ENTRIES = 16  # that are read of each container
_DEPTH_MAX = 8
_VALUES_MAX = 2000  # in all
_ARRAYS_MAX = 32  # each may be a mapped file on a network file system
_SOURCES_MAX, _FILES_MAX, _FILE_BYTES, _PATH_CHARACTERS_MAX = 64, 8, 1024, 1024


def summarize(data: Any) -> dict[str, Any]:
    """Summarize the datasets in ``Session(data=data)``; empty if it has only streams, or none."""
    return summarize_datasets(datasets_of(data))


def summarize_datasets(datasets: list[Any]) -> dict[str, Any]:
    """The sample count and digest of the datasets that have a length; empty if none has."""
    found = [(one, size) for one in datasets if (size := size_of(one)) is not None]
    if not found:
        return {}
    datasets, sampler = [one for one, _ in found], _Sampler(by_row=False)
    summary = {"samples": sum(size for _, size in found), "digest": sampler.digest(datasets)}
    # A prepared loader and the one inside it both count, and runs are stored with that sum.
    distinct = sum({id(one): size for one, size in found}.values())
    if distinct != summary["samples"]:
        summary["distinct"] = distinct
    if sampler.found_table:
        summary["rows"] = _Sampler(by_row=True).digest(datasets)
    return summary


def describe_shard(source: Any, *, listed: bool) -> dict[str, Any]:
    """What a resize needs to locate the samples of ``source``; empty if it has no length.

    ``listed``: the loop iterates it directly.  It is ``telling`` if its entries tell samples apart.
    """
    if (length := size_of(source)) is None:
        return {}
    entries = [entry_digest(source, place) for place in probed_places(length)]
    telling = len({digest for digest, is_known in entries if is_known}) > 1
    probes = b"".join(digest for digest, _ in entries)
    return {"shard": {"length": length, "probes": probes, "telling": telling, "listed": listed}}


def entry_digest(dataset: Any, index: int) -> tuple[bytes, bool]:
    """A digest of what ``dataset`` holds for one sample, and whether that is more than an index."""
    try:
        entries, is_known = _entries(dataset, index, 0)
    except Exception:  # the script's containers, at an index that training may never ask for
        entries, is_known = [index], False
    return bytes.fromhex(_Sampler(by_row=True).digest([entries])), is_known


def _entries(holder: Any, index: int, depth: int) -> tuple[list[Any], bool]:
    """The items at ``index`` of the containers in ``holder``; the index if none can be read."""
    if type(holder) in (list, tuple, range) or isinstance(holder, torch.Tensor | np.ndarray):
        return [holder[index]], True
    if _from_hugging_face(holder) and hasattr(holder, "_indices"):
        return [_row(holder, index)], True
    if isinstance(holder, Subset) and size_of(holder) == size_of(holder.indices):
        return _entries(holder.dataset, int(holder.indices[index]), depth)[0], True
    found: list[Any] = []
    size, attributes = size_of(holder), getattr(holder, "__dict__", {})
    for name, value in sorted(attributes.items()) if depth < _DEPTH_MAX else ():
        columns = list(islice(value.values(), _ENTRIES)) if type(value) in DICTS else [value]
        if type(value) is tuple and len(value) != size:  # as in TensorDataset
            columns = list(value[:_ENTRIES])
        for column in () if Rules.PROCESS_ATTRIBUTE_IN_SUMMARY.search(name) else columns:
            if _holds_samples(column, 1) and size_of(column) == size:
                entries, is_known = _entries(column, index, depth + 1)
                found += entries if is_known else ()
    return (found, True) if found else ([index], False)


def describe_sources(datasets: list[Any]) -> dict[str, str]:
    """A digest of each attribute that may decide what the samples are, such as a seed, a path or a
    data frame.  It tells datasets apart that compute or read their samples, and streams."""
    found, sampler = {}, _SourceSampler()
    for number, dataset in enumerate(datasets):
        for path, value in islice(_sources(dataset, "attribute ", 0), _SOURCES_MAX):
            found[path + f" ({number})" * bool(number)] = sampler.digest([[value]])
    return found


def _sources(owner: Any, prefix: str, depth: int) -> Iterator[tuple[str, Any]]:
    if hasattr(owner, "_indices") and _from_hugging_face(owner):
        yield f"{prefix}rows", _rows(owner)
        return
    for name, value in sorted(getattr(owner, "__dict__", {}).items()):
        if Rules.PROCESS_ATTRIBUTE_IN_SUMMARY.search(name):
            continue
        if isinstance(value, Dataset) or _from_hugging_face(value):
            yield from _sources(value, f"{prefix}{name}.", depth + 1) if depth < _DEPTH_MAX else ()
        else:
            yield prefix + name, value


def has_subset(data: Any) -> bool:
    """Whether the data is a part of a larger dataset, as ``random_split`` makes it."""
    return any(isinstance(part, Subset) for part in DataParts(data).parts.values())


def datasets_of(data: Any) -> list[Any]:
    """The datasets that ``Session(data=data)`` reads."""
    if type(data) in (list, tuple) or isinstance(data, torch.Tensor | np.ndarray | Dataset):
        return [data]
    return [one.dataset for one in DataParts(data).parts.values() if isinstance(one, DataLoader)]


def size_of(dataset: Any) -> int | None:
    """The length of a map-style dataset; None if it has none."""
    if isinstance(dataset, IterableDataset):  # its length may depend on the ranks and workers
        return None
    try:
        return len(dataset)
    except Exception:  # the user's code, which a loader with a custom sampler never calls
        return None


def probed_places(length: int) -> list[int]:
    """Evenly spread indices, with the first and the last."""
    return sorted({(length - 1) * n // (_ENTRIES - 1) for n in range(_ENTRIES)}) if length else []


def _from_hugging_face(value: Any) -> bool:
    return any(kind.__module__.startswith("datasets.") for kind in type(value).__mro__)


class _Sampler:
    """Yields a few values of nested containers, as bytes.

    ``by_row``: read a Hugging Face dataset in sample order, not as stored.  A shuffled one is a
    table with indices, but its saved copy is a reordered table.
    """

    def __init__(self, *, by_row: bool) -> None:
        self._by_row, self._arrays_left = by_row, _ARRAYS_MAX
        self.found_table = False

    def digest(self, datasets: list[Any]) -> str:
        digest = xxhash.xxh3_64()
        for dataset in datasets:
            for value in islice(self.values(dataset, 0, is_dataset=True), _VALUES_MAX):
                digest.update(value)
        return digest.hexdigest()

    def values(self, value: Any, depth: int, *, is_dataset: bool = False) -> Iterator[bytes]:
        if depth > _DEPTH_MAX:
            return
        if isinstance(value, str):  # a copy of the files in another directory is the same data
            yield ascii((os.path.basename(value) if os.path.isabs(value) else value)[:200]).encode()
        elif isinstance(value, int | float | range | np.number):
            yield str(value).encode()
        elif isinstance(value, torch.Tensor | np.ndarray):
            yield from self._array(value)
        else:
            is_table = _from_hugging_face(value) and hasattr(value, "_indices")
            self.found_table |= is_table
            for item in _rows(value) if is_table and self._by_row else _items(value, is_dataset):
                yield from self.values(item, depth + 1)

    def _array(self, array: Any) -> Iterator[bytes]:
        if isinstance(array, torch.Tensor):
            plain = type(array) is torch.Tensor and array.layout is torch.strided
            if not plain or array.is_meta or array.is_nested or array.is_quantized:
                return
        elif array.dtype.kind not in "biuf":
            return
        self._arrays_left -= 1
        shape = tuple(array.shape)
        yield repr(shape).encode()
        if self._arrays_left >= 0 and (places := probed_places(int(np.prod(shape)))):
            index = tuple(one.tolist() for one in np.unravel_index(places, shape)) if shape else ()
            yield repr(array[index].tolist()).encode()


class _SourceSampler(_Sampler):
    """A sampler that also reads mappings, data frames, and a few bytes of named files."""

    def __init__(self) -> None:
        super().__init__(by_row=True)
        self._files_left = _FILES_MAX

    def values(self, value: Any, depth: int, *, is_dataset: bool = False) -> Iterator[bytes]:
        if depth > _DEPTH_MAX:
            return
        if isinstance(value, str | PurePath):
            yield self._file(str(value))
            value = os.path.basename(value) if isinstance(value, PurePath) else value
        elif isinstance(value, Mapping):
            value = list(islice(value.values(), _ENTRIES))
        elif isinstance(value, np.ndarray) and value.dtype.kind in "OU":
            value = [value.flat[index] for index in probed_places(value.size)]
        elif type(value).__module__.partition(".")[0] == "pandas" and hasattr(value, "iloc"):
            value = value.iloc[probed_places(len(value))].to_numpy().tolist()
        elif isinstance(value, Dataset):  # one of several, as in ConcatDataset
            value = [one for _, one in islice(_sources(value, "", depth), _ENTRIES)]
        yield from super().values(value, depth)

    def _file(self, path: str) -> bytes:
        if (
            self._files_left <= 0
            or len(path) > _PATH_CHARACTERS_MAX
            or not Rules.FILE_IN_SUMMARY.search(path)
        ):
            return b""
        self._files_left -= 1
        try:
            if not os.path.isfile(path):
                return b""
            with open(path, "rb", buffering=0) as file:
                size = os.fstat(file.fileno()).st_size
                parts = (os.pread(file.fileno(), _FILE_BYTES, size * n // 3) for n in range(3))
                return b"".join((str(size).encode(), *parts))
        except OSError, ValueError:
            return b""


def _rows(dataset: Any) -> list[Any]:
    """A few rows of a Hugging Face dataset, without its format or transform."""
    rows = dataset._data if dataset._indices is None else dataset._indices
    return [_row(dataset, index) for index in probed_places(len(rows))]


def _row(dataset: Any, index: int) -> Any:
    row = index if dataset._indices is None else dataset._indices.column(0)[index].as_py()
    return dataset._data.slice(row, 1).to_pylist()


def _items(value: Any, is_dataset: bool) -> list[Any]:
    """What is looked at inside ``value``."""
    if type(value) in (list, tuple):
        return [len(value), *(value[index] for index in probed_places(len(value)))]
    if type(value) in DICTS:
        return list(islice(value.values(), _ENTRIES))
    if _from_hugging_face(value):
        if hasattr(type(value), "to_pylist"):  # an Arrow table
            return [value.slice(row, 1).to_pylist() for row in probed_places(len(value))[::5]]
        return [getattr(value, name, None) for name in ("_indices", "_data")]
    if (is_dataset or isinstance(value, Dataset)) and (size := size_of(value)) is not None:
        attributes: Mapping[str, Any] = getattr(value, "__dict__", {})
        return [size, *(one for _, one in sorted(attributes.items()) if _holds_samples(one, size))]
    return []


def _holds_samples(value: Any, size: int) -> bool:
    """Whether an attribute may hold ``size`` samples, unlike a setting, counter or empty cache."""
    if isinstance(value, torch.Tensor):
        return value.numel() >= size
    if isinstance(value, np.ndarray):
        return value.size >= size
    if type(value) in (list, tuple, range):
        return len(value) >= size or any(_holds_samples(one, size) for one in value[:1])
    return isinstance(value, Dataset) or _from_hugging_face(value)
