"""Notes the configuration files and variables that a script's set-up reads.  It imports no torch.

It also notes the files that the script writes, so that a run's own logs and caches are no inputs.
``open`` is wrapped because an audit hook can't be removed, and would run for every ``id()``.
"""

from __future__ import annotations

import builtins
import importlib.util
import io
import os
import re
import stat
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any

import xxhash

from ftrain.comms.environment import current_environment, watch_environment
from ftrain.comms.host.source_files import is_own_file
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.patching.patches import Patches, WatchedBuiltin
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.extensions.experiment.records import Input
from ftrain.runtime.script.generated import lasting_text
from ftrain.runtime.script.guesses import Rules, is_credential

FILES_MAX = 512  # of each kind: a dataset may have a small file for each sample
_FOLDER_FILES_MAX = 64  # so that such a dataset leaves room for the configuration
_BYTES_MAX = 64 << 20  # of a larger file, only so much and its size count
_TEXT_BYTES_MAX = 1 << 16  # a larger file is not searched for job ids and times
# A line with one setting, in YAML, JSON, TOML and their like.
_ENTRY = re.compile(r"""^[ \t"']*([\w.-]+)["' ]*[:=] *["']?[^\s,]*,? *$""", re.MULTILINE)
_MAPPING_FILES = ("<frozen os>", "<frozen _collections_abc>", os.__file__)
_FRAMES_TO_READER = 3  # from a method that notes a read, through its guard and the wrapper


def read_file(path: str) -> bytes | None:
    """A regular file's content, unseen by the wrappers; None if there is no such file."""
    with suppress(OSError, ValueError):
        status = os.stat(path)
        if stat.S_ISREG(status.st_mode):
            with io.FileIO(path) as file:
                if status.st_size <= _BYTES_MAX:
                    return file.readall()
                return file.read(_BYTES_MAX) + str(status.st_size).encode()
    return None


def digest_file(path: str) -> Input | None:
    """A configuration file as an input; None if there is no such file."""
    content = read_file(path)
    if content is None:
        return None
    is_text = len(content) <= _TEXT_BYTES_MAX
    lasting = _lasting_content(content) if is_text else content
    return Input(xxhash.xxh32_hexdigest(content), xxhash.xxh32_hexdigest(lasting))


def _lasting_content(content: bytes) -> bytes:
    text = content.decode("latin-1")
    text = _ENTRY.sub(lambda entry: "" if is_credential(entry[1]) else entry[0], text)
    return lasting_text(text).encode("latin-1")


def is_configuration(path: str) -> bool:
    """Whether a file of this name holds settings, and no credentials."""
    stem, dot, suffix = os.path.basename(path).rpartition(".")
    return dot + suffix in Rules.CONFIGURATION_SUFFIXES and not is_credential(stem)


def _is_hidden(path: str) -> bool:
    """Whether a folder such as ``.cache`` holds the file, and not the working directory too."""
    folder = Path(path).parent
    own = Path.cwd().parts
    return any(part.startswith(".") and part not in own for part in folder.parts)


def _is_ftrains(frame: FrameType | None) -> bool:
    """Whether ftrain opens a file from this frame, perhaps through the standard library."""
    package = ""
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in sys.stdlib_module_names:
            break
        frame = frame.f_back
    return package == "ftrain"


