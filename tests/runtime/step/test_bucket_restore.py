"""Direct uploads: checkpoints go from snapshots to a real S3 server, and come back by ranges."""

import shutil
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest
import torch
from s3_server import Traffic, gateway
from small_versions import save
from test_file_restore import STATE_BYTES, VERSION, held, image, restored, stored_bytes, write

from ftrain.checkpoint.capture.live_parts import live_parts
from ftrain.checkpoint.file_io.rate_limit import Pace
from ftrain.checkpoint.formats.image import ImageReader, small_image
from ftrain.checkpoint.formats.striping import Writers
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.remote.bucket import BucketStore
from ftrain.checkpoint.remote.common_history import EXCHANGED_NAME
from ftrain.checkpoint.remote.fetch import fetch
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.lazy_files import LazyFiles
from ftrain.checkpoint.storage.publisher import Publisher
from ftrain.comms.errors import CorruptionError, IncompleteError, StateError, StoreUnreachableError
from ftrain.runtime.base.failures import can_pass
from ftrain.runtime.step.restore.from_files import FileRestoration

pytestmark = pytest.mark.slow

LARGE = {f"w{n}": torch.rand(1200, 640, generator=torch.manual_seed(n)) for n in range(4)}


@pytest.fixture
def open_bucket(s3, tmp_path):
    """Opens the same bucket as another host would."""
    with ExitStack() as stack:

        def open_one(*refuse, pace=None, traffic=None):
            uri = stack.enter_context(gateway(s3, "bucket/run", *refuse, traffic=traffic))
            place = stack.enter_context(closing(Place(uri, Limits(attempts=1))))
            return BucketStore(tmp_path / "disk", RemoteStore(place), pace)

        yield open_one


@pytest.fixture
def bucket(open_bucket):
    store = open_bucket()
    store.begin_fence(1, "run", None)
    return store


def publish(store, world):
    Publisher(store, "run").publish(1, VERSION, world)
    return store.stated(store.find().where)


def restore_large(store, rank, world, shards):
    expected = held(rank, world, shards, LARGE)
    targets = [replace(one, tensor=torch.zeros_like(one.tensor)) for one in expected]
    with closing(LazyFiles(store.stated(store.where((1, VERSION.step))))) as files:
        FileRestoration(files, rank, readers=3).fill(targets)
    assert all(torch.equal(a.tensor, b.tensor) for a, b in zip(targets, expected, strict=True))
    return sum(one.tensor.nbytes for one in expected)


def write_large(store, world, shards):
    for rank in range(world):
        snapshot = image(held(rank, world, shards, LARGE), rank, world, 1, 16 << 20)
        store.write_image(1, VERSION, rank, snapshot, writers=Writers(1))
    publish(store, world)


@pytest.mark.parametrize(("world", "local", "shards"), [(3, 1, 1), (6, 2, 2), (4, 2, 4)])
def test_each_byte_is_uploaded_once_and_none_touches_the_disk(bucket, world, local, shards):
    write(bucket, world, local, shards, Writers(local))
    assert not bucket.versions()
    version = publish(bucket, world)
    assert version.where == "s3://bucket/run/1/5.json"
    assert sum(stored_bytes(bucket, version)) == STATE_BYTES
    assert restored(version, 1, world, shards) == set(range(1 % shards, world, shards))
    assert not bucket.directory.exists()


def test_a_direct_upload_can_be_downloaded_like_a_copy(bucket, tmp_path):
    write(bucket, 3, 1, 1, Writers(1))
    publish(bucket, 3)
    local = DurableStore(tmp_path / "local")
    fetch(bucket.remote, bucket.remote.find(), local)
    restored(local.find(), 1, 2, 2)


def test_replicas_complete_the_upload_of_a_lost_host(bucket):
    write(bucket, 3, 1, 1, Writers(1), ranks=[0, 1])
    with pytest.raises(CorruptionError, match=r"rank2\.seg is missing"):
        publish(bucket, 3)
    lost = ImageReader(image(held(2, 3, 1), 2, 3, 1))
    bucket.write_image(1, VERSION, 2, small_image(lost))
    with pytest.raises(IncompleteError):
        publish(bucket, 3)
    write(bucket, 3, 1, 1, Writers(1, absent=[2]), ranks=[0, 1])
    restored(publish(bucket, 3), 2, 3, 1)
    with pytest.raises(StateError, match="published already"):
        write(bucket, 3, 1, 1, None, ranks=[0])


