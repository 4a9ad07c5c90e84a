"""A digest of a call: the function's code, the values that it refers to, and its arguments.

Equal calls give equal digests in different processes.  Objects are taken apart as pickle would do
it.  Functions and classes of installed libraries count by name, and the script's own by content.
"""

from __future__ import annotations

import copyreg
import functools
import inspect
import json
import os
import sys
import types
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
import xxhash

from ftrain.checkpoint.formats.codec import is_plain
from ftrain.checkpoint.formats.value_types import DICTS
from ftrain.comms.errors import StateError
from ftrain.runtime.script.definitions import (
    class_definition,
    code_definition,
    function_definition,
    is_in_own_file,
    names_used_by,
    packages_imported_by,
)
from ftrain.runtime.script.lazy_imports import resolved

_NUMBERS = frozenset({type(None), bool, int, float, complex})
_PATH_CHARACTERS_MAX = 4096
_READ_NATIVELY = (".safetensors", ".parquet", ".arrow", ".feather", ".h5", ".hdf5", ".model")
_STATS_MAX = 8  # for more names in one directory, listing it is cheaper
# These can read without a trace: by mapping a file, with their own sockets, or only a few bytes.
_READERS = frozenset(
    {"cffi", "ctypes", "cv2", "datasets", "dbm", "duckdb", "faiss", "grpc", "h5py", "lmdb"}
    | {"netCDF4", "polars", "psycopg", "psycopg2", "pyarrow", "pycurl", "ray", "safetensors"}
    | {"sentencepiece", "shelve", "soundfile", "tensorstore"}
    | {"posix.access", "posix.lstat", "posix.stat"}  # imported by name, so they can't be watched
)
_READING_NAMES = frozenset({"from_file", "stdin"})  # of torch, tokenizers and sys
_MEMOIZED = type(functools.cache(int))


class Fingerprint:
    """The ``digest`` of a value, and what its code could read that the digest does not cover.

    Attributes:
        memoized: the ``functools`` caches in it that hold results, with their numbers of hits.

    Raises:
        StateError: a part can't be taken apart, such as an open file or a generator.
    """

    def __init__(self, value: object) -> None:
        self.memoized: dict[Any, int] = {}
        self._texts: set[str] = set()
        self._readers: set[str] = set()
        self._defined: set[str] = set()  # the names of the user's functions
        self._hasher = xxhash.xxh3_128()
        self._seen: dict[int, tuple[int, object]] = {}  # the object is held, so its id stays taken
        try:
            self._add(value)
        except RecursionError:
            raise StateError("it uses a value that is nested too deeply") from None
        self.digest: str = self._hasher.hexdigest()

    @property
    def files(self) -> set[str]:
        """The files that its strings and paths name now."""
        absolute = [text.lstrip("/") for text in self._texts if text.startswith("/")]
        relative = [text for text in self._texts if not text.startswith("/")]
        found = (*_files_named("/", absolute), *_files_named(".", relative))
        return set(map(os.path.abspath, found))

    @property
    def readers(self) -> set[str]:
        """The libraries and functions in it whose reads Python does not see."""
        return self._readers - (self._defined & _READING_NAMES)

    def _write(self, kind: str, data: Any) -> None:
        self._hasher.update(f"{kind} {len(data)}:".encode())
        self._hasher.update(data)

    def _add(self, value: Any) -> None:
        kind = type(value := resolved(value))
        if kind in _NUMBERS or value is Ellipsis:
            self._write("number", repr(value).encode())
        elif kind is str or isinstance(value, PurePath):
            text = str(value)
            self._write(kind.__name__, text.encode(errors="surrogatepass"))
            if 0 < len(text) < _PATH_CHARACTERS_MAX and "\n" not in text:
                self._texts.add(text)
        elif kind in (bytes, bytearray):
            self._write(kind.__name__, value)
        elif kind is tuple:
            self._add_all("tuple", value)
        elif id(value) in self._seen:
            self._write("again", str(self._seen[id(value)][0]).encode())
        else:
            self._seen[id(value)] = len(self._seen), value
            self._add_object(value)

    def _add_all(self, kind: str, values: Any) -> None:
        if set(map(type, values)) <= _NUMBERS:  # long lists of tokens, at C speed
            self._write(kind, repr(values).encode())
            return
        self._write(kind, str(len(values)).encode())
        for value in values:
            self._add(value)

    def _add_object(self, value: Any) -> None:
        kind = type(value)
        if kind is list:
            self._add_all("list", value)
        elif kind in (*DICTS, types.MappingProxyType):
            self._add_all("dict", [part for item in value.items() for part in item])
        elif kind in (set, frozenset):  # their order differs between processes
            members = [Fingerprint(member) for member in value]
            for member in members:
                self.memoized |= member.memoized
                self._texts |= member._texts
                self._readers |= member.readers
            self._write("set", "".join(sorted(member.digest for member in members)).encode())
        elif kind in (torch.Tensor, torch.nn.Parameter) and is_plain(value):
            flat = value.detach().cpu().resolve_conj().resolve_neg().flatten()
            copy = torch.empty_like(flat, memory_format=torch.contiguous_format).copy_(flat)
            self._write(f"{value.dtype} {value.shape}", copy.view(torch.uint8).numpy())
        elif isinstance(value, np.ndarray) and kind is not np.ma.MaskedArray and _is_raw(value):
            data = np.ascontiguousarray(value).reshape(-1).view(np.uint8)
            self._write(f"{value.dtype} {value.shape}", data)
        elif _package(kind) in _READERS and not callable(value):  # data, such as an Arrow table
            readers = set(self._readers)
            self._add_all("object", _parts(value))
            self._readers = readers
        else:
            self._note_hidden_reads(value)
            self._add_all("object", _parts(value))

    def _note_hidden_reads(self, value: Any) -> None:
        if isinstance(value, types.FunctionType) and is_in_own_file(value):
            self._defined.add(value.__name__)
        self._readers |= hidden_readers(value)
        is_memoized = isinstance(value, _MEMOIZED) and value.cache_info().currsize
        if is_memoized and _package(value) not in sys.stdlib_module_names:
            self.memoized[value] = value.cache_info().hits


