"""Snapshots from a GPU into slots that are pinned in pieces, slowly, partly or not at all."""

import threading
from contextlib import closing, contextmanager

import pytest
import torch
from capture_samples import contents
from manager_process import RUN_ID, Manager
from ordering_scenarios import until

from ftrain.checkpoint import device, pinning
from ftrain.checkpoint.capture.copying import bytes_of
from ftrain.checkpoint.capture.engine import CaptureEngine
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.tensors import Changes, StateTensor
from ftrain.comms.protocol.messages import Share, VersionId
from ftrain.snapshot.client import SnapshotClient

PIECE_BYTES = 256 * 1024
GPU = torch.device("cuda", 0)


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(pinning, "PIECE_BYTES", PIECE_BYTES)
    monkeypatch.setattr(device, "_told_of_refusal", False)


class Trainer:
    """A rank with a real snapshot manager.  Each of its tensors spans pieces."""

    def __init__(self, manager, pin):
        self.step, self.notes = 0, []
        self.tensors = (
            StateTensor.whole("weight", torch.randn(200_000, device=GPU), "0"),
            StateTensor.whole("transposed", torch.randn(300, 400, device=GPU).T, "0"),
            StateTensor.whole("ema", torch.randn(100_000, device=GPU), "0", Changes.ANYTIME),
        )
        self.client = SnapshotClient(
            manager.socket_path, rank=0, world_size=1, epoch=1, node=0, lock_pages=pin
        )
        self.engine = CaptureEngine(
            self.client,
            lambda version, rank: ImageIdentity(
                RUN_ID, "ab", version, 0, 1, 0, manager.incarnation
            ),
            lambda key: Share(key, 0, 0, 1),
            rank=0,
            chunk_bytes=1024 * 1024,
            on_note=self.notes.append,
        )

    def take_checked_snapshots(self):
        """One into each slot."""
        for _ in range(3):
            self.step += 1
            expected = {t.name: bytes(bytes_of(t.tensor).cpu().numpy()) for t in self.tensors}
            self.engine.start(version := VersionId(1, self.step), self.tensors, b"")
            self.engine.barrier(60)
            for one in self.tensors:
                one.tensor.add_(1)
            assert self.engine.drain(60)
            assert self.notes == []
            (opened,) = self.client.open(version)
            (image := ImageReader(opened.buffer)).verify()
            assert {name: data for (name, _), data in contents(image).items()} == expected
            self.client.release(version)

    def pinned(self):
        """For each piece of each slot, whether it is pinned."""
        slots = [torch.frombuffer(s.view, dtype=torch.uint8) for s in self.client._slots.values()]
        return [
            torch.frombuffer(piece.numpy(), dtype=torch.uint8).is_pinned()
            for slot in slots
            for piece in slot.split(PIECE_BYTES)
        ]


@contextmanager
def training(folder, pin):
    with Manager(folder) as manager:
        manager.group()
        trainer = Trainer(manager, pin)
        with closing(trainer.client), closing(trainer.engine):
            yield trainer


@pytest.mark.parametrize("pinned_first", [0, 2])
def test_snapshots_do_not_wait_for_pinning(tmp_path, monkeypatch, pinned_first):
    monkeypatch.setenv("EMULATED_GPU_PIN_LIMIT_BYTES", str(PIECE_BYTES))
    monkeypatch.setenv("EMULATED_GPU_PIN_BYTES_PER_S", str(100 * PIECE_BYTES))
    permits = threading.Semaphore(pinned_first)

    def pin(piece):
        assert permits.acquire(timeout=120)
        return device.PageLock(piece, [GPU])

    with training(tmp_path, pin) as trainer:
        try:
            trainer.engine.expect(trainer.tensors)
            until(lambda: trainer.client._slots and sum(trainer.pinned()) == pinned_first)
            trainer.take_checked_snapshots()
            assert sum(trainer.pinned()) == pinned_first
            assert trainer.engine.busy
        finally:
            permits.release(1000)
        trainer.take_checked_snapshots()  # while they are being pinned
        until(lambda: not trainer.engine.busy)
        assert all(trainer.pinned())
        trainer.take_checked_snapshots()


@pytest.mark.emulated_only
@pytest.mark.parametrize("limit", [0, PIECE_BYTES - 1])  # the second lets a last piece through
def test_a_refusal_is_reported_once(tmp_path, monkeypatch, limit):
    monkeypatch.setenv("EMULATED_GPU_PIN_LIMIT_BYTES", str(limit))
    said = []
    with training(tmp_path, lambda piece: device.pin_or_warn(piece, [GPU], said.append)) as trainer:
        trainer.take_checked_snapshots()
        until(lambda: not trainer.engine.busy)
        assert sum(trainer.pinned()) == (3 if limit else 0)
        trainer.take_checked_snapshots()
    (message,) = said
    assert message.startswith("the driver refused to pin snapshot memory for cuda:0 (CUDA error 2)")
