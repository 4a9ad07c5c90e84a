"""Hashes the content of datasets, so that relaunching a finished run can detect changed data.

The digest covers arrays, tables, Python values and the files that the datasets name.  It depends on
content, not on where or how that is stored.  None of the user's code runs.

Some content is *left out*: it is not hashed, and the result describes it for the user.  Only sizes
and names decide what is left out.  If time runs out or a read fails, there is no digest at all.
"""

from __future__ import annotations

import dataclasses
import glob
import io
import os
import re
import sys
import time
from collections import UserDict, UserList, defaultdict, deque
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from enum import Enum
from pathlib import PurePath
from types import MemberDescriptorType, SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import torch
import xxhash
from torch.utils.data import Dataset, IterableDataset

from ftrain.checkpoint.formats.value_types import dict_base
from ftrain.runtime.script.guesses import Rules

_BYTES_MAX = 10**9  # of arrays and text, of tables, and of files, each
_VALUES_MAX = 500_000  # Python objects
# A list of numbers is read quickly, so this many of them count as one Python object.
_NUMBERS_PER_VALUE = 16
_FILES_MAX = 20_000
_PIECE_BYTES = 8 << 20
_DEPTH_MAX = 32
_PATH_CHARACTERS_MAX = 1024
_SETTING_ENTRIES_MAX = 4  # as in a shape, or a mean for each color
_NUMBERS = frozenset({int, float, bool, complex, type(None)})
_UNFOUND = "the files that the dataset names, which were not found here"


@dataclasses.dataclass(frozen=True, slots=True)
class Content:
    """The hash of the datasets' content, and a text for the user about what was not hashed."""

    digest: str  # empty if nothing can be relied on
    uncompared: str  # completes "not compared: ..."; empty if the digest covers everything


def digest_content(datasets: Sequence[Any], budget_s: float = 3.0) -> Content:
    """Hashes the content of ``datasets``, and returns the result.  It never raises.

    The result's ``digest`` is "" if reading fails, takes over ``budget_s`` seconds, or meets too
    large a table or folder.  Its ``uncompared`` tells the user what was not hashed.
    """
    reader = _Reader(budget_s)
    try:
        for dataset in datasets:
            if dataset is not None:
                reader.add(dataset)
        return reader.finish()
    except _NoDigestError as error:
        return Content("", str(error))
    except Exception as error:  # any library's error; the run does not depend on this comparison
        return Content("", f"the dataset (reading it raised {type(error).__name__})")


class _NoDigestError(Exception):
    """Raised to give up hashing altogether, for example when time runs out.

    A digest of only the part read so far would depend on the machine or on how the data is stored.
    The message tells the user what was not compared.
    """


