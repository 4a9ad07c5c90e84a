"""Replicated state is stored once, and a rank opens only the files that hold its bytes."""

from contextlib import closing
from dataclasses import replace

import pytest
import torch
import torch.distributed.checkpoint as dcp

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.capture.copying import CopyProgram
from ftrain.checkpoint.capture.live_parts import live_parts
from ftrain.checkpoint.catalogue import catalogue
from ftrain.checkpoint.formats.codec import encode_tree
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image import ImageReader, ImageWriter, small_image
from ftrain.checkpoint.formats.manifest import DurableVersion, read_manifest
from ftrain.checkpoint.formats.segment import Footer
from ftrain.checkpoint.formats.striping import Writers
from ftrain.checkpoint.remote.fetch import fetch
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage import lazy_files
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.lazy_files import LazyFiles
from ftrain.checkpoint.tensors import Changes, StateTensor, plan_image
from ftrain.comms.errors import CorruptionError, IncompleteError, StateError
from ftrain.comms.protocol.messages import VersionId
from ftrain.runtime.dcp import FtrainReader
from ftrain.runtime.state.tensors.sharding import GroupView, key_of
from ftrain.runtime.step.restore.from_files import FileRestoration

VERSION = VersionId(1, 5)
SHAPES = [(96, 33), (48, 7), (96, 33), (24,), (96, 5), (0, 3)]
DTYPES = [torch.float32, torch.bfloat16, torch.float64, torch.uint8, torch.int16, torch.float32]
WHOLE = {
    f"w{number}": (torch.rand(shape, generator=torch.manual_seed(number)) * 200).to(dtype)
    for number, (shape, dtype) in enumerate(zip(SHAPES, DTYPES, strict=True))
}
STATE_BYTES = sum(tensor.nbytes for tensor in WHOLE.values())


def held(rank, world, shards, whole=WHOLE):
    """A rank's tensors: ``shards`` 1 is DDP, ``world`` is FSDP, and anything between is HSDP."""
    key, found = key_of(range(rank % shards, world, shards)), []
    for name, tensor in whole.items():
        rows = len(tensor) // shards
        first = rank % shards * rows
        place = Placement(tuple(tensor.shape), (first, *[0] * (tensor.dim() - 1)))
        found.append(StateTensor(name, tensor[first : first + rows].clone(), key, place))
    return found


def image(tensors, rank, world, local, chunk_bytes=4096):
    node = rank // local
    group = GroupView(rank, world, node, tuple(range(node * local, (node + 1) * local)))
    plan = plan_image(tensors, group.share, 100, chunk_bytes)
    buffer = bytearray(plan.total_bytes)
    writer = ImageWriter(buffer, plan, ImageIdentity("run", "ab", VERSION, rank, world, node, 1))
    writer.begin(encode_tree({"rank": rank}))
    program = CopyProgram(plan, tensors)
    for chunk in range(writer.chunks):
        program.copy(writer, chunk, Changes)
        writer.finish_chunk(chunk)
    writer.seal()
    return buffer


def write(store, world, local, shards, writers, ranks=None):
    for rank in range(world) if ranks is None else ranks:
        buffer = image(held(rank, world, shards), rank, world, local)
        store.write_image(1, VERSION, rank, buffer, writers=writers)


def publish(store, world):
    return read_manifest(store.publish_written(1, VERSION, "run", world))


def restored(version, rank, world, shards, copies=lambda ranks: ()):
    """Restore a rank and compare its tensors; returns the ranks whose files it opened."""
    expected = held(rank, world, shards)
    targets = [replace(one, tensor=torch.zeros_like(one.tensor)) for one in expected]
    with closing(LazyFiles(version)) as files:
        restoration = FileRestoration(files, rank, copies)
        assert restoration.small(rank) == {"rank": rank % version.world_size}
        restoration.fill(targets)
    assert all(torch.equal(a.tensor, b.tensor) for a, b in zip(targets, expected, strict=True))
    return set(files.opened)


