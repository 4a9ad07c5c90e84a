"""S3's regions and its limit on the size of an object."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import unquote

import pytest
from remote_samples import names_in, save, segments_of
from s3_server import S3Server, gateway

from ftrain.checkpoint.formats.manifest import DurableVersion
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.remote.backends.multipart import PART_BYTES
from ftrain.checkpoint.remote.fetch import fetch
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import ObjectStoreError

PIECE_BYTES = 100_001


@contextmanager
def opened(uri: str, **limits: int) -> Iterator[RemoteStore]:
    place = Place(uri, Limits(pause_s=0.01, **limits))
    try:
        yield RemoteStore(place)
    finally:
        place.close()


def upload(store: RemoteStore, local: DurableStore, version: DurableVersion) -> None:
    store.begin_fences(local.fence_files())
    reader = version.open(0)
    try:
        record = store.upload(version.fence, reader)
    finally:
        reader.close()
    store.publish(version.fence, version.version, "run", version.manifest.topology, 1, [record])


@pytest.fixture
def local(tmp_path: Path) -> DurableStore:
    return DurableStore(tmp_path / "checkpoints")


def test_the_default_object_fits_into_the_parts_that_s3_allows() -> None:
    assert Limits().object_bytes_max <= 10_000 * PART_BYTES


@pytest.mark.parametrize(("written", "read"), [(PIECE_BYTES, 1 << 30), (1 << 30, PIECE_BYTES)])
def test_split_and_whole_objects_are_read_whatever_the_limit(
    s3: S3Server, local: DurableStore, tmp_path: Path, written: int, read: int
) -> None:
    with opened(s3.uri("bucket/run"), object_bytes_max=written) as store:
        upload(store, local, save(local, 1, 5, world_size=1))
    sizes = [path.stat().st_size for path in (s3.folder / "bucket/run/1/5").iterdir()]
    assert max(sizes) <= written
    assert len(sizes) == -(-sum(sizes) // written)
    with opened(s3.uri("bucket/run"), object_bytes_max=read) as store:
        fetch(store, store.find(), DurableStore(tmp_path / "back"))
    assert segments_of(tmp_path / "back") == segments_of(local.directory)


def test_only_the_failed_piece_is_sent_again_and_all_are_swept(
    s3: S3Server, local: DurableStore, tmp_path: Path
) -> None:
    puts: Counter[str] = Counter()

    def refuse(method: str, path: str, headers: object) -> tuple[int, dict] | None:
        if method != "PUT" or "/5/" not in path:
            return None
        puts[name := path.rpartition("/")[2]] += 1
        return (400, {}) if name == "rank0.seg.part2" and puts[name] == 1 else None

    version = save(local, 1, 5, world_size=1)
    with (
        gateway(s3, "bucket/run", refuse) as uri,
        opened(uri, object_bytes_max=PIECE_BYTES) as store,
    ):
        upload(store, local, version)
        upload(store, local, version)
        assert list(puts.values())[:3] == [1, 1, 2]
        fetch(store, store.find(), DurableStore(tmp_path / "back"))
        assert segments_of(tmp_path / "back") == segments_of(local.directory)
        upload(store, local, save(local, 1, 6, world_size=1))
        store.sweep(Retention(1), "run")
    assert not [name for name in names_in(s3.folder / "bucket/run") if name.startswith("1/5")]


def test_a_lost_piece_is_damage(s3: S3Server, local: DurableStore) -> None:
    with opened(s3.uri("bucket/run"), object_bytes_max=PIECE_BYTES) as store:
        upload(store, local, save(local, 1, 5, world_size=1))
        (s3.folder / "bucket/run/1/5/rank0.seg.part1").unlink()
        s3.restart()
        survey = store.survey()
    assert not survey.versions
    assert f"rank0.seg has {PIECE_BYTES} of" in survey.problems[0]


@pytest.mark.parametrize("named", [True, False])
def test_a_bucket_in_another_region(s3: S3Server, local: DurableStore, named: bool) -> None:
    def refuse(method: str, path: str, headers) -> tuple[int, dict] | None:
        if "/eu-west-3/s3/" in headers.get("Authorization", unquote(path)):
            return None
        return 301, {"x-amz-bucket-region": "eu-west-3"} if named else {}

    with gateway(s3, "bucket/run", refuse) as uri:
        if not named:
            with opened(uri) as store, pytest.raises(ObjectStoreError, match=r"\?region="):
                store.survey()
            uri += "&region=eu-west-3"
        with opened(uri) as store:
            upload(store, local, save(local, 1, 5, world_size=1, numbers=100))
            assert store.find().step == 5
