"""Capture from a GPU: after its kernels, before the next ones, and the host waits for neither."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing

import pytest
import torch
from capture_samples import Finish, Memory, capturing, contents, identity, share_of, unfinished
from gpu_controls import POOL_STREAMS, busy, slow_side_streams, synchronizations, waited_share

from ftrain.checkpoint.capture.copying import bytes_of
from ftrain.checkpoint.capture.engine import CaptureEngine
from ftrain.checkpoint.capture.gpu_streams import copy_streams
from ftrain.checkpoint.capture.late_tree import LateTree
from ftrain.checkpoint.device import PageLock
from ftrain.checkpoint.formats.codec import Item, encode_tree
from ftrain.checkpoint.formats.header import ImageState
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.tensors import Changes, StateTensor
from ftrain.comms.errors import CorruptionError
from ftrain.comms.protocol.messages import Share, VersionId
from ftrain.runtime.extensions.numerics.audit import _OwnValues
from ftrain.runtime.state.values.digests import start_digest

CHUNK_BYTES = 1024 * 1024


@pytest.fixture
def memory() -> Iterator[Memory]:
    torch.zeros(1, device="cuda")
    found = Memory()
    yield found
    found.close()


@pytest.fixture
def notes() -> list[str]:
    return []


@pytest.fixture
def engine(memory: Memory, notes: list[str]) -> Iterator[CaptureEngine]:
    with capturing(memory, lambda key: Share(key, 0, 0, 1), CHUNK_BYTES, notes) as found:
        yield found
        memory.open.set()


def state() -> tuple[StateTensor, ...]:
    """Each kind, each layout, some on the host as AdamW's step counters are."""
    generator = torch.Generator("cuda").manual_seed(3)

    def normal(*shape: int) -> torch.Tensor:
        return torch.randn(shape, generator=generator, device="cuda")

    kinds = {
        "weight": (normal(2000, 1500), Changes.IN_STEP),
        "half": (normal(1000, 700).bfloat16(), Changes.IN_STEP),
        "image": (normal(64, 32, 3, 3).to(memory_format=torch.channels_last), Changes.IN_STEP),
        "flags": (normal(1001) > 0, Changes.IN_STEP),
        "scalar": (normal(1).squeeze(), Changes.IN_STEP),
        "none": (normal(0, 4), Changes.IN_STEP),
        "steps": (torch.tensor(7.0), Changes.IN_STEP),
        "offloaded": (torch.randn(300_000), Changes.IN_STEP),
        "running": (normal(700_000), Changes.ANYTIME),
        "seen": (torch.tensor(12), Changes.ANYTIME),
        "teacher": (normal(900_000), Changes.NEVER),
    }
    return tuple(
        StateTensor.whole(name, tensor, "0,1", kind) for name, (tensor, kind) in kinds.items()
    )


def raw(tensors: tuple[StateTensor, ...]) -> dict[str, bytes]:
    return {t.name: bytes_of(t.tensor).cpu().numpy().tobytes() for t in tensors}


def change(tensors: tuple[StateTensor, ...], *kinds: Changes) -> None:
    """What the script or the optimizer launches next."""
    for tensor in tensors:
        if tensor.changes in kinds:
            found = tensor.tensor
            found.logical_not_() if found.dtype is torch.bool else found.add_(1)


def expect(memory: Memory, expected: dict[str, bytes]) -> None:
    image = memory.image()
    image.verify()
    assert image.state is ImageState.SEALED
    found = {name: data for (name, _), data in contents(image).items()}
    assert found.keys() == expected.keys()
    assert [name for name in found if found[name] != expected[name]] == []


def test_a_version_is_what_the_state_was_at_its_boundary(
    engine: CaptureEngine, memory: Memory, notes: list[str]
) -> None:
    tensors = state()
    for step in range(6):
        expected = raw(tensors)
        engine.start(VersionId(1, step), tensors, b"small")
        change(tensors, Changes.ANYTIME)  # a forward pass: running statistics
        engine.barrier(10)
        change(tensors, Changes.IN_STEP)
        assert engine.drain(10)
        expect(memory, expected)
        assert memory.image().small == b"small"
    assert engine.statistics().captured == 6
    assert notes == []


