"""The messages that carry records between the coordinator and the agents.

The coordinator sends an offer and waits for the reply before the next one.  Each side includes what
the other has not got on this connection, so a new connection starts over and nothing is resent.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from ftrain.comms import wire
from ftrain.comms.files.handoff import Handoff
from ftrain.launch.common.records.catalog import CHECKPOINTS, HANDOFF, RUN, STATE
from ftrain.launch.common.records.files import PACKED_BYTES_MAX, FileCopy, RecordFiles, fitting

_MESSAGE_BYTES_MAX = PACKED_BYTES_MAX + (1 << 20)
_ALL_BYTES_MAX = 64 << 20
_MARKER_FOLDERS = {RUN: STATE, CHECKPOINTS: f"{CHECKPOINTS}/"}
_MARKER_SUFFIX = ".coordinator"
_LAUNCH_FILE = "launch.id"  # in the handoff folder


@dataclass(frozen=True, slots=True)
class RecordsOffer:
    """Install these records, and reply with those that have changed."""

    connection: str  # random; the first offer on a connection has no records
    marker: str  # see leave_markers()
    launch: str
    records: tuple[FileCopy, ...] = ()


@dataclass(frozen=True, slots=True)
class RecordsReply:
    """The offered records are installed, unless there is a ``problem``."""

    connection: str
    private: tuple[str, ...]  # the roots that this host does not share with the coordinator's
    records: tuple[FileCopy, ...] = ()
    has_more: bool = False
    problem: str = ""


class PeerRecords:
    """What the other end of one connection has."""

    def __init__(self) -> None:
        self._known: dict[str, FileCopy] = {}

    def has(self, records: Iterable[FileCopy]) -> None:
        """The peer has these records, or newer ones."""
        for record in records:
            self._known[record.name] = max(record, self._known.get(record.name, record))

    def lacks(self, records: Iterable[FileCopy]) -> tuple[tuple[FileCopy, ...], bool]:
        """The records for the next message, and whether more remain."""
        known = self._known
        carried = fitting(records, _ALL_BYTES_MAX)
        due = [one for one in carried if one.name not in known or known[one.name] < one]
        batch = fitting(due, _MESSAGE_BYTES_MAX)
        return tuple(batch), len(batch) < len(due)


def leave_markers(files: RecordFiles, marker: str, launch: str) -> None:
    """Put a file into each of the coordinator's directories, for the hosts that share it.

    Its name is new, so no host has cached that it is absent.  A host that does not find it gets
    copies of files that it has already, and leaves those alone.
    """
    begin_handoff(files, launch)
    for folder in map(files.path, _MARKER_FOLDERS.values()):
        with suppress(OSError):
            for old in folder.glob(f"*{_MARKER_SUFFIX}"):
                old.unlink()
            (folder / f"{marker}{_MARKER_SUFFIX}").touch()


def private_roots(files: RecordFiles, marker: str) -> tuple[str, ...]:
    """The roots in which this host does not find the coordinator's marker."""
    return tuple(
        root
        for root, folder in _MARKER_FOLDERS.items()
        if not os.path.exists(files.path(folder) / f"{marker}{_MARKER_SUFFIX}")
    )


def begin_handoff(files: RecordFiles, launch: str) -> None:
    """Empty this host's handoff folder if it is an earlier launch's."""
    handoff = Handoff(str(files.path(HANDOFF)))
    if handoff.read(_LAUNCH_FILE) != launch.encode():
        handoff.clear()
        handoff.write(_LAUNCH_FILE, launch.encode())


wire.register(RecordsOffer, RecordsReply)
