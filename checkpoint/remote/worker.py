"""The process that uses an object store, so that nobody else waits for it.

``python -m ftrain.checkpoint.remote.worker --fd N``: descriptor N is a local socket to the process
that started it (client.py), whose first message is :class:`StoreSetup`.  It does one request at a
time, at the lowest priority unless a predecessor starved, and ends with its parent.  The parent
cancels a request by killing the process.  It cancels an upload by closing the socket first: the
next report of progress then fails, which aborts the upload.
"""

from __future__ import annotations

import argparse
import os
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from dataclasses import astuple
from functools import cached_property
from pathlib import Path
from typing import Any

from ftrain.checkpoint.formats.manifest import DIRECT_KEY, FileRecord, stated_version
from ftrain.checkpoint.protocol.marks import Marks
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.remote.common_history import send_fences, take_prefix
from ftrain.checkpoint.remote.fetch import fetch, fetch_fences, fetch_files
from ftrain.checkpoint.remote.pins import download_pins, upload_pins
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.protocol.messages import (
    Answer,
    StoreAskRecords,
    StoreAskVersions,
    StoreBeginFences,
    StoreDone,
    StoreFailed,
    StoreFetch,
    StoreFetchFences,
    StoreFetchFiles,
    StoreFile,
    StoreHold,
    StorePins,
    StoreProgress,
    StorePublish,
    StorePutRecords,
    StoreSetup,
    StoreSweep,
    StoreTold,
    StoreUpload,
    StoreUploaded,
    StoreVersion,
    StoreVersions,
)
from ftrain.checkpoint.remote.records import is_copy_of, read_records, write_records
from ftrain.checkpoint.remote.store import RemoteStore, RemoteVersion
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import CorruptionError, FtrainError, PeerLostError, RemoteProtocolError
from ftrain.comms.host.process import (
    die_with_parent,
    ignore_stop_signals,
    lower_priority,
    set_oom_score_adj,
)
from ftrain.comms.transport.local import LocalSocket, close_all, from_descriptor

_NICE = 19
_OOM_SCORE = 500  # the first to go: what it does can be done again
_PROGRESS_S = 0.2


