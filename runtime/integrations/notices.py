"""Warnings that may come before a Session exists."""

from __future__ import annotations

import sys

from ftrain.comms.environment import rank_environment

_shown: set[str] = set()


def notice(text: str) -> None:
    """Show a warning on rank 0, once in a process."""
    if text not in _shown and rank_environment().rank == 0:
        _shown.add(text)
        sys.stderr.write(f"ftrain: {text}\n")