def test_the_host_waits_for_no_kernel(engine: CaptureEngine, memory: Memory) -> None:
    tensors = state()
    engine.start(VersionId(1, 0), tensors, b"")  # memory is locked, and frozen tensors are known
    engine.barrier(10)
    assert engine.drain(10)
    change(tensors, Changes.IN_STEP)
    expected = raw(tensors)
    small = {"image": tensors[2].tensor, "number": Item(tensors[4].tensor)}
    encoded = encode_tree(small)
    torch.cuda.synchronize()
    busy(3)
    asleep = torch.cuda.Event()
    asleep.record()
    engine.start(VersionId(1, 1), tensors, LateTree.encode(small))
    change(tensors, Changes.ANYTIME)
    engine.barrier(10)
    change(tensors, Changes.IN_STEP)
    assert not asleep.query()
    assert engine.drain(10)
    expect(memory, expected)
    assert memory.image().small == encoded


def test_kernels_that_are_still_to_run_belong_to_the_version(
    engine: CaptureEngine, memory: Memory
) -> None:
    tensors = state()
    busy(0.5)
    change(tensors, Changes.IN_STEP, Changes.ANYTIME)
    engine.start(VersionId(1, 0), tensors, b"")
    engine.barrier(10)
    assert engine.drain(10)
    expect(memory, raw(tensors))


@pytest.mark.parametrize(
    ("name", "write", "undone"),
    [
        ("weight", lambda t: t.data[1234].neg_(), False),
        ("weight", lambda t: t.data[1234].neg_(), True),
        ("half", lambda t: t[-1, -1].add_(1), False),
        ("image", lambda t: t[40].zero_(), False),
        ("scalar", lambda t: t.add_(1), False),
    ],
)
def test_a_write_before_the_copy_costs_one_snapshot_and_spoils_none(
    engine: CaptureEngine,
    memory: Memory,
    notes: list[str],
    name: str,
    write: Callable[[torch.Tensor], torch.Tensor],
    undone: bool,
) -> None:
    tensors = tuple(t for t in state() if t.changes is Changes.IN_STEP)
    alias = next(t.tensor for t in tensors if t.name == name).detach()
    for step in range(4):
        expected = raw(tensors)
        if step == 1:
            memory.open.clear()  # holds the copy back
        engine.start(VersionId(1, step), tensors, b"")
        if step:
            write(alias)
            torch.cuda.current_stream().synchronize()
        memory.open.set()
        assert engine.drain(10)
        if step and undone:
            write(alias)
        engine.barrier(10)
        change(tensors, Changes.IN_STEP)
        if step == 1:
            with pytest.raises(CorruptionError, match="no valid header"):
                memory.image()
        else:
            expect(memory, expected)
    assert [version.step for version, _ in memory.handed_in] == [0, 2, 3]
    (note,) = notes
    assert note.startswith(f"{name} changed between the start of a step and optimizer.step")


def test_the_last_snapshot_is_not_lost_to_a_write(engine: CaptureEngine, memory: Memory) -> None:
    tensors = tuple(t for t in state() if t.name in ("weight", "half"))
    expected = raw(tensors)
    with slow_side_streams(0.2):
        engine.start(VersionId(1, 1), tensors, b"", wait_s=10)
        change(tensors, Changes.IN_STEP)
        assert engine.drain(10)
    expect(memory, expected)


def test_steps_as_they_should_be_are_never_taken_for_writes(
    engine: CaptureEngine, notes: list[str]
) -> None:
    tensors = tuple(t for t in state() if t.name in ("weight", "half"))
    for step in range(100):
        engine.start(VersionId(1, step), tensors, b"")
        engine.barrier(10)
        change(tensors, Changes.IN_STEP)
    assert engine.drain(10)
    assert (engine.statistics().eager, notes) == (False, [])


def test_a_step_in_a_cuda_graph_comes_behind_the_copies(
    engine: CaptureEngine, memory: Memory, notes: list[str]
) -> None:
    """Replays call no hook: from the recording on, everything is copied at the boundary."""
    tensors = tuple(t for t in state() if t.name in ("weight", "half"))
    engine.start(VersionId(1, 0), tensors, b"")
    assert engine.drain(10)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        engine.barrier(10)
        change(tensors, Changes.IN_STEP)
    assert "CUDA graph" in notes[-1]
    graph.replay()
    assert engine.drain(10)
    for step in range(1, 4):
        expected = raw(tensors)
        engine.start(VersionId(1, step), tensors, b"")
        graph.replay()
        assert engine.drain(10)
        if memory.handed_in and memory.handed_in[-1][0] == VersionId(1, step):
            expect(memory, expected)
    assert engine.statistics().captured
    assert raw(tensors) != expected