def stored_bytes(store, version):
    with store.opened(version) as files:
        for file in files:
            file.verify()
        assert {tensor.name: tensor.missing_bytes for tensor in catalogue(files)} == dict.fromkeys(
            WHOLE, 0
        )
        return [sum(segment.nbytes for segment in file.segments) for file in files]


@pytest.fixture
def store(tmp_path):
    found = DurableStore(tmp_path / "checkpoints")
    found.begin_fence(1, "run", None)
    return found


@pytest.mark.parametrize(
    ("world", "local", "shards"), [(3, 1, 1), (6, 2, 1), (8, 4, 2), (6, 2, 2), (8, 2, 4), (4, 2, 4)]
)
def test_every_byte_is_stored_once_and_every_rank_writes(store, world, local, shards):
    write(store, world, local, shards, Writers(local))
    version = publish(store, world)
    sizes = stored_bytes(store, version)
    assert sum(sizes) == STATE_BYTES
    assert min(sizes) > STATE_BYTES / world / 2
    for rank in range(world):
        assert restored(version, rank, world, shards) == set(range(rank % shards, world, shards))


def test_nodes_with_different_numbers_of_replicas_write_one_copy_for_each_number(store):
    write(store, 12, 4, 3, Writers(4))
    version = publish(store, 12)
    assert sum(stored_bytes(store, version)) == 2 * STATE_BYTES
    restored(version, 7, 12, 3)


def test_a_small_share_is_not_spread_over_many_nodes(store, monkeypatch):
    monkeypatch.setattr(lazy_files, "_DESCRIPTORS_MAX", 2)
    write(store, 12, 1, 1, Writers(1))
    assert restored(publish(store, 12), 11, 12, 1) == {*range(8), 11}


@pytest.mark.parametrize(
    ("rank", "world", "holders"),
    [(1, 4, {2, 3}), (3, 4, {6, 7}), (5, 24, {1}), (1, 3, {2, 3, 4, 5})],
)
def test_resharding_opens_the_holders_and_the_file_with_the_ranks_own_state(
    store, rank, world, holders
):
    write(store, 8, 2, 8, Writers(2))
    assert restored(publish(store, 8), rank, world, world) == holders | {rank % 8}


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_the_dcp_reader_opens_one_file_of_each_kind_and_the_holders(store, monkeypatch):
    """Ranks 0 to 3 share w0, ranks 4 to 7 share w4, and DCP gave rank 2 the only plain value."""
    for rank in range(8):
        name = "w0" if rank < 4 else "w4"
        tensors = held(rank % 4, 4, 4, {name: WHOLE[name]})
        plan = plan_image(tensors, GroupView(rank % 4, 4, 0, (0, 1, 2, 3)).share, 0, 4096)
        small = encode_tree({"dcp": {"values": {"lr": 0.5} if rank == 2 else {}, "paths": {}}})
        identity = ImageIdentity("run", "ab", VERSION, rank, 8, 0, 1)
        store.write_tensors(1, identity, plan, live_parts(plan, tensors), small)
    publish(store, 8)
    opened, real_open = set(), DurableVersion.open

    def counted(version, rank, *opener):
        opened.add(rank)
        return real_open(version, rank, *opener)

    monkeypatch.setattr(DurableVersion, "open", counted)
    state = {"w4": torch.zeros_like(WHOLE["w4"]), "lr": 0.0}
    dcp.load(state, storage_reader=FtrainReader(store.directory))
    assert torch.equal(state["w4"], WHOLE["w4"])
    assert state["lr"] == 0.5
    assert opened == {0, 2, 4, 5, 6, 7}


def test_publishing_parses_no_footer(store, monkeypatch):
    write(store, 4, 2, 2, Writers(2))
    monkeypatch.delattr(Footer, "plan")
    assert publish(store, 4).world_size == 4


