"""Tells every node's fork server what the ranks have imported by their first steps.

A few ranks each leave a record in the launch's handoff folder.  The agents, those of spares too,
combine the records and send them to their servers.
"""

from __future__ import annotations

import _thread
import hashlib
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ftrain.comms.environment import launch_context, rank_environment
from ftrain.comms.files.handoff import Handoff, launch_handoff
from ftrain.comms.host.host_memory import host_memory
from ftrain.comms.host.source_files import FileStamp, stamp_file
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.launch.worker.import_recorder import NO_MATCH, ImportRecorder
from ftrain.launch.worker.messages import LateImports
from ftrain.runtime.base.patching.catalog import LATE_IMPORTS
from ftrain.runtime.base.patching.switches import guarded, is_on

_RANKS_MAX = 8  # that record
_POLL_S = 1.0
_SETTLE_S = 2.0  # after the first step: the next ones import too, and a short job gains nothing
_WORTHWHILE_S = 0.1
_FREE_BYTES_MIN = 1 << 30  # imports take hundreds of MB in the server, and again in its trial


@dataclass(frozen=True, slots=True)
class _Record:
    ranks: tuple[int, ...]  # all that record
    imports: dict[str, tuple[str, ...]]
    digests: dict[str, int]
    files: list[tuple[bytes, str]]  # the user's, with a hash
    import_s: dict[str, float]


@guarded(LATE_IMPORTS)
def record_late_imports(directory: str, files: tuple[FileStamp, ...]) -> None:
    """In a rank, before its script runs.  ``files`` are the script's, as far as they are known."""
    context = launch_context()
    if context is None or context.telemetry_fd < 0 or context.formation.warm_up:
        return
    place = rank_environment()
    last = place.world_size - 1
    ranks = tuple(sorted({last * part // (_RANKS_MAX - 1) for part in range(_RANKS_MAX)}))
    if place.rank not in ranks:
        return
    recorder, page = ImportRecorder(directory), TelemetryPage(context.telemetry_fd)
    handoff, stamps = launch_handoff(context.config), [stamp_file(one[0]) for one in files]

    @guarded(LATE_IMPORTS)
    def publish() -> None:
        pause = _thread.allocate_lock()  # a script may replace time.sleep
        pause.acquire()
        while not page[Word.FIRST_STEP_NS]:
            pause.acquire(timeout=_POLL_S)
        pause.acquire(timeout=_SETTLE_S)
        recorder.stop()
        stamps.extend(recorder.files)
        hashes = [(path, _hash(path)) for path in sorted({one[0] for one in stamps})]
        unedited = all(stamp_file(one[0]) == one for one in stamps)  # so they are what has run
        if unedited and is_on(LATE_IMPORTS):
            imports, digests = dict(recorder.imports), recorder.digests.copy()
            import_s = {name: recorder.import_s.get(name, 0.0) for name in imports}
            record = _Record(ranks, imports, digests, hashes, import_s)
            with suppress(ValueError):  # a name that is no UTF-8
                handoff.write(f"imports-{place.rank}", msgspec.json.encode(record))
        pause.acquire()  # the number of the rank's threads stays constant

    _thread.start_new_thread(publish, ())  # some scripts join every thread that `threading` lists


def read_late_imports(handoff: Handoff) -> LateImports | None:
    """What a fork server should import.

    None until all records of the present script are there, and while the job needs the memory.
    """
    first = _read(handoff, 0)
    if first is None or host_memory().free_bytes < _FREE_BYTES_MIN:
        return None
    records = [first, *filter(None, (_read(handoff, rank) for rank in first.ranks[1:]))]
    files = {one for record in records for one in record.files}
    stamps = tuple(stamp_file(path) for path, _ in files)
    if len(records) < len(first.ranks) or any(_hash(path) != known for path, known in files):
        return None
    import_s = {name: cpu_s for record in records for name, cpu_s in record.import_s.items()}
    if sum(import_s.values()) < _WORTHWHILE_S:
        return LateImports({}, {}, {}, ())
    digests: dict[str, int] = {}
    imports: dict[str, set[str]] = {name: set() for one in records for name in one.imports}
    for record in records:
        for name, digest in record.digests.items():
            if digests.setdefault(name, digest) != digest:
                digests[name] = NO_MATCH
        ever = set().union(*record.imports.values())
        for name, variables in imports.items():
            variables.update(record.imports.get(name, ever))
    listed = {name: tuple(variables) for name, variables in imports.items()}
    return LateImports(listed, digests, import_s, stamps)


def _read(handoff: Handoff, rank: int) -> _Record | None:
    try:
        return msgspec.json.decode(handoff.read(f"imports-{rank}") or b"", type=_Record)
    except msgspec.DecodeError:
        return None


def _hash(path: bytes) -> str:
    try:
        return hashlib.sha256(Path(os.fsdecode(path)).read_bytes()).hexdigest()
    except OSError:
        return ""