class Worker:
    """Does what its parent asks for."""

    def __init__(self, sock: LocalSocket, setup: StoreSetup) -> None:
        self._socket = sock
        self._setup = setup
        self._lock = threading.Lock()  # several threads report
        self._done_bytes = self._total_bytes = 0
        self._next_s = 0.0
        self._handlers: dict[type, Callable[[Any], Answer]] = {
            StoreHold: self._hold,
            StoreBeginFences: self._begin_fences,
            StoreUpload: self._upload,
            StorePublish: self._publish,
            StoreAskVersions: self._versions,
            StoreFetch: self._fetch,
            StoreFetchFiles: self._fetch_files,
            StoreFetchFences: self._fetch_fences,
            StoreSweep: self._sweep,
            StorePins: self._pins,
            StoreAskRecords: self._ask_records,
            StorePutRecords: self._put_records,
        }

    def serve(self) -> None:
        """Answer until the parent is gone: PeerLostError."""
        while True:
            request, fds = self._socket.receive()
            close_all(fds)
            handler = self._handlers.get(type(request))
            if handler is None:
                raise RemoteProtocolError(f"a {type(request).__name__} is no request to a store")
            self._begin(0)
            answer: Answer | StoreFailed
            try:
                answer = handler(request)
            except FtrainError as error:
                answer = StoreFailed(_kind_of(error), str(error))
            self._say(answer)

    # ---- requests

    @cached_property
    def _store(self) -> RemoteStore:
        place = Place(self._setup.uri, self._setup.limits, self._tell)
        return RemoteStore(place, self._setup.owner)

    def _hold(self, request: StoreHold) -> Answer:
        return take_prefix(self._store, request)

    def _begin_fences(self, request: StoreBeginFences) -> Answer:
        local = DurableStore(request.directory)
        if (marks := local.marks()) != Marks() and is_copy_of(self._store, local):
            self._store.add_marks(marks)  # first: a fence alone would let a sweep delete too much
        send_fences(local, self._store)
        return StoreDone()

    def _upload(self, request: StoreUpload) -> Answer:
        path = Path(request.directory, str(request.fence), f"{request.step}.json")
        version = stated_version(path)
        if not set(request.ranks) <= set(range(version.world_size)):
            raise CorruptionError(f"{path} has {version.world_size} ranks, not {request.ranks}")
        self._begin(sum(version.manifest.files[rank].nbytes for rank in request.ranks))

        def upload(rank: int) -> FileRecord:
            reader = version.open(rank)
            try:
                return self._store.upload(request.fence, reader, self._progress)
            finally:
                reader.close()

        files = self._store.place.side_by_side(upload, request.ranks)
        return StoreUploaded(tuple(StoreFile(*astuple(file)) for file in files))

    def _publish(self, request: StorePublish) -> Answer:
        index = ""
        if request.directory:
            path = Path(request.directory, str(request.fence), f"{request.version.step}.json")
            index = stated_version(path).manifest.index or ""
        published = self._store.publish(
            request.fence,
            request.version,
            request.run_id,
            request.topology,
            request.world_size,
            [FileRecord(*astuple(file)) for file in request.files],
            request.extra,
            index,
        )
        return StoreDone((published.where,))

    def _versions(self, request: StoreAskVersions) -> Answer:
        if request.directory:
            local = DurableStore(request.directory)
            here, there = local.marks(), self._store.marks()
            if here != there and is_copy_of(self._store, local):
                self._store.add_marks(here)
                local.add_marks(there)
        survey = self._store.survey()
        return StoreVersions(
            tuple(map(_described, survey.versions)),
            tuple(map(_described, survey.hidden)),
            survey.problems,
            survey.fence,
        )

    def _fetch(self, request: StoreFetch) -> Answer:
        version = self._store.stated(request.fence, request.step)
        self._begin(version.nbytes)
        target = DurableStore(request.directory)
        files = [FileRecord(*astuple(file)) for file in request.files]
        return StoreDone((str(fetch(self._store, version, target, self._progress, files)),))

    def _fetch_files(self, request: StoreFetchFiles) -> Answer:
        version = self._store.stated(request.fence, request.step)
        if not set(request.ranks) <= set(range(version.world_size)):
            raise CorruptionError(f"{version.where} lacks some of the ranks {request.ranks}")
        self._begin(sum(version.manifest.files[rank].nbytes for rank in request.ranks))
        target = DurableStore(request.directory)
        files = fetch_files(self._store, version, target, request.ranks, self._progress)
        return StoreUploaded(tuple(StoreFile(*astuple(file)) for file in files))

    def _fetch_fences(self, request: StoreFetchFences) -> Answer:
        fetch_fences(self._store, DurableStore(request.directory))
        return StoreDone()

    def _sweep(self, request: StoreSweep) -> Answer:
        policy = Retention.of_job(request.keep_last, request.keep_every, request.pins)
        direct = Retention(*request.direct)
        removed = self._store.sweep(policy, request.run_id, active=request.active, direct=direct)
        return StoreDone(removed)

    def _pins(self, request: StorePins) -> Answer:
        copy = upload_pins if request.upload else download_pins
        copy(self._store, DurableStore(request.directory))
        return StoreDone()

    def _ask_records(self, request: StoreAskRecords) -> Answer:
        return read_records(self._store, DurableStore(request.directory), survey=request.survey)

    def _put_records(self, request: StorePutRecords) -> Answer:
        write_records(self._store, DurableStore(request.directory), request.content, request.tag)
        return StoreDone()

    # ---- reports

    def _begin(self, total_bytes: int) -> None:
        self._done_bytes, self._total_bytes, self._next_s = 0, total_bytes, 0.0

    def _progress(self, nbytes: int) -> None:
        with self._lock:
            self._done_bytes += nbytes
            now = time.monotonic()
            if now < self._next_s:
                return
            self._socket.send(StoreProgress(self._done_bytes, self._total_bytes))
            self._next_s = now + _PROGRESS_S  # after a failure, each thread has to fail too

    def _tell(self, text: str) -> None:
        self._say(StoreTold(text))

    def _say(self, message: object) -> None:
        with self._lock:
            self._socket.send(message)


def _kind_of(error: FtrainError) -> str:
    """The name of the error's nearest type in comms/errors.py."""
    return next(c.__name__ for c in type(error).__mro__ if c.__module__ == FtrainError.__module__)


def _described(version: RemoteVersion) -> StoreVersion:
    manifest = version.manifest
    return StoreVersion(
        manifest.fence,
        version.version,
        manifest.run_id,
        manifest.topology,
        manifest.world_size,
        version.nbytes,
        manifest.written_s,
        DIRECT_KEY in manifest.extra,
    )


def main(argv: Sequence[str] | None = None) -> int:
    """Entry point of the process."""
    parser = argparse.ArgumentParser(prog="ftrain.checkpoint.remote.worker")
    parser.add_argument("--fd", type=int, required=True, help="local socket to the parent")
    sock = from_descriptor(parser.parse_args(argv).fd)
    die_with_parent(sock.peer_pid)
    ignore_stop_signals()
    set_oom_score_adj(_OOM_SCORE)
    try:
        setup, fds = sock.receive()
        close_all(fds)
        if not isinstance(setup, StoreSetup):
            raise RemoteProtocolError("the first message has to be a StoreSetup")
        if setup.low_priority:
            lower_priority(_NICE)  # threads that come later inherit it
        Worker(sock, setup).serve()
    except PeerLostError:
        pass
    return 0


if __name__ == "__main__":
    try:
        os._exit(main())
    except Exception:  # a bug; the interpreter's shutdown would wait for running transfers
        traceback.print_exc()
        os._exit(1)