def test_a_snapshot_in_progress_does_not_break_the_capture_of_a_graph(
    engine: CaptureEngine, memory: Memory, notes: list[str]
) -> None:
    """In torch.cuda.graph's default mode, another thread's wait for an event invalidates it."""
    tensors = tuple(t for t in state() if t.name in ("weight", "half"))
    expected, result = raw(tensors), torch.zeros(4, device="cuda")
    memory.open.clear()
    engine.start(VersionId(1, 0), tensors, b"")
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        result.add_(1)
        memory.open.set()  # the slots are pinned, copied to and hashed during the capture
        assert engine.drain(10)
        result.add_(1)
    graph.replay()
    assert result.tolist() == [2] * 4
    assert notes == []
    expect(memory, expected)


def test_the_script_never_gets_the_stream_of_the_copies() -> None:
    own = {stream.cuda_stream for stream in copy_streams(torch.device("cuda", 0))}
    assert own.isdisjoint(torch.cuda.Stream(0).cuda_stream for _ in range(POOL_STREAMS))


def test_only_one_copy_stream_needs_memory_to_rearrange_tensors(engine, memory):
    tensors = [(name, torch.randn(2048, 1100, device="cuda")) for name in "ab"]
    tensors += [(f"{name}_transposed", tensor.clone().t()) for name, tensor in tensors]
    tensors = tuple(StateTensor.whole(n, t, "0,1", Changes.IN_STEP) for n, t in sorted(tensors))
    engine.start(VersionId(1, 0), tensors, b"")
    assert engine.drain(30)
    expect(memory, raw(tensors))
    first, second = (stream.cuda_stream for stream in copy_streams(torch.device("cuda", 0)))
    allocating = {segment["stream"] for segment in torch.cuda.memory_snapshot()}
    assert allocating & {first, second} == {first}


@pytest.mark.parametrize("chunk_bytes", [CHUNK_BYTES, 128 * CHUNK_BYTES])
def test_a_copy_of_the_script_does_not_wait_for_the_snapshot(memory, chunk_bytes, monkeypatch):
    tensors = (StateTensor.whole("w", torch.ones(1 << 25, device="cuda"), "0,1", Changes.IN_STEP),)
    with capturing(memory, lambda key: Share(key, 0, 0, 1), chunk_bytes, []) as engine:
        engine.start(VersionId(1, 0), tensors, b"")  # pins the slots
        assert engine.drain(30)

        def enqueue_snapshot():
            engine.start(VersionId(1, 1), tensors, b"")
            with torch.cuda.stream(torch.cuda.Stream()):
                engine.barrier(30)
                return torch.cuda.current_stream()

        assert waited_share(enqueue_snapshot, tensors[0].tensor.nbytes, monkeypatch) < 0.5
        assert engine.drain(30)
        assert engine.statistics().captured == 2


@pytest.mark.parametrize("unseen", [False, True])
def test_a_frozen_tensor_that_changes_is_captured_as_it_is(
    engine: CaptureEngine, memory: Memory, unseen: bool
) -> None:
    tensors = state()
    teacher = next(t.tensor for t in tensors if t.name == "teacher")
    for step in range(4):
        if step == 2:
            (teacher.data if unseen else teacher).mul_(3)
        expected = raw(tensors)
        engine.start(VersionId(1, step), tensors, b"")
        engine.barrier(10)
        assert engine.drain(10)
        expect(memory, expected)
    assert engine.statistics().captured == 4


