"""What training waits for when it takes a large snapshot, and the threads that share the work."""

import math
import os
import threading
from contextlib import closing

import pytest
import torch
from capture_samples import CHUNK_BYTES, Memory, capturing, contents, share_of

from ftrain.checkpoint.capture import chunk_copier, copying, engine, workers
from ftrain.checkpoint.capture.finite import FiniteCheck
from ftrain.checkpoint.capture.workers import Workers, cores_of_rank
from ftrain.checkpoint.formats.header import ImageState
from ftrain.checkpoint.tensors import Changes, StateTensor
from ftrain.comms.protocol.messages import VersionId


@pytest.fixture
def memory():
    with closing(Memory()) as found:
        yield found


@pytest.fixture
def large(monkeypatch):
    """A megabyte counts as a large state, on a host with four cores."""
    monkeypatch.setattr(engine, "_QUICK_BYTES_MAX", 0)
    monkeypatch.setattr(workers, "_THREAD_BYTES_MIN", CHUNK_BYTES)
    monkeypatch.setattr(copying, "_TASK_BYTES_MIN", CHUNK_BYTES)
    monkeypatch.setattr(chunk_copier, "cores_of_rank", lambda local_ranks: 4)


@pytest.fixture
def may_hash(monkeypatch):
    """No chunk is hashed until this is set."""
    event, digest_of = threading.Event(), chunk_copier.digest_of
    monkeypatch.setattr(chunk_copier, "digest_of", lambda data: event.wait(60) and digest_of(data))
    return event


def state():
    generator = torch.Generator().manual_seed(1)
    flat = torch.randn(90_000, generator=generator)
    tensors = {
        "large": torch.randn(400_000, generator=generator),
        "transposed": torch.randn(300, 200, generator=generator).T,
        **{f"view{n}": view for n, view in enumerate(flat.split([16_384, 7, 40_000, 33_609]))},
    }
    found = [StateTensor.whole(name, tensor, "0,1") for name, tensor in tensors.items()]
    return (*found, StateTensor.whole("ema", torch.arange(70_000.0), "0,1", Changes.ANYTIME))


def assert_holds(image, tensors):
    image.verify()
    expected = {one.name: one.tensor.contiguous().numpy().tobytes() for one in tensors}
    for (name, start), data in contents(image).items():
        assert data == expected[name][start : start + len(data)]


def engine_for(memory, **options):
    return capturing(memory, lambda key: share_of(0), CHUNK_BYTES, [], **options)


@pytest.mark.parametrize("compare", [True, False])
def test_the_optimizer_does_not_wait_for_hashing(large, may_hash, memory, compare):
    tensors = state()
    with engine_for(memory, compare=compare) as found:
        found.start(VersionId(1, 1), tensors, b"", next_is_due=False)
        for _ in range(3):
            found.barrier(math.inf)
            for one in tensors:
                one.tensor.add_(1)
        assert found.busy
        assert memory.image().state is ImageState.WRITING
        may_hash.set()
        assert found.drain(60)
        assert_holds(memory.image(), state())


@pytest.mark.parametrize("why", ["small", "the next is due"])
def test_a_snapshot_is_sealed_before_the_update(request, may_hash, memory, why):
    if why != "small":
        request.getfixturevalue("large")
    with engine_for(memory) as found:
        found.start(VersionId(1, 1), state(), b"", next_is_due=why != "small")
        timer = threading.Timer(0.05, may_hash.set)
        timer.start()
        found.barrier(math.inf)
        assert memory.image().state is ImageState.SEALED
        timer.join()
        helpers = [one for one in threading.enumerate() if one.name == "ftrain-copy"]
        assert len(helpers) == (0 if why == "small" else 3)


def test_the_barriers_timeout_spares_a_snapshot_that_is_copied(may_hash, memory):
    with engine_for(memory) as found:
        found.start(VersionId(1, 1), state(), b"")
        found.barrier(0.01)
        may_hash.set()
        assert found.drain(60)
        assert (found.statistics().captured, found.statistics().skipped) == (1, 0)


def test_a_nan_that_is_found_updates_later_is_reported_for_its_own_step(large, may_hash, memory):
    tensors = state()
    with engine_for(memory) as found:
        found.require_finite(check := FiniteCheck(tensors))
        tensors[0].tensor[1000] = math.nan
        found.start(VersionId(1, 10), tensors, b"", next_is_due=False)
        found.barrier(math.inf)
        tensors[0].tensor.zero_()
        may_hash.set()
        found.start(VersionId(1, 20), tensors, b"", next_is_due=False)
        assert found.drain(60)
    assert (check.alarm[0], check.alarm[1].name, memory.handed_in) == (10, "large", [])


def test_slots_are_made_before_a_restarted_ranks_first_snapshot(memory, monkeypatch):
    preparing, prepared = threading.Event(), threading.Event()
    monkeypatch.setattr(memory, "enter_more", lambda: preparing.set() or not prepared.wait(60))
    with engine_for(memory) as found:
        assert not found.busy
        found.expect(tensors := state())
        assert preparing.wait(60)
        assert [thread for thread, _ in memory.reserved] == ["ftrain-capture"]
        found.start(VersionId(1, 10), tensors, b"")  # does not wait for the preparation
        assert found.drain(60)
        assert found.busy
        prepared.set()
        assert_holds(memory.image(), tensors)
    assert not found.busy


def test_workers_run_together_and_raise_the_first_error_when_all_have_ended():
    together, ended = threading.Barrier(3), []

    def task(number):
        together.wait(60)
        ended.append(number)
        raise ValueError(number)

    with closing(Workers(3)) as pool, pytest.raises(ValueError, match=r"^0$"):
        pool.run(100, task, pool.threads_for(1 << 30))
    assert sorted(ended) == [0, 1, 2]


@pytest.mark.parametrize(
    ("own", "launchers", "ranks", "cores"),
    [(2, 2, 3, 1), (16, 16, 8, 2), (56, 112, 8, 14), (14, 112, 8, 14), (1, 112, 8, 1)],
)
def test_a_rank_uses_its_share_of_the_cores(monkeypatch, own, launchers, ranks, cores):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(launchers if pid else own)))
    assert cores_of_rank(ranks) == cores