def hidden_readers(value: Any) -> set[str]:
    """The libraries and functions with unseen reads that a value is, or that its own code names."""
    if isinstance(value, types.FunctionType) and is_in_own_file(value):
        return (names_used_by(value) & _READING_NAMES) | (packages_imported_by(value) & _READERS)
    if isinstance(value, type | types.ModuleType) or inspect.isroutine(value):
        package = _package(value)
        return {package, f"{package}.{getattr(value, '__name__', '')}"} & _READERS
    return set()


def _package(value: Any) -> str:
    name = getattr(value, "__name__" if isinstance(value, types.ModuleType) else "__module__", "")
    return str(name).partition(".")[0]


def _files_named(directory: str, paths: Iterable[str]) -> Iterator[str]:
    """The files among relative paths, and in their directories those that native code reads.

    Most strings are no paths, so the file system is asked per directory, not per string.
    """
    below = defaultdict(list)
    for path in paths:
        name, _, rest = path.partition("/")
        below[name].append(rest.lstrip("/"))
    names = set(below) - {""}
    if "" in below or len(names) > _STATS_MAX:
        with suppress(OSError):
            listed = os.listdir(directory)
            names &= {".", "..", *listed}
            for name in listed if "" in below else ():
                if name.endswith(_READ_NATIVELY):
                    yield os.path.join(directory, name)
    for name in names:
        if os.path.isdir(path := os.path.join(directory, name)):
            yield from _files_named(path, below[name])
        elif "" in below[name] and os.path.isfile(path):
            yield path


def _is_raw(array: np.ndarray[Any, Any]) -> bool:
    return not array.dtype.hasobject and array.itemsize > 0


def _parts(value: Any) -> list[object]:
    """What determines the behaviour of an object."""
    if isinstance(value, types.FunctionType):
        return function_definition(value)
    if isinstance(value, types.CodeType):
        return code_definition(value)
    if isinstance(value, types.ModuleType):
        return [value.__name__]
    if isinstance(value, type):
        return class_definition(value)
    if isinstance(value, types.MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, staticmethod | classmethod):
        return [value.__func__]
    if isinstance(value, property):
        return [value.fget, value.fset]
    if isinstance(value, functools.cached_property):
        return [value.func]
    tokenizers = sys.modules.get("transformers.tokenization_utils_base")
    if tokenizers and isinstance(value, tokenizers.PreTrainedTokenizerBase) and value.is_fast:
        return _tokenizer_parts(value)
    return _reduced(value)


def _reduced(value: Any) -> list[object]:
    kind = type(value)
    reduce = copyreg.dispatch_table.get(kind)
    try:
        parts = reduce(value) if reduce else value.__reduce_ex__(4)
    except Exception:  # anybody's code
        raise StateError(
            f"it uses a {kind.__module__}.{kind.__qualname__}, in which a change can't be noticed"
        ) from None
    if isinstance(parts, str):  # a global, such as a function under lru_cache
        return [getattr(value, "__module__", ""), parts, getattr(value, "__wrapped__", None)]
    return [list(part) if isinstance(part, Iterator) else part for part in parts]


def _tokenizer_parts(tokenizer: Any) -> list[object]:
    """A tokenizer's state, without the truncation and padding, which each call sets anew."""
    backend = json.loads(tokenizer.backend_tokenizer.to_str())
    backend.update(truncation=None, padding=None)
    settings = {
        key: value
        for key, value in vars(tokenizer).items()
        if value is not tokenizer.backend_tokenizer and key != "deprecation_warnings"
    }
    return [type(tokenizer), json.dumps(backend).encode(), settings]
