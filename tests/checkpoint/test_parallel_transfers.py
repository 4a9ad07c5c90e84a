"""Parallel parts, ranges and compression, and a bucket's use inside a rank."""

import os
import random
import subprocess
import sys
import threading
from contextlib import closing

import numpy as np
import pytest
from image_samples import make_identity
from s3_server import Traffic, endpoint_of, gateway

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.file_io.rate_limit import Pace
from ftrain.checkpoint.formats import chunk_encoder
from ftrain.checkpoint.formats.image_plan import ImagePlan, Segment, lay_out
from ftrain.checkpoint.formats.segment_reader import Scratch, SegmentReader
from ftrain.checkpoint.formats.segment_writer import SegmentStream
from ftrain.checkpoint.remote.backends import multipart
from ftrain.checkpoint.remote.backends.multipart import PART_BYTES, PartPool
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.checkpoint.remote.reading import RemoteFile
from ftrain.checkpoint.remote.upload import stream_object
from ftrain.comms.errors import ObjectStoreError, StoreUnreachableError
from ftrain.comms.protocol.messages import Share

pytestmark = pytest.mark.slow

THREE = Limits(attempts=1, threads=3)


class Meeting:
    """Holds the first three callers until all of them are there."""

    def __init__(self):
        self.met = threading.Event()
        self._barrier = threading.Barrier(3, self.met.set, timeout=25)

    def attend(self):
        if not self.met.is_set():
            self._barrier.wait()


def write_parts(place, name, count, at_end=lambda: None):
    buffer = np.empty(PART_BYTES, np.uint8)
    with place.writing(name) as write:
        for number in range(count):
            buffer[:] = number
            write(buffer.data)
        buffer[:] = 255
        at_end()


@pytest.mark.parametrize("names", ["a", "ab"])
def test_parts_are_parallel_and_files_share_the_memory(s3, monkeypatch, names):
    meeting = Meeting()
    buffers = []

    def allocate(nbytes):
        buffers.append(nbytes)
        return memoryview(bytearray(nbytes))

    def hold(method, path, headers):
        if "partNumber" in path:
            meeting.attend()

    monkeypatch.setattr(multipart, "page_buffer", allocate)
    with gateway(s3, "bucket", hold) as uri, closing(Place(uri, THREE)) as place:
        place.side_by_side(lambda name: write_parts(place, name, 6), names)
    assert meeting.met.is_set()
    assert len(buffers) <= THREE.threads + len(names)
    for name in names:
        stored = np.fromfile(s3.folder / "bucket" / name, np.uint8)
        assert np.array_equal(stored, np.arange(6, dtype=np.uint8).repeat(PART_BYTES))


@pytest.mark.parametrize("parts", [1, 3])
def test_an_exception_aborts_the_upload(s3, parts):
    aborts = []

    def note(method, path, headers):
        if method == "DELETE" and "uploadId" in path:
            aborts.append(path)

    with gateway(s3, "bucket", note) as uri, closing(Place(uri, Limits(threads=1))) as place:
        place.put("a", b"old")
        with pytest.raises(SystemExit):
            write_parts(place, "a", parts, sys.exit)
        assert len(aborts) == (parts > 1)
        assert place.get("a") == b"old"
        write_parts(place, "a", 2)  # the only connection is free again
        assert place.size("a") == 2 * PART_BYTES


@pytest.mark.parametrize("may_abort", [True, False])
def test_a_failed_part_publishes_nothing_and_may_be_retried(s3, may_abort):
    def refuse(method, path, headers):
        if method == "DELETE" and not may_abort:
            return 403, {}, "AccessDenied"
        return (400, {}, "BadDigest") if "partNumber=2" in path else None

    with gateway(s3, "bucket", refuse) as uri, closing(Place(uri, THREE)) as place:
        reason = "BadDigest" if may_abort else "allow s3:AbortMultipartUpload"
        with pytest.raises(ObjectStoreError, match=reason) as caught:
            write_parts(place, "a", 8)
        assert caught.value.transient
        assert place.size("a") is None


@pytest.mark.waits
def test_a_server_that_freezes_during_an_upload(s3):
    def freeze(method, path, headers):
        if "partNumber" in path:
            parts.add(path)
            thawed.clear()
        return None if thawed.is_set() else thawed.wait() and (500, {})

    parts = set()
    thawed = threading.Event()
    thawed.set()
    limits = Limits(attempts=1, request_timeout_s=0.5)
    with gateway(s3, "bucket", freeze) as uri, closing(Place(uri, limits)) as place:
        try:
            with pytest.raises(StoreUnreachableError, match="timed out"):
                write_parts(place, "a", 100)
        finally:
            thawed.set()
    assert len(parts) <= 5


