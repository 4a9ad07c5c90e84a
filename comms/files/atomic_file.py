"""Replaces a small file so that no reader sees it half written.

Nothing is synced.  For a file that must survive a power cut, see
``checkpoint/file_io/directory.py``.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def owner_only(path: str, flags: int) -> int:
    """An ``opener`` for ``open()``: no other user can read what is written to the file."""
    fd = os.open(path, flags, 0o600)
    with suppress(OSError):  # it may have existed; some mounts make up the modes
        os.fchmod(fd, 0o600)
    return fd


def write_atomically(
    path: Path, content: bytes, temporary: Path | None = None, *, private: bool = False
) -> None:
    """Write ``temporary`` (by default ``path`` + ".new") and rename it.  Raises OSError.

    Only its owner can read a ``private`` file.
    """
    temporary = temporary or path.with_name(f"{path.name}.new")
    try:
        if private:
            os.close(owner_only(str(temporary), os.O_WRONLY | os.O_CREAT))
        temporary.write_bytes(content)
        temporary.replace(path)
    except OSError:
        with suppress(OSError):
            temporary.unlink()  # on a full disk, it would take what room is left
        raise
