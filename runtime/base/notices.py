"""Warnings that may come before a Session exists."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path

import xxhash

from ftrain.comms.environment import rank_environment

_shown: set[str] = set()


def notice(text: str) -> None:
    """Show a warning on rank 0, once in a process and not again after a restart."""
    if text in _shown:
        return
    _shown.add(text)
    environment = rank_environment()
    if environment.rank != 0:
        return
    if environment.context is not None:
        name = xxhash.xxh3_64_hexdigest(text.encode(errors="replace"))
        marker = Path(environment.context.run_dir, "state", f"notice-{name}")
        with suppress(OSError):  # then it is shown again
            if environment.restart_count and marker.exists():
                return
            marker.touch()
    sys.stderr.write(f"ftrain: {text}\n")
