"""Tells the user's source files from those of installed libraries."""

from __future__ import annotations

import os
import sysconfig
from pathlib import PurePath

import ftrain

_LIBRARY_FOLDERS = frozenset({"site-packages", "dist-packages"})
_LIBRARY_ROOTS = (
    os.path.join(sysconfig.get_path("stdlib"), ""),
    os.path.join(os.path.dirname(ftrain.__file__), ""),
    "<frozen",
)


def is_library_file(path: str, directory: str = "") -> bool:
    """Whether a file belongs to an installed package, and not to the script in ``directory``."""
    if directory:  # a virtual environment may be in there
        path = path.removeprefix(os.path.join(directory, ""))
    return not _LIBRARY_FOLDERS.isdisjoint(PurePath(path).parts)


def is_own_file(path: object, directory: str = "") -> bool:
    """Whether a module's file is the user's: not Python's, ftrain's or an installed library's."""
    if not isinstance(path, str) or path.startswith(_LIBRARY_ROOTS):
        return False
    return not is_library_file(path, directory)
