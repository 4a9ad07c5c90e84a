"""Writes an export so that a failure leaves the previous file in place."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from ftrain.comms.errors import UsageError
from ftrain.comms.files import strict_path
from ftrain.comms.files.atomic_file import owner_only


@contextmanager
def replacing(path: Path, *, private: bool = False) -> Iterator[BinaryIO]:
    """A file that replaces ``path`` when the block ends.  Raises :class:`UsageError`.

    Only its owner can read a ``private`` file.
    """
    try:
        # A pipe or a device must not be replaced.
        if strict_path.exists(path) and not strict_path.is_file(path):
            with path.open("wb") as file:
                yield file
            return
        target = Path(os.path.realpath(path))
        target.parent.mkdir(parents=True, exist_ok=True)
        partial = target.with_name(f".ftrain-report-{os.urandom(6).hex()}")
        try:
            with open(partial, "xb", opener=owner_only if private else None) as file:
                yield file
            partial.replace(target)
        finally:
            partial.unlink(missing_ok=True)
    except BrokenPipeError:
        raise
    except OSError as error:
        raise UsageError(
            f"cannot write {path} ({error}): check the path, its permissions and the free space"
        ) from None
