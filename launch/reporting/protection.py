"""``protection.jsonl``: samples of how far snapshots and parity lag behind training.

The samples have their own file so that they never push incidents out of the event log.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from ftrain.comms.monitoring.events import EventLog, read_events

PROTECTION_FILE = "protection.jsonl"
_FIELDS = ("step", "snapshot_step", "protected_step")


class ProtectionSample(msgspec.Struct, frozen=True):
    """The step that all ranks had reached, and the newest copies of the state; -1: none."""

    wall_s: float
    step: int
    snapshot_step: int
    protected_step: int  # survives the loss of a node


def write_sample(run_dir: str, progress: Mapping[str, object], bytes_max: int) -> None:
    """Append the data of a progress notice.  On a failing disk the sample is lost."""
    with suppress(OSError):
        log = EventLog(Path(run_dir, PROTECTION_FILE), bytes_max)
        log.write("protection", **{name: progress[name] for name in _FIELDS})
        log.close()


def read_samples(run_dir: Path) -> Iterator[ProtectionSample]:
    """The samples of a run, oldest first; a run of an earlier release has none."""
    for fields in read_events(run_dir / PROTECTION_FILE):
        with suppress(msgspec.ValidationError):
            yield msgspec.convert(fields, ProtectionSample)
