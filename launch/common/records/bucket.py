"""Uploads and downloads the run's records, which are one object in the store.

The run directory has a digest of the object that it has last written or read.  While the store
still has that object, no other machine knows more, so a file that the user deletes stays deleted.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from ftrain.checkpoint.file_io.directory import explained
from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.remote.client import StoreClient
from ftrain.checkpoint.remote.protocol.messages import (
    StoreAskRecords,
    StorePutRecords,
    StoreRecords,
)
from ftrain.checkpoint.remote.records import RECORDS_NAME
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.comms.errors import CorruptionError, FtrainError, ObjectStoreError
from ftrain.comms.files import strict_path
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.files.background import off_loop
from ftrain.comms.protocol.messages import VersionId
from ftrain.comms.wire import BAD_INPUT
from ftrain.launch.common.records.catalog import RUN, changes_often, is_uploaded
from ftrain.launch.common.records.files import FileCopy, RecordFiles, fitting
from ftrain.launch.common.records.resuming import after_rollback, resumed_at, withdrawn_in

_BYTES_MAX = 12 << 20
_REQUEST_S = 600.0


class _Stored(msgspec.Struct):
    records: list[FileCopy]
    rollback: int = 0  # the generation of the newest rollback that the records know of


class BucketRecords:
    """Moves the records of these directories through ``client``.  ``warn`` gets each text once."""

    def __init__(
        self, client: StoreClient, run_dir: Path, checkpoints: Path, warn: Callable[[str], None]
    ) -> None:
        self._client = client
        self._run_dir = run_dir
        self._checkpoints = checkpoints
        self._files = RecordFiles(run_dir, checkpoints, is_uploaded)
        self._digest_path = run_dir / "state" / "records.digest"
        self._warn = warn
        self._warned: set[str] = set()
        self._uploaded: dict[str, FileCopy] = {}
        self._turn = asyncio.Lock()

    # ---- downloads

    async def download(self) -> frozenset[VersionId]:
        """Install the records that are newer than the local ones; raises FtrainError.

        Returns the withdrawn snapshots, whose checkpoints are not worth a download.
        """
        answer = await self._ask(survey=True)
        if answer.is_foreign or answer.content is None:
            return frozenset()
        with explained(self._run_dir, 0):
            return await off_loop(self._install, answer)

    def _install(self, answer: StoreRecords) -> frozenset[VersionId]:
        try:
            records = self._resumed(answer)
        except CorruptionError:
            if not strict_path.exists(self._digest_path):
                raise
            records = {}  # the next upload replaces it with this directory's records
        if self._has_seen(answer):
            records = _without_deleted(records, self._files.scan())
        self._files.install(records.values())
        self._note_seen(answer.content)
        return withdrawn_in(self._files.scan())

    async def read(self, name: str) -> bytes | None:
        """The content of one record in the store; raises FtrainError."""
        answer = await self._ask(survey=True)
        record = None if answer.is_foreign else self._resumed(answer).get(name)
        return record.content() if record else None

    def _resumed(self, answer: StoreRecords) -> dict[str, FileCopy]:
        return resumed_at(self._decode(answer), answer.newest)

    # ---- uploads

    async def upload(self, *, urgent_only: bool = False) -> None:
        """Upload the records if any has changed; raises FtrainError.

        ``urgent_only``: changes that come with every step don't count.
        """
        async with self._turn:
            with explained(self._run_dir, 0):
                local = await off_loop(self._files.scan)
            changed = [name for name, one in local.items() if self._uploaded.get(name) != one]
            routine = set(filter(changes_often, self._uploaded)) if urgent_only else set()
            if not routine.issuperset(changed):
                await self._replace_object(local)
                self._uploaded = local

    async def upload_within(self, timeout_s: float) -> str:
        """:meth:`upload`; returns why that has failed, or ""."""
        try:
            await asyncio.wait_for(self.upload(), timeout_s)
        except TimeoutError:
            return f"{self._client.name} has not answered within {timeout_s:g} s"
        except FtrainError as error:
            return str(error)
        return ""

    async def _replace_object(self, local: dict[str, FileCopy]) -> None:
        answer = await self._ask(survey=False)
        has_seen = await off_loop(self._has_seen, answer)
        if not has_seen:
            answer = await self._ask(survey=True)
        if answer.is_foreign:
            return  # the upload of a checkpoint reports that
        stored: dict[str, FileCopy] = {}
        with suppress(CorruptionError):
            stored = await off_loop(self._decode, answer)
        if has_seen:
            records = {name: _successor(stored.get(name), one) for name, one in local.items()}
        else:
            records = resumed_at(stored, answer.newest)
            records |= {name: one for name, one in local.items() if one >= stored.get(name, one)}
        kept = fitting(records.values(), _BYTES_MAX)
        if left_out := self._files.oversized | (records.keys() - {one.name for one in kept}):
            self._warn_once(
                f"{self._files.path(min(left_out))} does not fit into the run's records in"
                f" {self._client.name}, so new machines will lack it: give further experiments"
                " another --run-dir and checkpoint.remote"
            )
        content = msgspec.msgpack.encode(_Stored(kept, answer.rollback))
        request = StorePutRecords(str(self._checkpoints), content, answer.tag)
        await self._client.ask(request, _REQUEST_S)
        if has_seen or records == local:
            await off_loop(self._note_seen, content)

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._warn(text)

    # ---- the object

    async def _ask(self, *, survey: bool) -> StoreRecords:
        answer = await self._client.ask(StoreAskRecords(str(self._checkpoints), survey), _REQUEST_S)
        if not isinstance(answer, StoreRecords):
            raise ObjectStoreError(f"{self._client.name} answered with a {type(answer).__name__}")
        return answer

    def _decode(self, answer: StoreRecords) -> dict[str, FileCopy]:
        return _decode(answer.content, answer.rollback, self._client.name)

    def _has_seen(self, answer: StoreRecords) -> bool:
        with suppress(OSError):
            return self._digest_path.read_bytes() == _digest(answer.content)
        return False

    def _note_seen(self, content: bytes | None) -> None:
        with suppress(OSError):  # without the digest, the next transfer merges both sides
            write_atomically(self._digest_path, _digest(content))


def read_uploaded(store: RemoteStore, newest: VersionKey | None) -> dict[str, FileCopy]:
    """The records as a new machine gets them with the ``newest`` checkpoint.

    Blocks, and only reads.  Raises CorruptionError and ObjectStoreError.
    """
    content = store.place.get(RECORDS_NAME)
    rollback = store.marks().rollback if content is not None else None
    return resumed_at(_decode(content, rollback.fence if rollback else 0, store.name), newest)


def _decode(content: bytes | None, rollback: int, place: str) -> dict[str, FileCopy]:
    if content is None:
        return {}
    try:
        stored = msgspec.msgpack.decode(content, type=_Stored)
    except BAD_INPUT:
        raise _damaged(place) from None
    records = {one.name: one for one in stored.records if is_uploaded(one.name)}
    if any(one.content() is None for one in records.values()):
        raise _damaged(place)
    return after_rollback(records) if rollback > stored.rollback else records


def _damaged(place: str) -> CorruptionError:
    return CorruptionError(
        f"{place}/{RECORDS_NAME} is damaged. It has the run's tracker ids and"
        " skipped batches, and lists the checkpoints that must not be restored: restore the"
        " object, or delete it to continue without those"
    )


def _digest(content: bytes | None) -> bytes:
    return hashlib.sha256(content or b"").hexdigest().encode()


def _without_deleted(
    stored: Mapping[str, FileCopy], local: Mapping[str, FileCopy]
) -> dict[str, FileCopy]:
    """The checkpoint directory may be new although the run directory is not."""
    return {name: one for name, one in stored.items() if name in local or not name.startswith(RUN)}


def _successor(stored: FileCopy | None, local: FileCopy) -> FileCopy:
    """The ``local`` record, dated after the ``stored`` one even if this host's clock is behind."""
    if stored is None or stored < local:
        return local
    if stored.packed == local.packed:
        return stored
    return FileCopy(local.name, stored.written_ns + 1, local.packed)
