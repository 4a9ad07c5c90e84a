"""Tells the user's source files from those of installed libraries, and notices edits to them."""

from __future__ import annotations

import os
import re
import sys
import sysconfig
import zlib
from contextlib import suppress
from functools import cache
from pathlib import Path

FileStamp = tuple[bytes, int, int]  # path, modification time, size

_NOT_BUILT_HERE = re.compile(rb'"archive_info"|"editable":\s*true')  # in direct_url.json
_LIBRARY_FOLDERS = frozenset({"site-packages", "dist-packages"})
_LIBRARY_ROOTS = (
    os.path.join(sysconfig.get_path("stdlib"), ""),
    os.path.join(Path(__file__).parents[2], ""),  # the package ftrain
    "<frozen",
)


def is_library_file(path: str, directory: str = "") -> bool:
    """Whether a file is in ``site-packages``, and is not the script's in ``directory``."""
    if directory:  # a virtual environment may be in there
        path = path.removeprefix(os.path.join(directory, ""))
    return not _LIBRARY_FOLDERS.isdisjoint(path.split(os.sep))


def is_own_file(path: object, directory: str = "") -> bool:
    """Whether a module's file may be the user's: not Python's, ftrain's or in ``site-packages``."""
    if not isinstance(path, str) or path.startswith(_LIBRARY_ROOTS):
        return False
    return not is_library_file(path, directory)


def is_source_tree_file(path: object, directory: str = "") -> bool:
    """As :func:`is_own_file`, but false for what an installer has put into another folder."""
    return is_own_file(path, directory) and not is_installed(str(path))


def is_installed(path: str) -> bool:
    """Whether a file or a package's folder was installed into an entry of ``sys.path``.

    ``pip install --target`` lists its files there.  An editable install lists no source file.
    """
    for entry in sys.path:
        folder = os.path.join(str(entry), "")
        is_inside = os.path.isabs(folder) and path.startswith(folder)
        if is_inside and path.removeprefix(folder) in installed_in(Path(folder)):
            return True
    return False


@cache
def installed_in(folder: Path) -> frozenset[str]:
    """The files in the records of the packages that are installed in ``folder``.

    Their top folders are there too, because a namespace package has no file.
    """
    found: set[str] = set()
    with suppress(OSError):
        for name in (one for one in os.listdir(folder) if one.endswith(".dist-info")):
            with suppress(OSError):
                lines = (folder / name / "RECORD").read_text("utf-8", "replace").splitlines()
                found.update(line.partition(",")[0] for line in lines)
    return frozenset(found | {path.partition("/")[0] for path in found})


@cache
def built_from_source(folder: str) -> dict[str, str]:
    """The top-level packages in ``folder`` that were installed from a folder or a repository.

    Each has a digest of its files, from the hashes in the installer's record.
    """
    lines: dict[str, list[str]] = {}
    for origin in Path(folder).glob("*.dist-info/direct_url.json"):
        with suppress(OSError):
            is_conda = "conda" in origin.with_name("INSTALLER").read_text("utf-8", "replace")
            if is_conda or _NOT_BUILT_HERE.search(origin.read_bytes()):
                continue
            for line in origin.with_name("RECORD").read_text("utf-8", "replace").splitlines():
                if ",sha256=" in line and ".so," not in line:  # each host may compile its own
                    package = line.partition(",")[0].partition("/")[0].removesuffix(".py")
                    lines.setdefault(package, []).append(line)
    return {name: f"{zlib.crc32(ascii(sorted(one)).encode()):08x}" for name, one in lines.items()}


def stamp_file(path: str | bytes) -> FileStamp:
    """A value that changes when the file is edited or removed."""
    try:
        status = os.stat(path)
    except OSError:
        return os.fsencode(path), 0, 0
    return os.fsencode(path), status.st_mtime_ns, status.st_size
