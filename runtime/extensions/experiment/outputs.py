"""What finished runs have left in their output folders, as of the end of their script.

The trainer's own checkpoints decide which model it ends with, and a user deletes the folder in
order to start afresh.  Weights that a Session's loop has saved are not written again by a launch
that only gets the result.  ``outputs.json`` in the checkpoint directory has the list.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path

import msgspec
import xxhash

from ftrain.comms.files.atomic_file import write_atomically
from ftrain.runtime.script.guesses import Rules

FILE = "outputs.json"
CLOCK_SKEW_S = 2.0  # between a file's time stamp and the start of the run that wrote it
_ENTRIES_MAX = 256
_SAMPLE_BYTES = 1024
_CHECKPOINT = re.compile(r"checkpoint-\d+|.*\.ckpt")


class Output(msgspec.Struct):
    """One trainer's files and subfolders.  Its checkpoints have a digest, the others ""."""

    folder: str
    entries: dict[str, str] = {}

    def located(self, before: str, now: str) -> str:
        """The folder, or its place in the output folder ``now`` if it was moved from ``before``."""
        if os.path.isdir(self.folder) or not (before and now):
            return self.folder
        return os.path.normpath(os.path.join(now, os.path.relpath(self.folder, before)))

    def missing(self, folder: str) -> str:
        """A text about the first entry that ``folder`` no longer has; "" if it has all."""
        for name, digest in self.entries.items():
            if not os.path.lexists(path := os.path.join(folder, name)):
                return f"its output {path} is gone"
            if digest and digest != _digest(path):
                return f"its output {path} was replaced"
        return ""

    def update(self, began_s: float) -> None:
        """List what is there now: the known entries, checkpoints, and what is new since then."""
        is_shared = Path.cwd().is_relative_to(self.folder)  # with the script and the user's files
        found = {}
        with suppress(OSError), os.scandir(self.folder) as entries:
            for one in islice(entries, 16 * _ENTRIES_MAX):
                with suppress(OSError):
                    if _CHECKPOINT.fullmatch(one.name):
                        found[one.name] = True
                    elif is_shared or Rules.NO_RESULT_FILE.fullmatch(one.name):
                        continue
                    elif one.name in self.entries or one.stat().st_mtime > began_s - CLOCK_SKEW_S:
                        found[one.name] = False
        names = sorted(filter(str.isprintable, found))[:_ENTRIES_MAX]
        self.entries = {n: _digest(f"{self.folder}/{n}") if found[n] else "" for n in names}


class Outputs(msgspec.Struct):
    """The content of the file."""

    trainers: dict[int, Output] = {}  # by their numbers
    script_ended: bool = False  # with exit code 0, and no trainer has trained since
    training: set[int] = set()  # the newest trainer, if it follows another and has not finished
    # By name, the digests of the configuration files as the script has left them; "": not known.
    written: dict[str, str] = {}

    @staticmethod
    def read(directory: str | os.PathLike[str]) -> Outputs:
        """Empty for a run of an earlier release."""
        try:
            return msgspec.json.decode(Path(directory, FILE).read_bytes(), type=Outputs)
        except OSError, msgspec.DecodeError:
            return Outputs()

    def write(self, directory: Path) -> None:
        """Replace the file.  A failed checkpoint reports a full disk."""
        with suppress(OSError):
            write_atomically(directory / FILE, msgspec.json.encode(self))


def record_output(
    directory: Path, number: int, folder: str, began_s: float, *, script_ended: bool
) -> None:
    """List the ``folder`` of a finished trainer, which this process has called at ``began_s``."""
    outputs = Outputs.read(directory)
    if folder and "://" not in folder:
        output = outputs.trainers.setdefault(number, Output(folder))
        output.folder = folder
        output.update(began_s)
    outputs.script_ended |= script_ended and not outputs.training
    outputs.training.discard(number)
    outputs.write(directory)


def weights_saved_in(folder: str, began_s: float) -> list[str]:
    """The files of weights that were written since ``began_s``, up to one subfolder deep."""
    root, found = Path(folder), []
    # The working directory has the user's other files, and other runs' folders.
    patterns = ("*",) if Path.cwd().is_relative_to(root) else ("*", "*/*")
    with suppress(OSError):
        paths = (path for pattern in patterns for path in root.glob(pattern))
        files = (
            one for one in islice(paths, 16 * _ENTRIES_MAX) if one.suffix in Rules.WEIGHTS_SUFFIXES
        )
        found = [str(one.relative_to(root)) for one in files if one.stat().st_mtime > began_s]
    return sorted(filter(str.isprintable, found))[:_ENTRIES_MAX]


def has_results(path: str, since_s: float, until_s: float) -> bool:
    """Whether an output folder has files from between these times that a new run may overwrite.

    Lightning's ``version_N`` folders are deeper than this looks, and a new run gets another one.
    """
    root = Path(path)
    is_shared = Path.cwd().is_relative_to(root)  # with the script and the user's files

    def is_result(file: Path) -> bool:
        is_beside = root in (file, file.parent) and not is_shared
        is_named = is_beside and not Rules.NO_RESULT_FILE.fullmatch(file.name)
        if not (is_named or file.suffix in Rules.WEIGHTS_SUFFIXES) or not file.is_file():
            return False
        return since_s - CLOCK_SKEW_S < file.stat().st_mtime < until_s

    patterns = ("*",) if is_shared else ("*", "*/*", "*/*/*")
    with suppress(OSError):
        files = (file for one in patterns for file in islice(root.glob(one), 16 * _ENTRIES_MAX))
        return is_result(root) or any(map(is_result, files))
    return False


def record_written(directory: Path, digests: Mapping[str, str]) -> None:
    """The script has written these configuration files, which are therefore no edits."""
    outputs = Outputs.read(directory) if digests else None
    if outputs is not None and not digests.items() <= outputs.written.items():
        outputs.written |= digests
        outputs.write(directory)


def record_loop_output(
    directory: Path, number: int, folder: str, names: Iterable[str], *, script_ended: bool
) -> None:
    """Digest the files of these ``names``, which a Session's loop has saved in ``folder``."""
    outputs = Outputs.read(directory)
    digests = {name: _digest(os.path.join(folder, name)) for name in names}
    outputs.trainers[number] = Output(folder, {name: one for name, one in digests.items() if one})
    outputs.script_ended |= script_ended
    outputs.training.discard(number)
    outputs.write(directory)


def forget_output(directory: Path, number: int) -> None:
    """This trainer trains now."""
    outputs = Outputs.read(directory)
    if outputs != Outputs(written=outputs.written):
        outputs.trainers.pop(number, None)
        outputs.script_ended, outputs.training = False, {number}
        outputs.write(directory)


def _digest(path: str) -> str:
    """Digest a few bytes of a file, or of a folder's weights: a copy has other time stamps."""
    try:
        if os.path.isdir(path):
            files = [one for one in Path(path).iterdir() if one.suffix in (".safetensors", ".bin")]
            weights = [one for one in files if not one.name.startswith("training_args")]
            if not weights:
                return ""
            path = str(min(weights))
        with open(path, "rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            parts = (os.pread(file.fileno(), _SAMPLE_BYTES, size * n // 8) for n in range(8))
            return xxhash.xxh3_64_hexdigest(b"".join(parts))
    except OSError:
        return ""
