"""Replaces a small file so that no reader sees it half written.

Nothing is synced.  For a file that must survive a power cut, see
``checkpoint/file_io/directory.py``.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path


def write_atomically(path: Path, content: bytes, temporary: Path | None = None) -> None:
    """Write ``temporary`` (by default ``path`` + ".new") and rename it.  Raises OSError."""
    temporary = temporary or path.with_name(f"{path.name}.new")
    try:
        temporary.write_bytes(content)
        temporary.replace(path)
    except OSError:
        with suppress(OSError):
            temporary.unlink()  # on a full disk, it would take what room is left
        raise