class Reads:
    """What this process has read and written so far.  Paths are absolute."""

    def __init__(self) -> None:
        self._of_process = Patches(FINGERPRINTS)
        self._of_set_up = Patches(FINGERPRINTS)
        self.forget()

    def forget(self) -> None:
        """Undo the wrappers, and drop what was noted."""
        self._of_set_up.close()
        self._of_process.close()
        self.arguments: tuple[str, ...] | None = None  # as launched, whatever the script changes
        self.environment: dict[str, str] | None = None  # likewise
        self.files: dict[str, Input] = {}  # as they were when they were first read
        self.checkpoints: set[str] = set()  # files of weights
        self.variables: set[str] = set()
        self.written: set[str] = set()
        self.on_write: Callable[[], None] | None = None  # called when `written` has grown
        self._is_watching = False
        self._in_set_up = False

    @property
    def sees_set_up(self) -> bool:
        """Whether it was watching when the script began."""
        return self.environment is not None

    def before_script(self, arguments: Sequence[str], *, watches: bool) -> None:
        """The launcher is about to run the script.  Only the rank that chooses ``watches``."""
        self.forget()
        self.arguments = tuple(arguments)
        if watches:
            self.environment = current_environment()
            self.watch_files()
            self.begin_set_up()

    def watch_files(self) -> None:
        """Wrap the functions that open and rename files, for the rest of the process."""
        if self._is_watching:
            return
        self._is_watching = True
        opener = WatchedBuiltin(io, "open", self._note_open, after=True)
        for module in (io, builtins):
            if module.open is opener.__wrapped__:
                self._of_process.replace(module, "open", opener)
        for name in ("rename", "replace"):
            self._of_process.replace(
                os, name, WatchedBuiltin(os, name, self._note_rename, after=True)
            )

    def begin_set_up(self) -> None:
        """The script sets up a Session or trainer from now on."""
        if self.sees_set_up and not self._in_set_up:
            self._in_set_up = True
            self._of_set_up.enter_context(watch_environment(self._note_variable))
            # These run a file that does not become one of sys.modules.
            for module, name, note in (
                (io, "open_code", self._note_code),
                (importlib.util, "spec_from_file_location", self._note_module),
            ):
                self._of_set_up.replace(
                    module, name, WatchedBuiltin(module, name, note, after=True)
                )

    def end_set_up(self) -> None:
        """Training begins.  What the steps read is data, or the run's own."""
        self._in_set_up = False
        self.unwrap_for_steps()

    def unwrap_for_steps(self) -> None:
        """The script trains: undo the wrappers that only a set-up needs."""
        self._of_set_up.close()

    def note_read(self, path: str) -> None:
        """The set-up reads this configuration file."""
        if path in self.files or path in self.written or len(self.files) >= FILES_MAX:
            return
        if not is_own_file(path) or _is_hidden(path):
            return
        beside = list(map(os.path.dirname, self.files)).count(os.path.dirname(path))
        if beside < _FOLDER_FILES_MAX and (found := digest_file(path)) is not None:
            self.files[path] = found

    def note_checkpoint(self, path: str | os.PathLike[str]) -> None:
        """The script reads this file of weights."""
        if self._in_set_up and len(self.checkpoints) < FILES_MAX:
            self.checkpoints.add(os.path.abspath(path))

    @guarded(FINGERPRINTS)
    def _note_open(self, file: Any = None, mode: str = "r", *_: Any, **__: Any) -> None:
        is_read = "r" in mode and self._in_set_up
        is_written = "r" not in mode or "+" in mode
        if not ((is_read or is_written) and isinstance(file, str | bytes | os.PathLike)):
            return
        name = os.fsdecode(file)
        if is_read and Path(name).suffix in Rules.WEIGHTS_SUFFIXES:
            self.note_checkpoint(name)
        elif is_read and is_configuration(name):
            path = os.path.abspath(name)
            if not (self._is_searched(path) or _is_ftrains(sys._getframe(_FRAMES_TO_READER))):
                self.note_read(path)
        if is_written:
            self._note_write(name)

    def _is_searched(self, path: str) -> bool:
        """Whether a package reads one of its modules as text, as transformers does with hundreds.

        A module that an argument names is a configuration.
        """
        folder, name = os.path.split(path)
        is_module = name.endswith(".py") and os.path.exists(f"{folder}/__init__.py")
        return is_module and not any(word.endswith(name) for word in self.arguments or ())

    @guarded(FINGERPRINTS)
    def _note_code(self, path: Any = None, *_: Any, **__: Any) -> None:
        if isinstance(path, str | os.PathLike) and is_configuration(os.fsdecode(path)):
            self.note_read(os.path.abspath(path))

    def _note_module(self, name: str = "", location: Any = None, *_: Any, **__: Any) -> None:
        self._note_code(location)

    @guarded(FINGERPRINTS)
    def _note_rename(self, src: Any, dst: Any, *_: Any, **__: Any) -> None:
        self._note_write(os.fsdecode(dst))

    def _note_write(self, name: str) -> None:
        if not is_configuration(name) or (path := os.path.abspath(name)) in self.written:
            return
        if path in self.files or len(self.written) < FILES_MAX:
            self.written.add(path)
            if self.on_write is not None:
                self.on_write()

    @guarded(FINGERPRINTS)
    def _note_variable(self, name: str | None, is_write: bool) -> None:
        torch = sys.modules.get("torch.compiler")
        if name is None or is_write or (torch is not None and torch.is_compiling()):
            return
        frame = sys._getframe(_FRAMES_TO_READER)
        while frame.f_code.co_filename in _MAPPING_FILES and frame.f_back is not None:
            # os.environ.copy() and its like read all variables, and none by its name.
            if frame.f_code.co_name not in ("get", "getenv", "__contains__", "setdefault"):
                return
            frame = frame.f_back
        if is_own_file(frame.f_code.co_filename):
            self.variables.add(name)


READS = Reads()
