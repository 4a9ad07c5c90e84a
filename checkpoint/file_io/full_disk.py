"""Recognizes a full disk or a used-up quota, also behind an error that does not name it."""

from __future__ import annotations

import errno
import os
import re
import tempfile
from pathlib import Path

FULL = (errno.ENOSPC, errno.EDQUOT)
_PROBE_BYTES = 1 << 20  # more than a file system keeps in an inode, or in a partly used block
_TORCH_WRITER = re.compile(r"unexpected pos \d|PytorchStreamWriter failed|iostream error")


def named_errno(error: BaseException) -> int:
    """ENOSPC or EDQUOT, if ``error`` or what led to it says so; otherwise 0."""
    for one in _chain(error):
        if isinstance(one, OSError) and one.errno in FULL:
            return one.errno
        for number in FULL:
            if os.strerror(number) in _message(one):  # from C++ or Rust
                return number
    return 0


def is_unexplained(error: BaseException) -> bool:
    """Whether ``error`` is a failed write of ``torch.save``, which gives no cause."""
    return any(_TORCH_WRITER.search(_message(one)) for one in _chain(error))


def probe(folder: Path) -> int:
    """Write a small file in ``folder``; returns ENOSPC or EDQUOT if that is refused, otherwise 0.

    Only a write shows a quota: ``statvfs`` usually reports the whole file system.
    """
    try:
        with tempfile.TemporaryFile(dir=existing(folder), prefix=".ftrain-") as file:
            file.write(os.urandom(_PROBE_BYTES))  # zeros would be compressed
            file.flush()
            os.fsync(file.fileno())  # NFS reports it only now
    except OSError as error:
        return error.errno if error.errno in FULL else 0
    return 0


def lacks(place: Path, nbytes: int) -> bool:
    """Whether the file system of ``place`` reports less than ``nbytes`` as free."""
    try:
        status = os.statvfs(existing(place))
    except OSError:
        return False
    has_size = status.f_blocks > 0  # a mounted bucket may give none
    return has_size and status.f_bavail * status.f_frsize < nbytes


def device_of(place: Path) -> int | None:
    """The file system that has ``place``, or would have it; None if that can't be found out."""
    try:
        return existing(place).stat().st_dev
    except OSError:
        return None


def existing(place: Path) -> Path:
    """``place``, or the nearest folder above it that exists."""
    place = place.absolute()
    return next((one for one in (place, *place.parents) if os.path.exists(one)), place)


def _message(error: BaseException) -> str:
    """Avoids ``str(error)``, which may run a script's code."""
    return " ".join(part for part in error.args if isinstance(part, str))


def _chain(error: BaseException) -> list[BaseException]:
    chain: list[BaseException] = []
    waiting: list[object] = [error]
    while waiting:
        one = waiting.pop()
        if isinstance(one, BaseException) and not any(one is earlier for earlier in chain):
            chain.append(one)
            waiting.append(one.__cause__ or one.__context__)
            if type(one).__name__ == "CheckpointException":  # DCP's: an error and a trace by rank
                waiting += [failure[0] for failure in getattr(one, "failures", {}).values()]
    return chain
