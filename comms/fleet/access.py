"""What a fleet's peers know each other by."""

from __future__ import annotations

from ftrain.comms.transport.access import Access

__all__ = ["Access", "run_of"]


def run_of(name: str, ranks: int) -> str:
    """A fleet's name in handshakes; groups of another size, whose shards differ, get another."""
    return f"{name}, groups of {ranks}"