def test_a_rank_without_a_snapshot_uploads_its_live_tensors(bucket):
    tensors = held(0, 1, 1)
    like = ImageReader(image(tensors, 0, 1, 1))
    bucket.write_tensors(1, like.identity, like.plan, live_parts(like.plan, tensors), like.small)
    restored(publish(bucket, 1), 0, 1, 1)


def test_a_damaged_snapshot_or_a_cancelled_upload_leaves_no_object(bucket, open_bucket):
    snapshot = image(held(0, 1, 1), 0, 1, 1)
    pace = Pace()
    pace.cancel("a stop has come")
    with pytest.raises(StateError, match="a stop has come"):
        open_bucket(pace=pace).write_image(1, VERSION, 0, snapshot)
    snapshot[-5000] ^= 1
    with pytest.raises(CorruptionError):
        bucket.write_image(1, VERSION, 0, snapshot)
    assert list(bucket.remote.place.sizes()) == ["1/fence.json"]


def test_a_newer_generation_hides_a_late_checkpoint(bucket):
    write(bucket, 1, 1, 1, None)
    bucket.begin_fence(2, "run", None)
    with pytest.raises(StateError, match="would not be resumed"):
        publish(bucket, 1)
    assert not bucket.versions()


@pytest.mark.parametrize("world", [2, 3, 4])
def test_a_rank_downloads_little_more_than_its_shards_at_any_size(bucket, open_bucket, world):
    write_large(bucket, 3, 3)
    for rank in range(world):
        traffic = Traffic()
        nbytes = restore_large(open_bucket(traffic=traffic), rank, world, world)
        assert traffic.downloaded <= 1.1 * nbytes
        assert traffic.requests < 25


@pytest.mark.parametrize(("free_percent", "downloads"), [(50, 1), (5, 4)])
def test_the_ranks_of_a_host_download_replicated_state_once_if_the_disk_has_room(
    bucket, open_bucket, tmp_path, monkeypatch, free_percent, downloads
):
    write_large(bucket, 3, 1)
    # The machine's own disk may be nearly full.
    usage = shutil.disk_usage(tmp_path)
    usage = usage._replace(free=usage.total * free_percent // 100)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    traffic = Traffic()
    for rank in range(4):
        store = open_bucket(traffic=traffic)
        store.download_cache = tmp_path / "downloads"
        nbytes = restore_large(store, rank, 4, 1)
    assert downloads * nbytes <= traffic.downloaded <= 1.1 * downloads * nbytes
    (tmp_path / "no-folder").touch()
    store.download_cache = tmp_path / "no-folder"
    restore_large(store, 0, 4, 1)


def test_an_outage_is_waited_for_and_is_no_damage(bucket, open_bucket):
    outage = []
    store = open_bucket(lambda *request: (503, {}) if outage else None)
    write(store, 1, 1, 1, None)
    version = publish(store, 1)
    outage.append(True)
    survey, _ = store.listing()
    assert survey.versions == (version,)
    with pytest.raises(StoreUnreachableError) as raised:
        restored(version, 0, 1, 1)
    assert can_pass(raised.value)


def test_the_sweep_of_copies_keeps_the_direct_uploads_that_a_disk_would_have_kept(bucket):
    for step in (1, 2, 3, 4):
        save(bucket, 1, step)
    bucket.remote.sweep(Retention(1), "run", direct=Retention(3))
    assert [one.step for one in bucket.versions()] == [4, 3, 2]


def test_the_disk_can_continue_the_history_without_the_bucket(bucket, tmp_path):
    bucket.begin_fence(2, "run", VERSION)
    expected = bucket.remote.fence_files()
    bucket.remote = None
    local = DurableStore(tmp_path)
    bucket.copy_history(local)
    assert local.fence_files() == expected
    assert {*(tmp_path / EXCHANGED_NAME).read_text().split()} == {one.xxh3 for one in expected}