def test_a_file_that_blocks_times_out(tmp_path):
    os.mkfifo(tmp_path / "a")
    with pytest.raises(StoreUnreachableError, match=r"timed out .* check the mount"):
        Place(tmp_path.as_uri(), Limits(attempts=1, request_timeout_s=0.1)).get("a")
    os.close(os.open(tmp_path / "a", os.O_RDWR))


@pytest.mark.parametrize(("bytes_per_s", "window"), [(1e9, 32), (20e6, 9), (0.4e6, 1)])
def test_the_parts_in_flight_suit_the_link(bytes_per_s, window):
    pool = PartPool(Limits())
    for _ in range(40):
        pool.adapt(pool.window * PART_BYTES / bytes_per_s)
    assert pool.window == window


@pytest.mark.parametrize("server", ["s3", "conditional_s3"])
def test_ranges_are_parallel_and_exact(request, server):
    def hold(method, path, headers):
        if armed:
            meeting.attend()

    content = random.Random(0).randbytes(11 << 20)
    meeting = Meeting()
    traffic = Traffic()
    armed = False
    with (
        gateway(request.getfixturevalue(server), "bucket", hold, traffic=traffic) as uri,
        closing(Place(uri, THREE)) as place,
    ):
        place.put("a", content[: 5 << 20])
        place.put("a.part1", content[5 << 20 :])
        file = RemoteFile(place, "a")
        file.read_into(0, [memoryview(bytearray(1))])
        before = Traffic(**vars(traffic))
        armed = True
        parts = [memoryview(bytearray(size)) for size in (3, 0, 9 << 20, *[1000] * 100)]
        seen = []
        file.read_into(7, parts, seen.append)
    nbytes = sum(map(len, parts))
    assert b"".join(parts) == b"".join(seen) == content[7 : 7 + nbytes]
    assert meeting.met.is_set()
    assert traffic.requests - before.requests == 4
    assert traffic.downloaded - before.downloaded == nbytes


@pytest.mark.parametrize("chunk_bytes", [1 << 16, 4 << 20])
def test_one_file_is_compressed_by_several_threads(tmp_path, monkeypatch, chunk_bytes):
    values = np.random.default_rng(0).standard_normal(21 << 18, np.float32)
    whole = Placement.whole(values.shape)
    segments = lay_out([Segment("w", "float32", values.shape, "0", 0, values.nbytes, whole)])
    plan = ImagePlan(segments, (Share("0", 0, 0, 1),), 5, chunk_bytes)
    identity = make_identity(5, 0, 1)
    place = Place(tmp_path.as_uri())
    meeting = Meeting()
    encode = chunk_encoder.encode_chunk

    def write(sink):
        stream = SegmentStream(sink, identity, plan, compress=True)
        for start in range(0, values.nbytes, chunk_bytes):
            chunk = values.view(np.uint8)[start : start + chunk_bytes].copy()
            stream.add(chunk.data)
            chunk[:] = 0  # the stream must be done with it
        return stream.finish(b"small")

    monkeypatch.setattr(chunk_encoder, "_slots", [])
    alone = stream_object(place, Pace(), 1, identity, write, retry=False)
    chunk_encoder._slots.extend([None] * 3)
    monkeypatch.setattr(chunk_encoder, "encode_chunk", lambda *a: meeting.attend() or encode(*a))
    assert stream_object(place, Pace(), 2, identity, write) == alone
    assert meeting.met.is_set()
    assert len(chunk_encoder._slots) == 3
    assert alone.nbytes < 0.9 * values.nbytes
    with closing(SegmentReader(RemoteFile(place, "2/5/rank0.seg"))) as reader:
        chunks = [reader.read(number, Scratch()) for number in range(reader.chunks)]
        assert b"".join(chunks) == values.tobytes()
        assert reader.small == b"small"


RANK = """
import os, signal, sys
from ftrain.checkpoint.remote.place import Place

place = Place(sys.argv[1])
place.put("a", b"x")
if os.fork() == 0:
    signal.alarm(60)
    from obstore.exceptions import GenericError
    from obstore.store import S3Store

    store = S3Store("bucket", endpoint=sys.argv[2], client_options={"allow_http": True})
    assert store.get("a").bytes() == Place(sys.argv[1]).get("a") == b"x"
    try:
        S3Store()
    except GenericError:
        sys.exit(0)
    sys.exit(1)
assert os.wait()[1] == 0
assert place.get("a") == b"x"
assert not {"pyarrow", "botocore"} & set(sys.modules)
unfinished = place.writing("b")
unfinished.__enter__()(bytes(20 << 20))
"""


def test_a_forked_worker_can_use_obstore_and_an_exit_publishes_nothing(s3, cold_start):
    uri = s3.uri("bucket")
    command = [sys.executable, "-c", RANK, uri, endpoint_of(uri)]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert not (s3.folder / "bucket/b").exists()