def test_survivors_write_a_complete_checkpoint_over_an_interrupted_one(store):
    write(store, 6, 2, 2, Writers(2), ranks=range(4))
    for rank in (4, 5):
        small = small_image(ImageReader(image(held(rank, 6, 2), rank, 6, 2)))
        store.write_image(1, VERSION, rank, small)
    with pytest.raises(IncompleteError, match="did not write its stripe"):
        publish(store, 6)
    assert not store.versions()
    write(store, 6, 2, 2, Writers(2, absent=(4, 5)), ranks=range(4))
    version = publish(store, 6)
    assert sum(stored_bytes(store, version)) == STATE_BYTES
    assert restored(version, 5, 6, 2) == {1, 3, 5}


def test_a_lost_ranks_own_shard_is_missed_at_publication(store):
    write(store, 2, 1, 2, None, ranks=[0])
    store.write_image(1, VERSION, 1, small_image(ImageReader(image(held(1, 2, 2), 1, 2, 1))))
    with pytest.raises(IncompleteError, match="tensors of ranks 1"):
        publish(store, 2)


def test_stripes_of_nodes_with_different_tensors_are_not_published(store):
    images = [image(held(0, 2, 1), 0, 2, 1), image(held(1, 2, 1)[::-1], 1, 2, 1)]
    for rank, buffer in enumerate(images):
        store.write_image(1, VERSION, rank, buffer, writers=Writers(1))
    with pytest.raises(IncompleteError, match="different tensors"):
        publish(store, 2)
    for rank, buffer in enumerate(images):
        store.write_image(1, VERSION, rank, buffer)
    assert restored(publish(store, 2), 1, 2, 1) == {1}


def test_a_stripe_that_went_bad_in_memory_is_not_written(store):
    buffer = image(held(0, 2, 1), 0, 2, 1)
    buffer[ImageReader(buffer).header.layout.data_offset + 9] ^= 1
    with pytest.raises(CorruptionError, match="chunk 0"):
        store.write_image(1, VERSION, 0, buffer, writers=Writers(1))
    assert not list(store.directory.glob("1/5/*"))


def test_the_object_store_repairs_a_stripe_and_gives_back_the_same_checkpoint(store, tmp_path):
    write(store, 4, 2, 2, Writers(2))
    version = publish(store, 4)
    remote = RemoteStore(Place((tmp_path / "bucket").as_uri()))
    remote.begin_fences(store.fence_files())
    with store.opened(version) as files:
        records = [remote.upload(1, file) for file in files]
    copy = remote.publish(1, VERSION, "run", "ab", 4, records)
    fetched = read_manifest(fetch(remote, copy, DurableStore(tmp_path / "fetched"))).manifest
    assert (fetched.files, fetched.index) == (version.manifest.files, version.manifest.index)

    content = bytearray(version.file(2).read_bytes())
    content[4100] ^= 1
    version.file(2).write_bytes(content)
    assert restored(version, 1, 4, 2) == {1, 3}
    with pytest.raises(CorruptionError, match=r"rank2\.seg: chunk 0"):
        restored(version, 0, 4, 2)
    with remote.opened(copy) as objects:
        assert restored(version, 0, 4, 2, lambda ranks: [objects[r] for r in ranks]) == {0, 2}


def test_another_shape_is_refused_by_name(store):
    write(store, 4, 2, 4, Writers(2))
    targets = held(0, 4, 4, {"w0": torch.zeros(100, 33)})
    with closing(LazyFiles(publish(store, 4))) as files, pytest.raises(StateError, match="w0 is"):
        FileRestoration(files, 0).fill(targets)


def test_an_impossible_index_is_damage(store):
    write(store, 2, 1, 2, None)
    version = publish(store, 2)
    for text in ("no base64", "AAAA", version.manifest.index[:-12]):
        broken = replace(version, manifest=replace(version.manifest, index=text))
        with pytest.raises(CorruptionError, match="impossible index"):
            restored(broken, 0, 1, 1)