def test_a_frozen_block_is_judged_as_of_the_boundary(memory: Memory, notes: list[str]) -> None:
    tensors = tuple(t for t in state() if t.name in ("half", "teacher"))
    engine = CaptureEngine(
        memory,
        identity,
        lambda key: Share(key, 0, 0, 1),
        rank=0,
        chunk_bytes=CHUNK_BYTES,
        on_note=notes.append,
        open_block=lambda nbytes, fresh: memoryview(bytearray(nbytes)),
    )
    with closing(engine):
        engine.start(VersionId(1, 0), tensors, b"")
        assert engine.drain(10)
        memory.open.clear()
        tensors[1].tensor.data[77].neg_()
        engine.start(VersionId(1, 1), tensors, b"")
        tensors[1].tensor.data[77].neg_()  # undone before the capture thread looks
        torch.cuda.current_stream().synchronize()
        memory.open.set()
        assert engine.drain(10)
    assert [version.step for version, _ in memory.handed_in] == [0]
    assert "changed though it is frozen" in notes[0]


@pytest.mark.parametrize("written", [False, True])
def test_a_survivor_finishes_a_dead_ranks_image_unless_it_has_written(
    memory: Memory, written: bool
) -> None:
    found = CaptureEngine(
        memory, identity, lambda key: share_of(0), rank=0, chunk_bytes=CHUNK_BYTES
    )
    tensors = tuple(t for t in state() if t.name in ("weight", "half", "steps"))
    version = VersionId(1, 8)
    found.start(version, tensors, b"mine")
    assert found.drain(10)
    buffer = unfinished(1, tensors, version, CHUNK_BYTES)
    if written:
        tensors[1].tensor.data[-1].neg_()  # in the dead rank's part
        torch.cuda.synchronize()
    held = memory.ask(Finish(version, 1, buffer))
    found.close()
    if written:
        assert (held, ImageReader(buffer).state) == (None, ImageState.WRITING)
        return
    assert held is not None
    ImageReader(buffer).verify()
    expected = raw(tensors)
    for (name, start), data in contents(ImageReader(buffer)).items():
        assert data == expected[name][start : start + len(data)]


def test_memory_is_locked_as_long_as_somebody_wants_it(memory: Memory) -> None:
    memory.reserve(1024 * 1024)
    view = memoryview(memory.maps[0])
    tensor = torch.frombuffer(view, dtype=torch.uint8)
    lock = PageLock(view)
    assert tensor.is_pinned()
    again = PageLock(view)  # refused, and no kernel hears of it
    torch.zeros(10, device="cuda").add_(1)
    again.release()
    assert tensor.is_pinned()
    lock.release()
    assert not tensor.is_pinned()
    lock = PageLock(view)
    assert tensor.is_pinned()
    del lock  # whoever forgets it can do no harm
    assert not tensor.is_pinned()


def test_slots_may_grow_and_memory_may_be_made_again(engine: CaptureEngine, memory: Memory) -> None:
    tensors: tuple[StateTensor, ...] = ()
    for step in range(1, 6):
        more = torch.randn(step * 300_000, device="cuda")
        tensors = (*tensors, StateTensor.whole(f"more{step}", more, "0,1"))
        for version in (10 * step, 10 * step + 1):
            expected = raw(tensors)
            engine.start(VersionId(1, version), tensors, b"")
            engine.barrier(10)
            change(tensors, Changes.IN_STEP)
            assert engine.drain(10)
            expect(memory, expected)


@pytest.mark.emulated_only
def test_replica_digests_and_audits_see_signs_and_order_without_waiting() -> None:
    weight = torch.randn(1024, 1024, generator=torch.Generator().manual_seed(0)).cuda()
    shifted = torch.cat([weight[0, :1], weight.flatten()])[1:]  # the same, at another alignment
    tensors = weight, shifted, -weight, weight.flip(0)
    audits = [_OwnValues() for _ in tensors]
    start_digest([weight])[0].synchronize()  # allocates pinned memory
    torch.cuda.reset_peak_memory_stats()
    waits, allocated = synchronizations(), torch.cuda.memory_allocated()
    start_digest([weight])
    assert torch.cuda.max_memory_allocated() - allocated < weight.nbytes // 50
    started = [start_digest([one]) for one in tensors]
    for audit, one in zip(audits, tensors, strict=True):
        audit._add(None, one)
    assert synchronizations() == waits
    started[-1][0].synchronize()
    for found in ([result() for _, result in started], [audit.stop() for audit in audits]):
        assert found[0] == found[1]
        assert len(set(found)) == 3
