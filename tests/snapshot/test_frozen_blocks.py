"""Frozen tensors are held once by a real snapshot manager, and every snapshot is still exact."""

import mmap
import os
from contextlib import closing, contextmanager

import pytest
import torch
from manager_process import RUN_ID, TOPOLOGY, Manager

from ftrain.checkpoint.capture import change_detector
from ftrain.checkpoint.capture.engine import CaptureEngine
from ftrain.checkpoint.file_io.files import LocalFile
from ftrain.checkpoint.formats.frozen_block import LABEL_BYTES
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.formats.segment_reader import SegmentReader
from ftrain.checkpoint.tensors import Changes, StateTensor
from ftrain.comms.errors import MemoryShortError
from ftrain.comms.protocol.messages import Share, VersionId
from ftrain.runtime.step.restore.restoration import Restoration
from ftrain.snapshot.client import SnapshotClient
from ftrain.snapshot.protocol.messages import Flush, Flushed

pytestmark = pytest.mark.slow

MIB = 1024 * 1024
SIZES = {"adapter": 1000, "embedding": 2_000_003, "bias": 7, "matrix": 1_000_000}


def model(trained=("adapter",)):
    generator = torch.Generator().manual_seed(0)
    return tuple(
        StateTensor.whole(
            name,
            torch.rand(size, generator=generator),
            "all",
            Changes.IN_STEP if name in trained else Changes.NEVER,
        )
        for name, size in SIZES.items()
    )


class Trainer:
    """A rank's client and capture engine."""

    def __init__(self, manager, state, rank, ranks, epoch):
        self.state, self.epoch, self.notes, self.expected = state, epoch, [], {}
        self.client = SnapshotClient(
            manager.socket_path, rank=rank, world_size=ranks, epoch=epoch, node=0
        )
        self.engine = CaptureEngine(
            self.client,
            lambda version, rank: ImageIdentity(RUN_ID, TOPOLOGY, version, rank, ranks, 0, 100),
            lambda key: Share(key, 0, rank, ranks),
            rank=rank,
            chunk_bytes=16 * MIB,
            on_note=self.notes.append,
            open_block=self.client.open_block,
        )

    def steps(self, *steps, wait_s=None):
        for step in steps:
            self.expected[step] = [one.tensor.clone() for one in self.state]
            self.engine.start(VersionId(self.epoch, step), self.state, b"", wait_s=wait_s)
            self.engine.barrier(60)
            assert self.engine.drain(60)
            self.state[0].tensor.add_(1)

    def restored(self, version):
        images = [ImageReader(image.buffer) for image in self.client.open(version)]
        for image in images:
            image.verify()
        found = restored(images)
        self.client.release(version)
        return found

    def assert_exact(self, *steps):
        for step in steps:
            assert_equal(self.restored(VersionId(self.epoch, step)), self.expected[step])


@contextmanager
def trainer(manager, state=None, rank=0, ranks=1, epoch=1):
    one = Trainer(manager, state or model(), rank, ranks, epoch)
    try:
        yield one
    finally:
        one.engine.close()
        one.client.close()


def restored(images):
    state = model()
    for one in state:
        one.tensor.zero_()
    Restoration(images).fill(state)
    return [one.tensor for one in state]


def assert_equal(found, expected):
    assert all(torch.equal(a, b) for a, b in zip(found, expected, strict=True))


def blocks(manager):
    """The descriptors of the frozen blocks that the agent holds."""
    manager.inventory()
    return [fd for (_, slot), fd in manager.memory.items() if slot < 0]


@pytest.fixture
def manager(tmp_path):
    with Manager(tmp_path) as manager:
        manager.group()
        yield manager
        assert manager.notices == []


@pytest.fixture
def in_background(monkeypatch):
    """As on a GPU, or where the kernel tracks no writes: the check follows the boundary."""
    monkeypatch.setattr(change_detector, "_QUICK_BYTES_MAX", -1)


@pytest.fixture
def at_boundary(monkeypatch):
    monkeypatch.setattr(change_detector, "_QUICK_BYTES_MAX", 1 << 40)


@pytest.mark.parametrize("trained", [("adapter",), ("adapter", "bias"), ("adapter", "matrix")])
def test_a_slot_and_its_block_meet_at_a_page_of_64_kib(manager, monkeypatch, trained):
    monkeypatch.setattr(mmap, "PAGESIZE", 65536)
    with trainer(manager, model(trained)) as one:
        one.steps(0, 1)
        one.assert_exact(1)
        (image,) = one.client.open(VersionId(1, 1))
        (block,) = blocks(manager)
        offset = len(image.buffer) - (os.fstat(block).st_size - LABEL_BYTES)
        assert (offset % 65536, LABEL_BYTES % 65536, one.notes) == (0, 0, [])


def test_still_larger_pages_end_the_sharing_with_a_note(manager, monkeypatch):
    monkeypatch.setattr(mmap, "PAGESIZE", 262144)
    with trainer(manager) as one:
        one.steps(0, 1)
        one.assert_exact(1)
        assert blocks(manager) == []
        (note,) = one.notes
        assert "can't be shared with memory pages of 262144 bytes" in note


