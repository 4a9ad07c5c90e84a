"""Describes a training's settings and code, so that two launches can be compared.

A *description* maps dotted names to short texts, and is equal in every process with the same
settings. A text is a plain value, a digest, the marker of a withheld string, or ``UNKNOWN`` for a
value that must not be compared, such as the current time or a job id. A value *counts* if it is
part of the description. A *harmless* setting is one whose name shows that it can't change the
trained weights, and it does not count.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import os
import re
import socket
import time
from argparse import Namespace
from collections import UserDict
from collections.abc import Collection, Iterable, Mapping
from enum import Enum
from itertools import islice
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
import xxhash
from torch.utils.data import Dataset, Sampler

from ftrain.checkpoint.formats.codec import is_plain
from ftrain.checkpoint.scatter import memory_at
from ftrain.comms.environment import variable
from ftrain.runtime.extensions.experiment.differences import ARRAY, DIGEST, UNKNOWN
from ftrain.runtime.extensions.experiment.records import withheld_setting
from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.flow.callees import optimizes
from ftrain.runtime.script.flow.code_digest import Code, Read, code_of
from ftrain.runtime.script.functions import closure_of, globals_of_function
from ftrain.runtime.script.generated import job_ids, without_job_ids, without_times
from ftrain.runtime.script.guesses import Rules, is_harmless, is_near_now, words
from ftrain.runtime.script.modules import globals_of, is_scripts
from ftrain.runtime.script.objects import (
    MODULE_ATTRIBUTES,
    attributes,
    class_members,
    classes,
    defines,
    is_loader,
    module_of,
    packages_of,
    written_members,
)
from ftrain.runtime.script.source import definitions_of
from ftrain.runtime.script.syntax import nodes_in
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.values.samples import has_memory
from ftrain.runtime.state.values.walker import Walker

_NAMES_MAX = 4096
# The width is that of a mapping or an object with a name for each part.  The totals are for the
# long sequences and the arrays that one description reads in full.
_BUDGET = Budget(depth=6, width=512, items=1 << 20, nbytes=1 << 30)
# In a sequence of up to this many items, each item can get a name of its own.
_ITEMS_MAX = 16
# This many items are sampled for the digest of a larger sequence or mapping.
_SAMPLE_MAX = 1024
_SHOWN_MAX = 28  # characters
_ARRAY_BUDGET = Budget(items=4, nbytes=1 << 16, elements=64)
_ITEMS_PER_PART = 8  # an array or a container in a long sequence takes as long as so many numbers
_COPY_BYTES_MAX = 1 << 24
_RECORDS = (Namespace, SimpleNamespace, Sampler, torch.optim.lr_scheduler.LRScheduler)
_ABSENT = object()


@dataclasses.dataclass(frozen=True, slots=True)
class Settings:
    """Makes :meth:`Description.add` describe the attributes of ``owner``, whatever its class is.

    Without this wrapper, most objects of a library are described only by their class's name.
    """

    owner: object
    without: Collection[str] = ()  # names of attributes
    skipped: Collection[object] = ()  # objects that don't count, wherever they are found


class Description:
    """Builds a description: the ``add`` methods collect values, and :meth:`texts` returns it.

    A function of the script is described by a digest of its code, and by the variables that it
    reads.

    Args:
        output: the trainer's output folder. Paths inside it are not compared.
        selects: whether evaluations decide when the trainer stops or which weights it keeps. If so,
            the settings and functions for evaluation count too.
        skipped: the ids of objects that don't count.
        shows_text: whether short strings get markers instead of digests, so that the owner's
            terminal can show them.
        reads_code: False leaves out the script's functions, whose files are slow to parse.
        released: whether to describe values as version 0.5.0 did, to compare with its records.
    """

    def __init__(
        self,
        output: str = "",
        *,
        selects: bool = False,
        skipped: Iterable[int] = (),
        shows_text: bool = False,
        reads_code: bool = True,
        released: bool = False,
    ) -> None:
        self.shows_text = shows_text
        self.reads_arrays = True
        self.code_prefix = ""  # begins the names of code, and of the variables that code reads
        self.reads: dict[str, tuple[str, Read]] = {}  # by name: the module whose code reads it
        self._output = output
        self._selects = selects
        self._reads_code = reads_code
        self._released = released
        self._job_ids = (
            [] if released else [one for one in job_ids() if len(one) >= Rules.JOB_ID_LENGTH_MIN]
        )
        self._left = _BUDGET.copy()
        self._seen = set(skipped)
        self._alive: list[object] = []  # so that no other object gets an id that was seen
        self._texts: dict[str, list[str]] = {}
        self._arrays: list[tuple[str, Any]] = []
        self._folders: dict[str, str] = {}
        self._written: dict[type, set[str]] = {}

    def texts(self) -> dict[str, str]:
        """Returns the description: a dict with one text for each name that was added.

        If a name was given different texts, it gets one digest of them all, or ``UNKNOWN`` if that
        is among them. Arrays that could not be hashed when they were added get the digest of a
        sample now, which waits for the GPU if an array is on one.
        """
        arrays, self._arrays = self._arrays, []
        readings = Walker((), _ARRAY_BUDGET).of_each(one for _, one in arrays) if arrays else []
        for (name, _), reading in zip(arrays, readings, strict=True):
            self.add_text(name, f"{ARRAY}{reading.digest:x}")
        return {_printable(n): withheld_setting(_merged(texts)) for n, texts in self._texts.items()}

    def add_text(self, name: str, text: str) -> None:
        """Adds ``text`` under ``name``, and keeps any texts that the name already has.

        For example, ``Dropout.p`` gets a text from each dropout layer. Once the description has
        ``_NAMES_MAX`` names, further names are ignored.
        """
        if name in self._texts or len(self._texts) < _NAMES_MAX:
            self._texts.setdefault(name, []).append(text)

    def add_all(self, prefix: str, values: Mapping[Any, Any], depth: int = 0) -> None:
        """Describes each item of ``values`` under the name ``prefix + key``.

        It skips harmless settings, and the items after the first ``_BUDGET.width``. ``depth`` is
        the number of containers or objects around the items.
        """
        for key in list(islice(values, _BUDGET.width)):
            if not is_harmless(str(key), selects=self._selects):
                self.add(f"{prefix}{key}", _item(values, key), depth)

    def add(self, name: str, value: Any, depth: int = 0) -> None:
        """Adds a text for ``value`` under ``name``, and for its parts under ``name.key``.

        The parts are its items or attributes. For a function of the script, a digest of its code is
        added too. Nothing is added for an ``nn.Parameter`` or a Python module.

        Unless it is a scalar, string or path, ``value`` is also left out in three cases: it was
        passed to :meth:`skip`, it is an object that is already described, or ``depth``, its nesting
        level, is over a limit.
        """
        if isinstance(value, str | os.PathLike) and Rules.PATH_SETTING.search(name):
            value = _absolute(os.fsdecode(value))
        if (text := self._plain(value)) is not None:
            self.add_text(name, text)
        elif id(value) in self._seen or depth > _BUDGET.depth or len(self._texts) >= _NAMES_MAX:
            return
        elif _is_sequence(value):
            self._add_sequence(name, value, depth + 1)
        elif _is_mapping(value):
            self._add_mapping(name, value, depth + 1)
        elif isinstance(value, torch.Tensor | np.ndarray):
            if self.reads_arrays and not isinstance(value, torch.nn.Parameter):
                self._add_array(name, value)
        elif isinstance(value, Settings):
            for one in (value.owner, *value.skipped):
                self.skip(one)
            self.add_text(name, type(value.owner).__name__)
            held = self.settings_of(value.owner).items()
            self.add_all(f"{name}.", {k: one for k, one in held if k not in value.without}, depth)
        elif isinstance(value, functools.partial):
            self.add(name, value.func, depth)
            self._add_sequence(f"{name}.args", value.args, depth + 1)
            self.add_all(f"{name}.", value.keywords, depth + 1)
        elif isinstance(value, MethodType):
            if not self._released:  # first, while its object is known
                self._add_function(value.__func__, value.__self__)
            self.add(name, value.__func__, depth)
            if is_scripts(module_of(type(value.__self__))):
                self.add(f"{name}.self", value.__self__, depth + 1)
        elif isinstance(value, type) or inspect.isroutine(value):
            self.add_text(name, str(getattr(value, "__name__", "")))
            self._add_function(value)
        elif not isinstance(value, ModuleType):
            self._add_object(name, value, depth + 1)

    def settings_of(self, owner: Any) -> dict[str, Any]:
        """Returns the attributes of ``owner`` that are settings, and not state that changes.

        It also adds the code of the methods that the script defines for ``owner`` to the
        description. The result leaves out:

        - attributes that those methods write, or that ``ftrain.keep()`` saves;
        - the attributes that every ``nn.Module`` has;
        - private attributes, except for numbers in an instance of the script's own class.
        """
        written = self._add_class(owner)
        is_own = is_scripts(module_of(type(owner)))
        return {
            name: value
            for name, value in attributes(owner, _BUDGET.width).items()
            if isinstance(name, str) and name not in MODULE_ATTRIBUTES and name not in written
            if name[:1] != "_" or (is_own and type(value) in (int, float))
            if not (callable(value) and defines(type(owner), name))  # a wrapper of its method
            if (id(owner), name) not in KEPT.names
        }

    def skip(self, value: object) -> None:
        """Makes :meth:`add` ignore ``value`` from now on, unless it is a scalar, string or path."""
        self._seen.add(id(value))
        self._alive.append(value)

    def add_code(self, name: str, code: Code, module: str, variables: Mapping[str, Any]) -> None:
        """Adds the digest of a function or loop under ``name``, and describes the values it reads.

        It leaves out harmless variables, and functions whose names suggest that they don't affect
        the weights, such as ``plot``. The names of the described values go to ``self.reads``.

        Args:
            code: the digest of the function or loop, and the list of variables that it reads.
            module: the name of the module that the code is in.
            variables: the current values of the variables that the code can see.
        """
        if code.digest:
            self.add_text(self.code_prefix + name, DIGEST + code.digest)
        for read in code.reads:
            parts = (read.variable, *read.steps)
            if read.variable not in variables or any(map(is_harmless, parts)):
                continue
            used, value = _resolved(variables[read.variable], read.steps, self._seen)
            path = self.code_prefix + ".".join(parts[: used + 1])
            if isinstance(value, type | ModuleType) or inspect.isroutine(value):
                reports = self._only_reports(getattr(value, "__name__", ""))
                if reports and not self._released:
                    reports = parts[used] not in code.of_loss and not self._optimizes(value)
                if not (reports or path in self.reads):
                    self.reads[path] = "", read  # a call has effects, so it counts in any case
                    self.add(path, value)
            elif value is not _ABSENT and path not in self.reads:
                self.reads[path] = module, read
                self.add(path, value)

    # ---- kinds of values

    def _plain(self, value: Any, *, is_data: bool = False) -> str | None:
        """Returns the text for a scalar, a string or a path, and None for any other value.

        The text is ``UNKNOWN`` for a device, and for a number that looks like the current time or
        equals a job id. ``is_data`` turns the test for job ids off, because one of many data values
        may equal an id by chance.
        """
        ids = () if is_data else self._job_ids
        if isinstance(value, Enum):
            value = value.value
        if value is None or isinstance(value, bool | np.bool_ | torch.dtype):
            return str(value)
        if isinstance(value, int | float | np.integer | np.floating):
            may_be_time = 0 < value < 1e12 and value % 1000  # a round number is a count
            if may_be_time and is_near_now(float(value)):
                return UNKNOWN
            is_whole = isinstance(value, float) and value.is_integer() and abs(value) < 1e15
            text = str(int(value) if is_whole else value)
            return UNKNOWN if text in ids else text
        if isinstance(value, str | os.PathLike):
            return self._text(os.fsdecode(value), ids)
        return UNKNOWN if isinstance(value, torch.device) else None

    def _text(self, text: str, ids: Collection[str]) -> str:
        if Rules.DATE.fullmatch(text):  # such as the last day of the data
            return UNKNOWN if re.sub(r"\D", "", text) == time.strftime("%Y%m%d") else text
        if self._output and "/" in text and f"{os.path.abspath(text)}/".startswith(self._inside):
            return UNKNOWN
        text = without_job_ids(without_times(_without_host(text)), ids)
        if text.startswith("/") and text.isprintable() and " " not in text:
            return text
        return ascii(text) if self.shows_text and len(text) <= _SHOWN_MAX else _digest([text])

    @functools.cached_property
    def _inside(self) -> str:
        """Returns the output folder with a final "/". Paths with this prefix are not compared.

        If the working directory is inside the output folder, input files may be there too, and
        their paths must be compared. The result is then a NUL character, which matches no path.
        """
        is_shared = f"{os.getcwd()}/".startswith(os.path.join(self._output, ""))
        return "\0" if is_shared else f"{self._output}/"

    def _add_sequence(self, name: str, value: Collection[Any], depth: int) -> None:
        if len(value) > _ITEMS_MAX and not self._released:
            self._add_long_sequence(name, value)
            return
        items = list(islice(value, _SAMPLE_MAX))
        texts = list(map(self._plain, items))
        if UNKNOWN in texts and any(self._plain(s, is_data=True) in self._job_ids for s in items):
            self.add_text(name, UNKNOWN)  # in another job, the same number is not masked
            return
        if None not in texts:
            known = list(map(str, texts))
            # A list of names often comes from a set, whose order differs in each process.
            is_unordered = isinstance(value, set | frozenset) or all(type(s) is str for s in items)
            text = f"[{', '.join(sorted(known) if is_unordered else known)}]"
            is_short = len(text) <= 2 * _SHOWN_MAX and DIGEST not in text
            # A list of paths has a name for each, so that a moved one is recognized.
            if len(items) > _ITEMS_MAX or not any(one[:1] == "/" for one in known):
                self.add_text(name, text if is_short else _digest([str(len(value)), text]))
                return
        if len(items) > _ITEMS_MAX or isinstance(value, set | frozenset):
            self.add_text(name, f"{len(value)} items")
            return
        for index, item in enumerate(items):
            self.add(f"{name}.{index}", item, depth)

    def _add_mapping(self, name: str, value: Mapping[Any, Any], depth: int) -> None:
        keys = list(islice(value, _SAMPLE_MAX))
        if len(keys) <= _BUDGET.width and all(type(key) is str for key in keys):
            self.add_all(f"{name}.", value, depth)
            return
        plain = functools.partial(self._plain, is_data=True)
        pairs = (f"{plain(key)} {plain(_item(value, key))}" for key in keys)
        self.add_text(
            name, _digest([str(len(value)), *sorted(pairs)]) if len(keys) < _SAMPLE_MAX else ""
        )

    def _add_object(self, name: str, value: Any, depth: int) -> None:
        kind = type(value)
        if isinstance(value, torch.nn.Module) and self._wraps_skipped(value):
            return
        self.skip(value)
        self.add_text(name, kind.__name__.removeprefix("FSDP"))
        is_own = is_scripts(module_of(kind))
        is_record = isinstance(value, _RECORDS) or dataclasses.is_dataclass(value)
        is_record |= is_loader(kind) or "pydantic" in packages_of(kind)
        if isinstance(value, Dataset):  # its samples have a fingerprint of their own
            settings = self.settings_of(value).items()
            held = {k: one for k, one in settings if callable(one) or isinstance(one, Dataset)}
        elif is_own or is_record:
            held = self.settings_of(value)
        elif callable(value):  # such as a loss or a transform, whose dicts are mostly caches
            held = {k: one for k, one in self.settings_of(value).items() if not _is_mapping(one)}
        else:
            return
        if isinstance(value, torch.nn.Module) and next(value.parameters(), None) is None:
            held |= dict(islice(value._modules.items(), _ITEMS_MAX))
        self.add_all(f"{name}.", held, depth)

    def _wraps_skipped(self, module: torch.nn.Module) -> bool:
        inner = (module._modules.get(name) for name in ("module", "_orig_mod"))
        return any(
            one is not None and (id(one) in self._seen or self._wraps_skipped(one)) for one in inner
        )

    # ---- data

    def _add_array(self, name: str, value: Any) -> None:
        if digest := self._hashed(value):
            self.add_text(name, ARRAY + digest)
        else:
            self._arrays.append((name, value))

    def _hashed(self, array: Any) -> str:
        """Returns the digest of a whole array or tensor, or "" if it is not hashed.

        It is not hashed if it is not plain data in CPU memory, if the description's total of hashed
        bytes would exceed its limit, or if the description imitates ftrain 0.5.0.
        """
        if self._released or not _is_in_memory(array) or array.nbytes > self._left.nbytes:
            return ""
        self._left.nbytes -= array.nbytes
        digest = xxhash.xxh3_64(f"{array.dtype} {tuple(array.shape)}".encode())
        _hash_elements(digest, array.detach() if isinstance(array, torch.Tensor) else array)
        return digest.hexdigest()

    def _add_long_sequence(self, name: str, value: Collection[Any]) -> None:
        arrays: list[object] = []
        text = self._contents(value, arrays, 0)
        self.add_text(name, ARRAY + text if arrays else DIGEST + text)

    def _contents(self, value: Any, arrays: list[object], depth: int) -> str:
        """Returns a text for ``value``, which is a long sequence or anything nested in one.

        - A scalar, a string or a path gives its own text.
        - A container gives a digest of its items.
        - An array gives its digest, or "" if it can't be hashed whole. It is also appended to
          ``arrays``, which tells the caller that the sequence holds arrays.
        - Any other object gives "". So does one that is skipped, or whose nesting ``depth`` is over
          the limit.
        """
        if type(value) in (int, float):
            return str(value)
        if isinstance(value, str | os.PathLike):
            folder, slash, rest = os.fsdecode(value).rpartition("/")
            is_path = slash and " " not in folder
            return self._folder(folder) + slash + rest if is_path else folder + slash + rest
        self._left.items -= _ITEMS_PER_PART
        if id(value) in self._seen or depth > _BUDGET.depth:
            return ""
        if isinstance(value, torch.Tensor | np.ndarray):
            if not self.reads_arrays or isinstance(value, torch.nn.Parameter):
                return ""
            arrays.append(value)
            return self._hashed(value)
        if _is_mapping(value):
            keys = islice(value, _BUDGET.width)
            kept = [key for key in keys if not is_harmless(str(key), selects=self._selects)]
            value = [one for key in kept for one in (key, _item(value, key))]
        elif not _is_sequence(value):
            return self._plain(value, is_data=True) or ""
        return self._contents_of_all(value, arrays, depth + 1)

    def _contents_of_all(self, items: Collection[Any], arrays: list[object], depth: int) -> str:
        # A list of names often comes from a set, whose order differs in each process.
        is_set = isinstance(items, set | frozenset)
        is_unordered = is_set or (depth == 1 and all(type(one) is str for one in items))
        texts: list[str] = []
        for item in items:
            # However much has been read before, the beginning of a sequence counts.
            if self._left.items <= 0 and (depth > 1 or len(texts) >= _SAMPLE_MAX):
                break
            self._left.items -= 1
            texts.append(self._contents(item, arrays, depth))
        if is_unordered:
            texts = [] if is_set and len(texts) < len(items) else sorted(texts)
        digest = xxhash.xxh3_64(str(len(items)).encode())
        for start in range(0, len(texts), _SAMPLE_MAX):
            joined = "\0".join(["", *texts[start : start + _SAMPLE_MAX]])
            digest.update(joined.encode(errors="backslashreplace"))
        return digest.hexdigest()[:8]

    def _folder(self, path: str) -> str:
        """Returns the text that describes the folder ``path``, with job ids and times masked.

        The result is cached, because a long list of data files has few different folders.
        """
        if path not in self._folders:
            self._folders[path] = self._text(path, self._job_ids)
        return self._folders[path]

    # ---- the script's code

    def _only_reports(self, name: str) -> bool:
        """Returns whether a function's ``name`` suggests that it can't affect the trained weights.

        That holds for a name with a word like "test", "export" or "plot". It also holds for a word
        like "evaluate", unless evaluations decide when this trainer stops or which weights it
        keeps.
        """
        found = words(name)
        return bool(
            found & Rules.REPORTING_FUNCTIONS
            or (found & Rules.EVALUATING_FUNCTIONS and not self._selects)
        )

    def _own_function(self, value: Any) -> FunctionType | None:
        function = inspect.unwrap(getattr(value, "__func__", value)) if callable(value) else None
        is_read = self._reads_code and isinstance(function, FunctionType) and _is_own(function)
        return function if is_read else None

    def _optimizes(self, value: Any) -> bool:
        """Returns whether ``value`` is a script's function that calls ``backward`` or ``step()``.

        Such a function counts even if its name suggests that it only reports.
        """
        function = None if self._released else self._own_function(value)
        nodes = definitions_of(function) if function else ()
        return any(optimizes(one) for node in nodes for one in nodes_in(node))

    def _add_function(self, value: Any, owner: object = None) -> Code | None:
        if (function := self._own_function(value)) is None:
            return None
        code = code_of(function, released=self._released, owner=owner)
        if code is not None and id(function) not in self._seen:
            self.skip(function)
            variables = globals_of_function(function) | closure_of(function)
            name = function.__qualname__.replace(".<locals>", "")
            self.add_code(f"the code of {name}", code, function.__module__, variables)
        return code

    def _add_class(self, owner: object) -> set[str]:
        """Adds the code of the methods that the script defines for ``owner`` to the description.

        Returns the names of the attributes that the added methods write. A method whose name
        suggests work outside of training, such as logging or saving, is left out, unless an added
        method uses it or it calls ``backward`` or ``step()``. Each class is read only once.
        """
        kind = type(owner)
        if kind not in self._written:
            self._written[kind] = set()
            own = (one for one in reversed(classes(kind)) if is_scripts(module_of(one)))
            members = [pair for one in own for pair in written_members(one).items()]
            names = dict.fromkeys(
                n for n, _ in members if not words(n) & Rules.METHODS_OUTSIDE_TRAINING
            )
            pending = [name for name in names if not self._only_reports(name)]
            training = (
                name for name, member in members if name not in pending and self._optimizes(member)
            )
            pending += list(training)
            for name in pending:
                for member in (one for other, one in members if other == name):
                    if code := self._add_function(getattr(member, "fget", member), owner):
                        self._written[kind] |= code.written
                        pending += sorted(code.called.difference(pending))
        return self._written[kind]


def _is_own(function: Any) -> bool:
    module = getattr(getattr(function, "__func__", function), "__module__", None)
    return isinstance(module, str) and is_scripts(module)


def is_a(value: object, *names: str) -> bool:
    """Returns whether the class of ``value``, or one of its bases, has one of these ``names``.

    Unlike ``isinstance``, this does not need the library that defines the class to be imported.
    """
    return any(one.__name__ in names for one in classes(type(value)))


def _is_sequence(value: Any) -> bool:
    return isinstance(value, list | tuple | set | frozenset) or is_a(value, "ListConfig")


def _is_in_memory(array: Any) -> bool:
    """Returns whether an array holds plain bytes that can be read without a disk or a GPU."""
    if type(array) is torch.Tensor:
        return array.is_cpu and is_plain(array) and not array.is_mkldnn and has_memory(array)
    if type(array) is not np.ndarray or isinstance(array.base, np.memmap):
        return False
    return array.dtype.kind in "biufcmMSU"


def _hash_elements(digest: xxhash.xxh3_64, array: Any) -> None:
    """Feeds the bytes of an array or a tensor into ``digest``, in row-major order.

    A large array that is not contiguous is copied in pieces, to limit the extra memory.
    """
    is_tensor = isinstance(array, torch.Tensor)
    is_contiguous = array.is_contiguous() if is_tensor else array.flags.c_contiguous
    if not is_contiguous and array.nbytes > _COPY_BYTES_MAX:
        half = len(array) // 2
        for piece in (array[:half], array[half:]) if half else (array[0],):
            _hash_elements(digest, piece)
    elif not is_tensor:
        digest.update(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
    elif array.nbytes:
        whole = array.contiguous()
        digest.update(memory_at(whole.data_ptr(), whole.nbytes))


def _is_mapping(value: Any) -> bool:
    """Returns whether ``value`` is a dict, a ``UserDict`` or OmegaConf's ``DictConfig``.

    Other mappings are excluded, because reading their items may load them from a file or a
    database.
    """
    return isinstance(value, dict | UserDict) or is_a(value, "DictConfig")


def _item(values: Mapping[Any, Any], key: Any) -> Any:
    try:
        return values[key]
    except Exception:  # OmegaConf's, for a missing value or an interpolation that fails
        return None


def _resolved(value: Any, steps: Iterable[str], skipped: Collection[int]) -> tuple[int, Any]:
    """Looks up a chain such as ``cfg.optim.lr``, and returns (steps taken, value reached).

    Here ``value`` is ``cfg``, and ``steps`` are "optim" and "lr". The lookup stops before a
    property or any other attribute that is not stored, so that no code of the script runs. The
    value is:

    - None for a missing key or environment variable;
    - ``_ABSENT`` if it must not be described: a library's global, all of ``os.environ``, an
      attribute that ``ftrain.keep()`` saves, or an attribute of an object in ``skipped`` (ids).
    """
    used = 0
    for step in steps:
        if _is_environment(value):
            value = variable(step) or None
        elif isinstance(value, ModuleType):
            is_environ = value is os and step == "environ"
            is_followed = is_environ or is_scripts(value.__name__)
            value = globals_of(value).get(step, _ABSENT) if is_followed else _ABSENT
        elif _is_mapping(value) and (step in value or not hasattr(dict, step)):
            value = _item(value, step) if step in value else None
        elif (id(value), step) in KEPT.names or id(value) in skipped:
            return used, _ABSENT
        elif step in (
            held := class_members(value) if isinstance(value, type) else attributes(value)
        ):
            value = held[step]
        else:
            break
        used += 1
    return used, _ABSENT if _is_environment(value) else value


def _is_environment(value: Any) -> bool:
    return module_of(type(value)) == "os" and isinstance(value, Mapping)


def _absolute(path: str) -> str:
    """Returns ``path`` as an absolute path, or unchanged if it does not look like a file path.

    The path need not exist, since the first launch may create it.
    """
    return os.path.abspath(path) if Rules.PATH_TEXT.fullmatch(path) else path


def _without_host(text: str) -> str:
    host = socket.gethostname()
    return "*" if text == host else text if host.isalpha() else text.replace(host, "*")


def _digest(texts: Iterable[str]) -> str:
    """Returns a 32-bit hash of ``texts``, after the marker ``DIGEST`` that shows it is a hash.

    A setting may be a secret, so the hash is too short to prove that a guess of it is right.
    """
    return DIGEST + xxhash.xxh32_hexdigest(ascii(list(texts)).encode())


def _merged(texts: list[str]) -> str:
    if UNKNOWN in texts:
        return UNKNOWN
    return texts[0] if len(set(texts)) == 1 else _digest(texts)


def _printable(name: str) -> str:
    return name if name.isprintable() else ascii(name)