class _Reader:
    """Walks through datasets and feeds their content into one hash.

    Files are read last, when their total size is known.
    """

    def __init__(self, budget_s: float) -> None:
        self._budget_s = budget_s
        self._deadline = time.monotonic() + budget_s
        self._hash = xxhash.xxh3_128()
        self._bytes_left = _BYTES_MAX
        self._table_bytes_left = _BYTES_MAX
        self._values_left = _VALUES_MAX
        self._files: list[str | bytes] = []  # a path, or the digest of a file inside a table
        self._sizes: dict[str, int] = {}
        self._ancestors: list[int] = []
        self._sources = 0  # how many things were met that may hold samples
        self._has_read_folder = False
        self._uncompared: dict[str, None] = {}

    def add(self, value: Any, name: str = "") -> None:
        """Hashes ``value`` and, recursively, what it contains.

        ``name`` is the attribute that holds the value, or "".  It helps to decide whether a string
        is a path or a URL.
        """
        kind = type(value)
        if kind in _NUMBERS:
            self._hash.update(_encoded(value))
        elif issubclass(kind, str):
            self._string(str.__str__(value), name)
        elif id(value) in self._ancestors:
            self._put("cycle")
        elif len(self._ancestors) > _DEPTH_MAX:
            self._leave_out("the dataset's deeply nested objects")
        else:
            self._check_time()
            self._ancestors.append(id(value))
            self._compound(value, kind, name)
            self._ancestors.pop()

    def finish(self) -> Content:
        """Hashes the files that the datasets name, and returns the digest with what was left out.

        If the files are too many or too large in total, the contents of all of them are left out.
        """
        size = sum(self._sizes.values())
        if len(self._sizes) > _FILES_MAX:
            self._leave_out(f"the dataset's files (more than {_FILES_MAX:,})")
        elif size > _BYTES_MAX:
            self._leave_out(f"the dataset's files ({size / 1e9:.1f} GB)")
        else:
            digests = {path: self._read_file(path) for path in self._sizes}
            for file in self._files:
                self._hash.update(digests[file] if isinstance(file, str) else file)
        # File names that were not found are taken to be relative to a folder that was read.
        if self._has_read_folder:
            self._uncompared.pop(_UNFOUND, None)
        return Content(self._hash.hexdigest(), " and ".join(list(self._uncompared)[:3]))

    def _check_time(self) -> None:
        if time.monotonic() >= self._deadline:
            raise _NoDigestError(f"the dataset (reading it takes over {self._budget_s:g} s)")

    def _put(self, text: str) -> None:
        self._hash.update(f"{len(text)}:{text}".encode(errors="surrogatepass"))

    def _leave_out(self, what: str) -> None:
        self._sources += 1
        self._uncompared[what] = None

    def _afford(self, *, values: int = 0, size: int = 0) -> bool:
        """Returns whether ``values`` more Python objects and ``size`` more bytes may be hashed.

        If so, it subtracts them from the remaining limits.  If not, it notes that content is left
        out.
        """
        if values > self._values_left:
            self._leave_out("the dataset's Python objects (too many)")
        elif size > self._bytes_left:
            self._leave_out(f"the dataset's arrays and text (over {_BYTES_MAX / 1e9:g} GB)")
        else:
            self._values_left -= values
            self._bytes_left -= size
            return True
        return False

    def _count_source(self, entries: int) -> None:
        self._sources += entries > _SETTING_ENTRIES_MAX

    def _compound(self, value: Any, kind: type, name: str) -> None:
        # The methods of the base classes are called, because a subclass's are the user's code.
        if kind is list or kind is tuple:
            self._sequence(value, name)
        elif mapping := dict_base(value):
            self._mapping(mapping.items(value))
        elif issubclass(kind, np.ndarray | np.generic):
            self._array(np.asarray(value), name)
        elif kind is torch.Tensor or kind is torch.nn.Parameter:
            self._array(value.detach(), name)
        elif issubclass(kind, UserDict | UserList):
            self.add(_attributes(value)["data"], name)
        elif issubclass(kind, PurePath):
            self._path(PurePath.__str__(value), name)
        elif kind is bytes or kind is bytearray:
            self._array(np.frombuffer(value, np.uint8), name)
        elif kind is set or kind is frozenset:
            self._mapping(dict.fromkeys(value).items())
        elif issubclass(kind, Enum):
            self.add(value._value_)
        elif kind is range or kind.__module__ in ("datetime", "decimal", "fractions"):
            self._sources += kind is range
            self._put(str(value))
        elif base := next((one for one in (list, tuple, deque) if issubclass(kind, one)), None):
            self._sequence(list(base.__iter__(value)), name)
        else:
            self._object(value, kind, name)

    def _sequence(self, items: Sequence[Any], name: str) -> None:
        self._put(f"list {len(items)}")
        self._count_source(len(items))
        if not self._afford(values=len(items) // _NUMBERS_PER_VALUE):
            return
        if _NUMBERS.issuperset(map(type, items)):
            step = _PIECE_BYTES // 64
            for start in range(0, len(items), step):
                self._hash.update(_encoded(list(items[start : start + step])))
        elif self._afford(values=len(items)):
            before = self._values_left
            for number, item in enumerate(items):
                if number == 100:  # give up early if the first items show that the rest cannot fit
                    expected = (before - self._values_left) * (len(items) - number) // number
                    if expected > 2 * self._values_left and not self._afford(values=expected):
                        return
                self.add(item, name)

    def _mapping(self, items: Collection[tuple[Any, Any]]) -> None:
        self._put(f"dict {len(items)}")
        self._count_source(len(items))
        if not self._afford(values=2 * len(items)):
            return
        # Sorted, because a dict that was built from a set has another order in each process.
        if all(type(key) is str for key, _ in items):
            ordered = sorted(items)
        elif all(_is_plain(key) for key, _ in items):
            ordered = sorted(items, key=lambda item: repr(item[0]))
        else:
            self._leave_out("the dataset's sets or dicts of objects")
            return
        for key, item in ordered:
            self.add(key)
            self.add(item)

    def _array(self, array: Any, name: str) -> None:
        is_tensor = isinstance(array, torch.Tensor)
        if is_tensor and (
            array.layout != torch.strided or array.is_meta or array.is_nested or array.is_quantized
        ):
            self._leave_out("the dataset's sparse or special tensors")
            return
        entries = array.numel() if is_tensor else array.size
        self._count_source(entries)
        self._put(str(tuple(array.shape)))
        if not is_tensor and array.dtype.names:  # the padding between fields is arbitrary
            self._mapping([(field, array[field]) for field in array.dtype.names])
        elif not is_tensor and array.dtype.kind in "OUT":
            if self._afford(values=entries):
                for item in array.flat:
                    self.add(item, name)
        elif entries and self._afford(size=array.nbytes):
            self._put(str(array.dtype))
            for piece in _pieces(array):
                self._check_time()
                self._hash.update(piece)

    def _object(self, value: Any, kind: type, name: str) -> None:
        library = kind.__module__.partition(".")[0]
        attributes = _attributes(value)
        is_dataset = Dataset in kind.__mro__ or hasattr(kind, "__getitem__")
        is_stream = IterableDataset in kind.__mro__ or hasattr(kind, "__next__")
        if _is_a(kind, "datasets.arrow_dataset", "Dataset"):
            indices = attributes["_indices"]
            self._table(attributes["_data"].table, None if indices is None else indices.column(0))
        elif library == "pyarrow" and kind.__name__.endswith(("Table", "RecordBatch", "Array")):
            columns = value if hasattr(kind, "schema") else {"": value}
            self._table(sys.modules["pyarrow"].table(columns), None)
        elif library == "pandas":
            self._pandas(value, name)
        elif kind in (io.TextIOWrapper, io.BufferedReader) and isinstance(value.name, str):
            if getattr(value, "mode", "r").startswith("r"):
                self._path(value.name, name)
        elif _is_tool(value, is_dataset):
            pass  # tokenizers and transforms are compared with the program
        elif _is_users(kind) or (Dataset in kind.__mro__ and (library == "torch" or not is_stream)):
            # A library's stream is not entered: it keeps its position and connections there.
            before = self._sources
            self._fields(attributes, is_record=not is_dataset and len(self._ancestors) > 1)
            if self._sources == before and (is_dataset or len(self._ancestors) == 1):
                verb = "stream yields" if is_stream else "dataset computes or fetches"
                self._leave_out(f"the samples that the {verb}")
        elif is_stream:
            self._leave_out("the samples that the stream yields")
        else:
            self._leave_out(f"what the dataset's {library}.{kind.__name__} holds")

    def _fields(self, attributes: dict[str, Any], *, is_record: bool) -> None:
        """Hashes those of an object's ``attributes`` that seem to be data.

        - For a dataset, it skips caches, tokenizers, transforms, most settings, and facts about the
          process, such as ``rank``.
        - For one sample or another object inside a dataset (``is_record``), it hashes everything,
          except that an attribute named like a path is skipped if it does not seem to name data.
        """
        if issubclass(type(attributes.get("data")), np.ndarray | torch.Tensor):
            attributes.pop("root", None)  # torchvision's download folder, which datasets share
        if not self._afford(values=2 * len(attributes)):
            return
        for name, value in sorted(attributes.items()):
            kind = type(value)
            is_text = issubclass(kind, str | PurePath)
            if is_record and not (is_text and Rules.PLACE_ATTRIBUTE.search(name)):
                self._put(name)
                self.add(value)
            elif is_text:
                self._text_field(name, value)
            elif kind in _NUMBERS or issubclass(kind, np.generic):
                if value is not None and not Rules.PROCESS_ATTRIBUTE.search(name):
                    self._put(name)
                    self.add(value)
            elif Rules.SETTINGS_ATTRIBUTE.search(name):
                self._settings(value)
            elif Rules.CACHE_ATTRIBUTE.search(name):
                # A cache is not hashed, because it fills as samples are read.
                if kind not in (dict, list) or value:
                    self._leave_out(f"the dataset's attribute {name}")
            elif not _is_tool(value, hasattr(kind, "__getitem__")):
                self._put(name)
                self.add(value, name)

    def _text_field(self, name: str, value: Any) -> None:
        """Hashes ``value``, the string or path in the attribute ``name``, or the files it names.

        It skips URLs, paths to logs, outputs or other non-data, and facts about the process, such
        as a host name.  A skipped value that may still name data is noted as left out.

        Whether a file exists plays no part in skipping, because the run itself may create the file.
        """
        is_string = issubclass(type(value), str)
        text = str.__str__(value) if is_string else PurePath.__str__(value)
        is_place = (
            not is_string or Rules.PLACE_ATTRIBUTE.search(name) or Rules.ABSOLUTE_PATH.match(text)
        )
        is_data = Rules.DATA_ATTRIBUTE.search(name) or Rules.DATA_FILE.search(text[-12:])
        if Rules.LOG_FILE.search(text[-4:]) or (
            Rules.PROCESS_ATTRIBUTE.search(name) and not is_place
        ):
            return
        if Rules.WRITTEN_PLACE.search(name):
            if is_data and not Rules.LOG_ATTRIBUTE.search(name):  # as in cache_file="tokens.npy"
                self._leave_out(f"what the dataset's attribute {name} names")
        elif Rules.URL_ATTRIBUTE.search(name) or _is_url(text):
            self._leave_out(f"the data at the address in the dataset's attribute {name}")
        elif is_place and not is_data:
            self._leave_out(f"what the dataset's attribute {name} names")
        else:
            self._put(name)
            self.add(value, name)

    def _pandas(self, value: Any, name: str) -> None:
        pandas = sys.modules["pandas"]
        if isinstance(value, pandas.DataFrame):
            self._pandas(value.index, "")
            for label, column in value.items():
                self.add(label)
                self._pandas(column.array, "")
        elif isinstance(value, pandas.Series):
            self._pandas(value.index, "")
            self._pandas(value.array, name)
        elif isinstance(value, pandas.RangeIndex):
            self._put(str(range(value.start, value.stop, value.step)))
        elif isinstance(value, pandas.arrays.ArrowExtensionArray):
            self.add(value.__arrow_array__())
        elif pandas.api.types.is_scalar(value):
            self._put(str(value))
        elif len(value) > _BYTES_MAX // 8:
            # Converting the values to a NumPy array may copy them.
            self._leave_out("the dataset's data frame (too long)")
        else:
            self._array(np.asarray(value), name)

    def _settings(self, settings: Any) -> None:
        """Hashes the entries of a dataset's configuration object that name data, such as a path.

        Other entries are skipped, because ftrain compares them with the rest of the program.
        """
        base = dict_base(settings)
        entries = dict(base.items(settings)) if base else _attributes(settings)
        for name in sorted(name for name in entries if type(name) is str):
            value = entries[name]
            if Rules.DATA_ATTRIBUTE.search(name) and issubclass(type(value), str | PurePath):
                self._text_field(name, value)

    def _table(self, table: Any, indices: Any) -> None:
        """Hashes an Arrow table's rows, and queues any files that its columns name for hashing.

        ``indices`` selects and orders the rows; None means all.  Raises ``_NoDigestError`` if time
        runs out, or if all tables so far together exceed the size limit.
        """
        rows = len(table if indices is None else indices)
        self._sources += 1
        self._put(f"table {rows}")
        head = table.slice(0, 1000)
        row_bytes = max(1, head.nbytes // max(1, len(head)))
        self._table_bytes_left -= rows * row_bytes
        # The size estimate depends on the storage layout, so it must not decide what a digest
        # covers.  Over the limit there is no digest at all.
        if self._table_bytes_left < 0:
            size = _BYTES_MAX - self._table_bytes_left
            raise _NoDigestError(f"the dataset's rows (about {size / 1e9:.1f} GB)")
        columns = _Columns()
        for piece in _row_groups(table, indices, max(1, _PIECE_BYTES // row_bytes)):
            self._check_time()
            if piece is not None:
                for name, column in zip(piece.column_names, piece.columns, strict=True):
                    columns.add(column.combine_chunks(), repr(name))
        for key, stream in sorted(columns.streams.items()):
            self._put(key + stream.hexdigest())
        for _, files in sorted(columns.files.items()):
            for file in files:
                if isinstance(file, bytes):
                    self._put("file")
                    self._files.append(file)
                else:
                    self._path(file, "")

    def _string(self, text: str, name: str) -> None:
        if name and Rules.URL_ATTRIBUTE.search(name):
            self._leave_out(f"the data at the addresses in the dataset's attribute {name}")
        if len(text) > _PATH_CHARACTERS_MAX:
            self._sources += 1
            if self._afford(size=len(text)):
                for start in range(0, len(text), _PIECE_BYTES):
                    self._check_time()
                    self._put(text[start : start + _PIECE_BYTES])
        elif _may_be_path(text) or (name and Rules.PLACE_ATTRIBUTE.search(name)):
            self._path(text, name)
        else:
            self._put(text)

    def _path(self, path: str, name: str) -> None:
        """Queues the file, folder or glob matches at ``path``, for :meth:`finish` to hash.

        If nothing is found there, it hashes the text of ``path``.  If that looks like a path to
        data, it also notes the missing files as left out.  ``name`` is the name of the attribute
        that holds the path, or "".
        """
        self._check_time()
        place = os.path.expanduser(path) if path.startswith("~/") else path
        is_named_so = Rules.PLACE_ATTRIBUTE.search(name)
        if len(self._sizes) > _FILES_MAX or os.path.isfile(place):
            self._file(place)
        elif os.path.isdir(place):
            self._folder(place)
        elif is_named_so and "*" in path and (matches := sorted(glob.glob(place))):
            for match in matches:
                self._path(match, name)
        elif is_named_so or (Rules.DATA_FILE.search(path) and len(path.split()) == 1):
            self._put(os.path.basename(path) if os.path.isabs(path) else path)
            self._leave_out("the files at the dataset's URLs" if _is_url(path) else _UNFOUND)
        else:
            self._put(path)

    def _file(self, path: str) -> None:
        self._sources += 1
        self._put("file")
        if len(self._sizes) <= _FILES_MAX:
            path = os.path.abspath(path)
            self._files.append(path)
            self._sizes[path] = os.path.getsize(path)

    def _folder(self, path: str) -> None:
        """Queues the files in the folder ``path`` and its subfolders, for :meth:`finish` to hash.

        It leaves out the whole folder if the working directory is in it or equal to it.  It also
        leaves out subfolders whose names suggest that a run writes to them.
        """
        if PurePath(os.getcwd()).is_relative_to(os.path.realpath(path)):
            self._leave_out(f"the files in {path}")
            return
        self._has_read_folder = True
        pending = [""]
        while pending and len(self._sizes) <= _FILES_MAX:
            inner = pending.pop()
            for entry in self._list(os.path.join(path, inner)):
                self._check_time()
                relative = os.path.join(inner, entry.name)
                if entry.is_file():
                    self._put(relative)
                    self._file(entry.path)
                elif entry.is_dir() and not Rules.WRITTEN_PLACE.match(entry.name):
                    pending.append(relative)
                else:
                    self._leave_out(f"the files in {entry.path}")

    def _list(self, folder: str) -> list[os.DirEntry[str]]:
        entries = []
        with os.scandir(folder) as found:
            for entry in found:
                self._check_time()
                if not Rules.NO_DATA_FILE.search(entry.name):
                    entries.append(entry)
                if len(entries) > _FILES_MAX:
                    raise _NoDigestError(f"the dataset's files (more than {_FILES_MAX:,})")
        return sorted(entries, key=lambda entry: entry.name)

    def _read_file(self, path: str) -> bytes:
        digest = xxhash.xxh3_128()
        with open(path, "rb") as file:
            for _ in range(0, self._sizes[path], _PIECE_BYTES):
                self._check_time()
                digest.update(file.read(min(self._sizes[path], _PIECE_BYTES)))
        return digest.digest()


class _Columns:
    """Hashes the columns of an Arrow table, a group of rows at a time.

    A column's values, lengths and nulls each have their own running hash in ``streams``, so the
    result does not depend on how the rows are grouped.  For columns that refer to files, ``files``
    collects the paths, or the digests of embedded files.
    """

    def __init__(self) -> None:
        self.streams: dict[str, xxhash.xxh3_128] = defaultdict(xxhash.xxh3_128)
        self.files: dict[str, list[str | bytes]] = defaultdict(list)
        self._holds_paths: dict[str, bool] = {}

    def add(self, array: Any, key: str) -> None:
        """Hashes ``array``, the next rows of the column or nested field that ``key`` names."""
        arrow = sys.modules["pyarrow"]
        if isinstance(array, arrow.ExtensionArray):
            array = array.storage
        if isinstance(array, arrow.DictionaryArray):
            array = array.dictionary_decode()
        if isinstance(array, arrow.MapArray):
            array = array.cast(arrow.list_(array.type.field(0)))
        if array.null_count:
            self._numbers(f"{key} valid", array.is_valid().to_numpy(zero_copy_only=False))
            array = array.drop_null()
        elif len(array):
            self._numbers(f"{key} valid", np.ones(len(array), bool))
        if not len(array):
            return
        if isinstance(array, arrow.StructArray):
            self._struct(array, key)
        elif array.type.num_fields:  # a list
            self._numbers(f"{key} lengths", array.value_lengths().to_numpy().astype(np.int64))
            self.add(array.flatten(), f"{key}[]")
        elif arrow.types.is_primitive(array.type) and not arrow.types.is_time(array.type):
            self._numbers(f"{key} {array.type}", array.to_numpy(zero_copy_only=False))
        elif "binary" in str(array.type):
            self._bytes(array.cast(arrow.large_binary()), key)
        else:
            self._strings(array.cast(arrow.large_string()), key)

    def _struct(self, array: Any, key: str) -> None:
        fields = dict(zip((field.name for field in array.type), array.flatten(), strict=True))
        if set(fields) != {"bytes", "path"}:
            for name, field in fields.items():
                self.add(field, f"{key}.{name!r}")
            return
        # An image or a sound.  Saving the dataset replaces the path by the file's bytes.
        for data, path in zip(fields["bytes"].to_pylist(), fields["path"].to_pylist(), strict=True):
            self.files[key].append((path or "") if data is None else xxhash.xxh3_128_digest(data))

    def _strings(self, array: Any, key: str) -> None:
        if key not in self._holds_paths:
            first = array[0].as_py()
            is_path = len(first) <= _PATH_CHARACTERS_MAX and _may_be_path(first)
            is_path = is_path and (len(first.split()) == 1 or os.path.isfile(first))
            self._holds_paths[key] = is_path and not _is_url(first)
        if self._holds_paths[key]:
            self.files[key] += array.to_pylist()
        else:
            self._bytes(array, key)

    def _bytes(self, array: Any, key: str) -> None:
        _, offsets, data = array.buffers()
        ends = np.frombuffer(offsets, np.int64, len(array) + 1, array.offset * 8)
        self._numbers(f"{key} lengths", np.diff(ends))
        self.streams[key].update(memoryview(data or b"")[ends[0] : ends[-1]])

    def _numbers(self, key: str, numbers: Any) -> None:
        self.streams[key].update(numbers.view(np.uint8))


def _row_groups(table: Any, indices: Any, rows: int) -> Iterator[Any]:
    """Yields the rows of the Arrow ``table`` as smaller tables of at most ``rows`` rows each.

    ``indices``, unless it is None, selects and orders the rows.  Gathering those can be slow, so
    the generator then also yields None between tables, to let the caller check its deadline.
    """
    if indices is None:
        yield from (table.slice(start, rows) for start in range(0, len(table), rows))
        return
    # Table.take would first join all chunks, which copies the whole table.
    batches = table.to_batches()
    starts = np.cumsum([0, *map(len, batches)])
    for start in range(0, len(indices), rows):
        wanted = indices.slice(start, rows).to_numpy().astype(np.int64)
        ascending, order = np.unique(wanted, return_inverse=True)
        bounds = np.searchsorted(ascending, starts)
        parts = []
        for number in np.flatnonzero(np.diff(bounds)):
            inside = ascending[bounds[number] : bounds[number + 1]] - starts[number]
            parts.append(batches[number].take(inside))
            yield None
        yield type(table).from_batches(parts).take(order)


def _pieces(array: Any) -> Iterator[Any]:
    """Yields the bytes of an array or tensor in row-major order, in pieces of about 8 MB at most.

    Only one piece is copied at a time.
    """
    if array.nbytes > _PIECE_BYTES and array.ndim:
        rows = _PIECE_BYTES * len(array) // array.nbytes
        for start in range(0, len(array), max(1, rows)):
            yield from _pieces(array[start : start + rows] if rows else array[start, ...])
    elif isinstance(array, torch.Tensor):
        flat = array.cpu().resolve_conj().resolve_neg().contiguous()
        yield flat.as_strided((flat.numel(),), (1,)).view(torch.uint8).numpy()
    else:
        yield np.ascontiguousarray(array).reshape(-1).view(np.uint8)


def _attributes(value: Any) -> dict[str, Any]:
    """What an object stores in its dict and slots, without running its properties."""
    found = {}
    with suppress(AttributeError):
        found.update(object.__getattribute__(value, "__dict__"))
    for kind in type(value).__mro__:
        for name, slot in vars(kind).items() if "__slots__" in vars(kind) else ():
            if type(slot) is MemberDescriptorType:
                with suppress(AttributeError):  # not assigned yet
                    found[name] = slot.__get__(value)
    return found


def _is_a(kind: type, module: str, name: str) -> bool:
    return any((base.__module__, base.__name__) == (module, name) for base in kind.__mro__)


def _is_tool(value: Any, is_dataset: bool) -> bool:
    kind = type(value)
    if issubclass(kind, torch.nn.Module) or Rules.TOOL_CLASS.match(
        f"{kind.__module__}.{kind.__name__}"
    ):
        return True
    # A callable with a ``close`` method may be a database connection, which holds data.
    return callable(value) and not is_dataset and not hasattr(kind, "close")


def _is_users(kind: type) -> bool:
    """Whether ``kind`` is a dataclass, a ``SimpleNamespace``, or a class from the user's own code.

    The attributes of such objects are hashed.  A library's object may be only a handle to its data.
    """
    if kind is SimpleNamespace or dataclasses.is_dataclass(kind):
        return True
    file = getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
    is_standard = kind.__module__.partition(".")[0] in sys.stdlib_module_names
    return not is_standard and "-packages/" not in file


def _is_plain(key: Any) -> bool:
    """Whether the ``repr`` of a key is the same in every process."""
    if type(key) is tuple:
        return all(map(_is_plain, key))
    return type(key) in _NUMBERS or issubclass(type(key), str | bytes | PurePath | np.generic)


def _is_url(value: Any) -> bool:
    return type(value) is str and re.match(r"[\w+]+://", value) is not None


def _may_be_path(text: str) -> bool:
    return bool(
        ("." in text and Rules.DATA_FILE.search(text[-12:])) or Rules.ABSOLUTE_PATH.match(text)
    )


def _encoded(numbers: Any) -> bytes:
    """Returns the bytes to hash for a number or a list of numbers."""
    try:
        return msgspec.msgpack.encode(numbers)
    except OverflowError, TypeError:  # a huge integer, or a complex number
        return repr(numbers).encode()
