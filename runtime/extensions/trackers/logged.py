"""The stored record of what one tracker run has got.  The launcher imports this too."""

from __future__ import annotations

import time

import msgspec

from ftrain.comms.protocol.messages import Skip

Position = tuple[int, int]  # the place in the run, and how often the key has been logged there


class Logged(msgspec.Struct, omit_defaults=True):
    """The content of a ``*.logged`` file."""

    newest: dict[str, Position] = {}
    skips: int = 0  # these three are the restore plan's
    replay_until: int = -1
    skipped: tuple[Skip, ...] = ()  # earlier releases stored only their number
    # The rest serves to compare the record with the tracker's server (``server_values.py``).
    reset_ms: int = 0  # Unix time; the server's earlier values are of an abandoned history
    sent_ms: dict[str, int] = {}  # MLflow: when each key was last sent
    rows: list[tuple[int, int]] = []  # W&B: the newest places, and the first row of each
    last_row: int = -1


def now_ms() -> int:
    """The Unix time, as MLflow gives it to a value."""
    return time.time_ns() // 1_000_000


def forgotten() -> bytes:
    """The record after a rollback.  Unlike a deletion, it replaces the copies on other machines."""
    return msgspec.json.encode(Logged(reset_ms=now_ms()))
