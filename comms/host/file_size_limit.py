"""The limit of ``ulimit -f``, which applies to memory files as well as to files on disk."""

from __future__ import annotations

import errno
import resource


def file_size_advice(nbytes: int | None = None) -> str:
    """The limit and its remedy; empty if there is none, or if a file of ``nbytes`` is within it."""
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    if limit == resource.RLIM_INFINITY or (nbytes is not None and nbytes <= limit):
        return ""
    return (
        f"ulimit -f limits each file to {limit >> 10} KiB, also in memory; launch with"
        " `ulimit -f unlimited` (systemd: LimitFSIZE=infinity)"
    )


def advice_for(error: OSError, otherwise: str) -> str:
    """What to do about a file that could not grow."""
    return (error.errno == errno.EFBIG and file_size_advice()) or otherwise
