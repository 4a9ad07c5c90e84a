"""Ranks wait for a restore as long as it advances, and a fetched one uses all readers."""

import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest import mock

import pytest
import torch
from test_file_restore import held, image
from torch.distributed import DistNetworkError, HashStore

from ftrain.checkpoint.formats.image import ImageReader
from ftrain.comms.errors import RestoreError
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.phases import Where
from ftrain.runtime.state.loading.barrier import Point, RestoreBarrier
from ftrain.runtime.state.loading.progress import RestoreProgress
from ftrain.runtime.step.monitor.main_thread import locate
from ftrain.runtime.step.restore.peers import DonatedImage
from ftrain.runtime.step.restore.restoration import Restoration


def test_no_rank_passes_before_the_last_and_each_makes_two_requests():
    store, ranks, arrived = mock.Mock(wraps=HashStore()), 32, []

    def restore(_):
        barrier = RestoreBarrier(store, ranks, "a", float("inf"))
        for point in Point:
            arrived.append(point)
            barrier.wait(point)
            assert arrived.count(point) == ranks

    with ThreadPoolExecutor(ranks) as pool:
        list(pool.map(restore, range(ranks)))
    assert len(store.method_calls) == len(Point) * (2 * ranks + 1)


def test_ranks_exchange_values_and_a_missing_one_is_an_error():
    store = HashStore()

    def restore(rank):
        barrier = RestoreBarrier(store, 4, "a", 60)
        return [sorted(barrier.exchange(bytes([turn, rank]))) for turn in range(2)]

    expected = [[bytes([turn, rank]) for rank in range(4)] for turn in range(2)]
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(restore, range(4))) == [expected] * 4
    with pytest.raises(RestoreError, match="one of them has failed or is stuck"):
        RestoreBarrier(store, 2, "b", 0.05).exchange(b"")


def test_the_wait_lasts_while_a_restore_advances_and_then_ends_for_all(monkeypatch):
    store, clock = HashStore(), mock.Mock(return_value=0)
    monkeypatch.setattr("ftrain.runtime.state.loading.barrier.time", mock.Mock(monotonic=clock))
    slow = RestoreProgress(barrier=RestoreBarrier(store, 3, "a", 600))

    def time_out(keys, timeout):
        assert locate(sys._getframe(1))[0] is Where.COLLECTIVE
        for _ in range(timeout.seconds):
            clock.return_value += 1
            if clock() <= 3000:
                slow.advance(1)
        raise RuntimeError("wait timeout")

    RestoreBarrier(mock.Mock(wraps=store, wait=time_out), 3, "a", 600).wait(Point.OPENED)
    assert clock() == 3600
    assert store.add("ftrain/restore/a/progress", 0) <= 5 * 8
    began_s = time.monotonic()
    for point in Point:
        RestoreBarrier(store, 3, "a", 60).wait(point)
    assert time.monotonic() - began_s < 60


@pytest.mark.parametrize("answered", [0, 1])
def test_a_lost_store_ends_the_wait_and_not_the_restore(answered):
    store, lost = mock.Mock(), DistNetworkError("closed")
    store.add.side_effect = [*[1] * answered, lost, lost]
    store.wait.side_effect = store.set.side_effect = lost
    barrier = RestoreBarrier(store, 2, "a", 0)
    barrier.wait(Point.OPENED)
    barrier.report_progress()
    barrier.release(*Point)


def empty_like(tensors):
    return [replace(one, tensor=torch.zeros_like(one.tensor)) for one in tensors]


@pytest.mark.parametrize("shards", [1, 2, 3])
def test_each_byte_is_counted_once_in_any_layout_and_after_damage(shards):
    buffers = [image(held(rank, 4, 2), rank, 4, 1) for rank in range(4)]
    images = [ImageReader(memoryview(buffer), where="here") for buffer in buffers]
    buffers[0][buffers[0].index(images[0].read(0))] ^= 1
    page, targets = TelemetryPage(-1), empty_like(held(0, shards, shards))
    page[Word.RESTORE_BYTES] = 7
    restoration = Restoration(images, readers=3, progress=RestoreProgress(page))
    restoration.fill(targets)
    assert restoration.damage
    nbytes = sum(one.tensor.nbytes for one in targets)
    assert page[Word.RESTORE_BYTES] == page[Word.RESTORE_TOTAL_BYTES] == nbytes


def test_all_readers_restore_a_fetched_snapshot_and_ask_far_enough_ahead():
    tensors = held(0, 1, 1, {"w": torch.rand(64, 1024)})
    buffer = memoryview(image(tensors, 0, 1, 1))
    donor, together, asked = ImageReader(buffer, where="there"), threading.Barrier(4), []
    numbers = {donor.chunk_digest(chunk): chunk for chunk in range(donor.chunks)}

    def fetch(what, chunks):
        asked.append(wanted := [numbers[chunk.digest] for chunk in chunks])
        if wanted[0] < 4:
            together.wait(60)
        return donor.read(wanted[0])

    targets = empty_like(tensors)
    Restoration([DonatedImage(buffer, fetch, where="there")], readers=4).fill(targets)
    assert torch.equal(targets[0].tensor, tensors[0].tensor)
    assert sorted(asked) == [list(range(first, 64))[:33] for first in range(64)]