def test_held_once_through_restarts_of_the_manager_and_the_rank(manager):
    frozen_bytes = sum(one.tensor.nbytes for one in model()[1:])
    with trainer(manager) as first:
        first.steps(*range(6))
        assert first.engine.statistics().bytes_copied < frozen_bytes + 7 * MIB
        (block,) = blocks(manager)
        inode = os.fstat(block).st_ino
        assert sum(os.fstat(fd).st_size for fd in manager.memory.values()) < frozen_bytes + 4 * MIB
        manager.kill()
        manager.start()
        manager.group()
        first.assert_exact(4, 5)
        first.steps(6, wait_s=60)
        first.assert_exact(6)
    manager.group(epoch=2, base=VersionId(1, 6))
    with trainer(manager, epoch=2) as second:
        assert_equal(second.restored(VersionId(1, 6)), first.expected[6])
        second.steps(6, 7)
        second.assert_exact(7)
        assert second.engine.statistics().bytes_copied == 2 * MIB
    assert [os.fstat(fd).st_ino for fd in blocks(manager)] == [inode]
    manager.newest_committed(VersionId(2, 7))
    manager.link.send(Flush(VersionId(2, 7), 2))
    (file,) = manager.expect(Flushed).files
    with closing(LocalFile(manager.directory / "checkpoints" / file.path)) as stored:
        assert_equal(restored([SegmentReader(stored)]), second.expected[7])


@pytest.mark.usefixtures("at_boundary")
def test_change_gets_a_new_block_and_earlier_snapshots_keep_theirs(manager):
    with trainer(manager) as rank:
        rank.steps(0, 1, 2)
        rank.state[1].tensor.data[1_234_567] += 1
        rank.steps(3)
        rank.assert_exact(2, 3)
        assert len(blocks(manager)) == 2
        rank.steps(4, 5, 6)
        rank.assert_exact(5, 6)
        assert len(blocks(manager)) == 1
        assert rank.notes == []


@pytest.mark.usefixtures("in_background")
def test_change_found_in_the_background_costs_one_snapshot_but_never_the_last(manager):
    with trainer(manager) as rank:
        rank.steps(0, 1)
        rank.state[2].tensor.data[6] += 1
        rank.steps(2, 3)
        assert {held.version.step for held in manager.inventory()} == {1, 3}
        rank.assert_exact(1, 3)
        assert "bias changed though it is frozen" in rank.notes[0]
        rank.steps(*range(4, 12))
        rank.state[3].tensor.data[0] += 1
        rank.steps(12, wait_s=60)
        rank.assert_exact(11, 12)


@pytest.mark.usefixtures("at_boundary")
def test_tensors_that_keep_changing_go_back_into_the_slots(manager):
    with trainer(manager) as rank:
        for step in range(8):
            rank.state[3].tensor.mul_(0.5)
            rank.steps(step)
            rank.assert_exact(*range(max(0, step - 1), step + 1))
        assert blocks(manager) == []
        (note,) = rank.notes
        assert "frozen parameters keep changing (matrix)" in note


def test_unfrozen_tensor_leaves_the_block(manager):
    with trainer(manager) as rank:
        rank.steps(0, 1)
        rank.state = model(trained=("adapter", "matrix"))
        for step in range(2, 7):
            rank.steps(step)
            rank.state[3].tensor.data.add_(1)
            rank.assert_exact(step - 1, step)
        (block,) = blocks(manager)
        assert os.fstat(block).st_size < 4 * SIZES["embedding"] + MIB
        assert rank.notes == []


def test_damaged_block_is_replaced(manager):
    with trainer(manager) as rank:
        rank.steps(0)
        os.pwrite(blocks(manager)[0], b"damage", 5 * MIB)
        rank.steps(*range(1, 14))
        rank.assert_exact(13)
        assert "the copy of the frozen tensors is damaged" in rank.notes[0]
        os.pwrite(*blocks(manager), b"damage", 5 * MIB)
    manager.group(epoch=2)
    with trainer(manager, epoch=2) as restarted:
        restarted.steps(0)
        restarted.assert_exact(0)


@pytest.mark.usefixtures("in_background")
@pytest.mark.parametrize("changed", [False, True])
def test_survivor_checks_a_dead_ranks_block_and_never_writes_to_it(tmp_path, changed):
    with Manager(tmp_path) as manager:
        manager.group(ranks=2)
        with trainer(manager, rank=0, ranks=2) as survivor:
            with trainer(manager, rank=1, ranks=2) as dying:
                survivor.steps(0)
                dying.steps(0)
                dying.engine._begin(VersionId(1, 1), dying.state, b"", -1)  # and no further
            if changed:
                survivor.state[3].tensor.data[-1] += 1  # in the dead rank's part
            survivor.expected[1] = [one.tensor.clone() for one in survivor.state]
            survivor.engine.start(VersionId(1, 1), survivor.state, b"")
            assert survivor.engine.drain(60)
            manager.rank_died(1)
            held = manager.finish_captures(deadline_s=9)
            assert ((1, 1) in {(one.version.step, one.rank) for one in held}) is not changed
            survivor.assert_exact(*([0] if changed else [0, 1]))


def test_block_that_does_not_fit_names_the_setting(tmp_path):
    with Manager(tmp_path, memory_share_max=1e-9) as manager:
        manager.group()
        with trainer(manager) as rank, pytest.raises(MemoryShortError, match="memory_share_max"):
            rank.steps(0)
