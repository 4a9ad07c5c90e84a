"""Races between streams and the host, one for each wait in capture and restore.

A scenario keeps one stream busy for ``delay_s`` at the moment when that wait matters, and raises
if the result is wrong.  It runs in a stream other than the default one, as a script may.
"""

import mmap
import threading
import time
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import test_healing as healing
import test_placing as placing
import torch
from capture_samples import Finish, Memory, contents, identity, share_of, unfinished
from gpu_controls import busy

from ftrain.checkpoint.capture import gpu_streams
from ftrain.checkpoint.capture.copying import CopyProgram, bytes_of
from ftrain.checkpoint.capture.engine import CaptureEngine
from ftrain.checkpoint.capture.gpu_streams import GpuStreams, copy_streams
from ftrain.checkpoint.capture.late_tree import LateTree
from ftrain.checkpoint.device import PageLock
from ftrain.checkpoint.formats.codec import Item, decode_tree
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.tensors import Changes, StateTensor
from ftrain.comms.errors import SkipError
from ftrain.comms.protocol.messages import Share, VersionId
from ftrain.runtime.base import process_group
from ftrain.runtime.extensions.numerics.overflows import OverflowObserver
from ftrain.runtime.extensions.replicas.marks import Marks
from ftrain.runtime.extensions.replicas.staging import copy_all, host_buffer
from ftrain.runtime.integrations.deepspeed.shot import Room, Shot
from ftrain.runtime.integrations.deepspeed.tree import Folder
from ftrain.runtime.state.data.opening import open_data
from ftrain.runtime.state.optimizers.loss_scale import ScaledUpdate
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.step import rewind
from ftrain.runtime.step.monitor.late_records import LateRecords
from ftrain.runtime.step.restore.restoration import Restoration
from ftrain.runtime.step.skipped import frozen

GPU = torch.device("cuda", 0)
CHUNK_BYTES = 64 * 1024
_numbers = iter(range(1, 1 << 20))  # pinned memory is reused, so no value may occur twice


def filled(count=40_000):
    return torch.full((count,), float(next(_numbers)), device=GPU)


def write_late(tensor, delay_s):
    """Enqueue a write behind a long kernel; returns the number that it writes."""
    busy(delay_s)
    tensor.fill_(number := float(next(_numbers)))
    return number


def values(image, name="w"):
    image.verify()
    data = b"".join(part for (found, _), part in contents(image).items() if found == name)
    return set(torch.frombuffer(bytearray(data), dtype=torch.float32).tolist())


def until(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.001)


@contextmanager
def failing_after_one_copy():
    copy = CopyProgram.copy

    def fail(*arguments, **options):
        copy(*arguments, **options)
        raise RuntimeError("CUDA out of memory")

    with mock.patch.object(CopyProgram, "copy", fail):
        yield


def assert_no_late_copy(memory):
    """Memory that was given back stays as its next user leaves it."""
    memory[:] = bytes(len(memory))
    torch.cuda.synchronize()
    assert not any(bytes(memory))


class Capture:
    """An engine that has taken its first snapshot of a tensor ``w``."""

    def __init__(self, changes=Changes.IN_STEP, share=None, frozen=()):
        self.memory, self.weight, self.step = Memory(), filled(), 0
        self.tensors = (StateTensor.whole("w", self.weight, "0,1", changes), *frozen)
        self.engine = CaptureEngine(
            self.memory,
            identity,
            lambda key: share or Share(key, 0, 0, 1),
            rank=0,
            chunk_bytes=CHUNK_BYTES,
            open_block=lambda nbytes, fresh: memoryview(mmap.mmap(-1, nbytes)),
        )

    def __enter__(self):
        self.start()
        assert self.engine.drain(30)
        return self

    def __exit__(self, *_):
        self.memory.open.set()
        self.engine.close()
        torch.cuda.synchronize()
        self.memory.close()

    def start(self, small=b""):
        self.step += 1
        self.engine.start(VersionId(1, self.step), self.tensors, small)

    def delay_copies(self, delay_s):
        with torch.cuda.stream(copy_streams(GPU)[0]):
            busy(delay_s)

    def snapshot(self):
        assert self.engine.drain(30)
        assert self.engine.statistics().captured_step == self.step
        return self.memory.image()


def copy_follows_the_optimizer(delay_s):
    with Capture() as capture:
        number = write_late(capture.weight, delay_s)
        capture.start()
        assert values(capture.snapshot()) == {number}


def optimizer_and_hashes_follow_the_copy(delay_s):
    with Capture() as capture:
        number = write_late(capture.weight, 0)
        capture.delay_copies(delay_s)
        capture.start()
        capture.engine.barrier(30)
        write_late(capture.weight, 0)
        assert values(capture.snapshot()) == {number}


def each_turn_follows_the_one_before(delay_s):
    """The three chunks are a turn each, and the last is in the stream that is not delayed."""
    with mock.patch.object(gpu_streams, "GPU_COPY_BYTES_MAX", CHUNK_BYTES), Capture() as capture:
        number = write_late(capture.weight, 0)
        with torch.cuda.stream(copy_streams(GPU)[1]):
            busy(delay_s)
        capture.start()
        capture.engine.barrier(30)
        write_late(capture.weight, 0)
        assert values(capture.snapshot()) == {number}


def others_may_finish_only_what_has_arrived(delay_s):
    with Capture(Changes.ANYTIME) as capture:
        memory, seen = capture.memory, []
        memory.begun = lambda version: seen.append(contents(memory.image())["w", 0])
        number = write_late(capture.weight, delay_s)
        capture.start()
        capture.snapshot()
        assert seen == [bytes(bytes_of(torch.full_like(capture.weight, number).cpu()).numpy())]


def failed_boundary_copy_ends_before_the_slot_is_free(delay_s):
    with Capture(Changes.ANYTIME) as capture:
        busy(delay_s)
        with failing_after_one_copy():
            capture.start()
        assert capture.engine.statistics().skipped == 1
        assert_no_late_copy(capture.memory.maps[capture.memory.turn])


def abandoned_copy_ends_before_the_slot_is_free(delay_s):
    with Capture() as capture:
        capture.memory.open.clear()
        capture.start()
        until(lambda: capture.engine._filling)
        capture.engine.barrier(0)
        capture.delay_copies(delay_s)
        capture.memory.open.set()
        until(lambda: not capture.engine._filling)
        assert capture.engine.statistics().skipped == 1
        assert_no_late_copy(capture.memory.maps[capture.memory.turn])


def boundary_copy_ends_before_slots_are_unmapped(delay_s):
    with Capture(Changes.ANYTIME) as capture:
        memory, reserve, idle = capture.memory, capture.memory.reserve, []
        busy(delay_s)
        with mock.patch.object(memory, "enter", side_effect=[None, OSError("no memory")]):
            capture.start()
            assert capture.engine.drain(30)
        copied = torch.cuda.current_stream().record_event()

        def note_and_reserve(nbytes):
            time.sleep(delay_s / 4)  # for the event, which follows the copy at once
            idle.append(copied.query())
            torch.cuda.synchronize()
            reserve(nbytes)

        memory.reserve = note_and_reserve
        capture.tensors += (StateTensor.whole("more", filled(), "0,1"),)
        capture.start()
        assert idle == [True]


def checksums_are_read_when_they_have_arrived(delay_s):
    with Capture() as capture:
        write_late(capture.weight, delay_s)
        capture.start()
        capture.snapshot()


def small_state_waits_for_its_tensors(delay_s):
    with Capture() as capture:
        buffer = filled(1)
        number = write_late(buffer, delay_s)
        small = LateTree.encode({"buffer": buffer, "scale": Item(buffer)})
        write_late(buffer, 0)
        found = decode_tree(bytes(small))
        assert (found["buffer"].item(), found["scale"]) == (number, number)
        capture.start(small)
        assert capture.snapshot().small == bytes(small)


def frozen_check_does_not_wait_for_the_next_step(delay_s):
    frozen = StateTensor.whole("frozen", filled(300_000), "0,1", Changes.NEVER)
    torch.cuda.synchronize()  # it is filled in another stream than the one that captures it
    with torch.cuda.stream(torch.cuda.default_stream()), Capture(frozen=[frozen]) as capture:
        capture.memory.open.clear()
        capture.start()
        busy(2 + delay_s)
        next_step = torch.cuda.current_stream().record_event()  # the stream may get more work
        capture.memory.open.set()
        assert capture.engine.drain(30)
        statistics = capture.engine.statistics()
        assert statistics.captured == 2, statistics.skip_reason
        assert not next_step.query()


def _finish_for_a_dead_rank(capture, before_asking):
    buffer = unfinished(1, capture.tensors, VersionId(1, capture.step), CHUNK_BYTES // 4)
    lock = PageLock(buffer, [GPU])  # a copy to pageable memory may be asynchronous too
    before_asking()
    try:
        assert capture.memory.ask(Finish(VersionId(1, capture.step), 1, buffer)) is not None
        torch.cuda.synchronize()
        assert values(ImageReader(buffer)) == {capture.weight[0].item()}
    finally:
        torch.cuda.synchronize()
        lock.release()


def survivor_hashes_what_has_arrived(delay_s):
    with Capture(share=share_of(0)) as capture:
        _finish_for_a_dead_rank(capture, lambda: capture.delay_copies(delay_s))


def survivor_does_not_wait_for_its_stuck_collective(delay_s):
    with torch.cuda.stream(torch.cuda.default_stream()), Capture(share=share_of(0)) as capture:
        stream, stuck = torch.cuda.current_stream(), []
        finished = capture.memory.finished
        capture.memory.finished = lambda *told: (stuck.append(not stream.query()), finished(*told))
        _finish_for_a_dead_rank(capture, lambda: busy(2 + delay_s))
        assert stuck == [True]


def closed_streams_are_idle(delay_s):
    streams = GpuStreams([GPU])
    for stream in copy_streams(GPU):
        with torch.cuda.stream(stream):
            busy(delay_s)
        streams.close()
        assert stream.query()


@contextmanager
def _deepspeed_file(changes):
    room, weight = Room(), filled()
    folder, who = Folder({"w": weight}, "state"), identity(VersionId(1, 1), 0)
    try:
        yield room, weight, lambda: Shot(Path("file"), folder, who, room, lambda leaf: changes)
    finally:
        torch.cuda.synchronize()
        room.close()


def _file_values(shot):
    return values(shot.image(), shot.image().segments[0].name)


def deepspeed_copy_follows_the_step(delay_s):
    with _deepspeed_file(Changes.IN_STEP) as (_, weight, begin):
        number = write_late(weight, delay_s)
        shot = begin()
        thread = threading.Thread(target=shot.complete)
        thread.start()
        thread.join()
        assert _file_values(shot) == {number}


def deepspeed_step_follows_the_copy(delay_s):
    with _deepspeed_file(Changes.IN_STEP) as (_, weight, begin):
        number = write_late(weight, 0)
        with torch.cuda.stream(copy_streams(GPU)[0]):
            busy(delay_s)
        shot = begin()
        threading.Thread(target=shot.complete).start()
        shot.wait_copied()
        write_late(weight, 0)
        assert _file_values(shot) == {number}


def deepspeed_failed_copy_ends_before_its_memory_is_free(delay_s):
    with _deepspeed_file(Changes.ANYTIME) as (room, _, begin):
        busy(delay_s)
        with failing_after_one_copy():
            try:
                begin()
            except RuntimeError:
                assert_no_late_copy(room.take(1))
            else:
                raise AssertionError("the copy did not fail")


def restore_follows_the_initialization(delay_s):
    wanted = placing.layout(placing.whole_tensors(torch.float32), None, 1, 0)
    live, flat = placing.as_views(wanted, GPU)
    sources = placing.images(torch.float32, None, 1)
    write_late(flat, delay_s)
    Restoration(sources, verify="off", readers=4).fill(live)
    for found, expected in zip(live, wanted, strict=True):
        assert torch.equal(found.tensor.cpu(), expected.tensor)


def record_waits_for_its_values(delay_s):
    written, loss = [], filled(1)
    late = LateRecords(Path("rank0.jsonl"), lambda record: written.append(record["loss"].item()))
    number = write_late(loss, delay_s)
    late.submit({"t_ns": 0}, {"loss": loss})
    late.close()
    assert written == [number]


def abort_is_looked_for_after_the_collectives(delay_s):
    busy(delay_s)
    aborted = torch.cuda.Event()
    aborted.record()
    found = []
    with mock.patch.object(process_group, "aborted_collective") as look:
        look.side_effect = lambda: found.append(aborted.query())
        process_group.raise_if_aborted([GPU])
    assert found == [True]


def gradient_is_staged_after_backward(delay_s):
    gradient, marks = filled(), Marks()
    host = host_buffer(len(gradient), gradient.dtype, [gradient])
    number = write_late(gradient, delay_s)
    marks.set(0, gradient)
    with torch.cuda.stream(torch.cuda.Stream()):
        marks.wait(0)
        copy_all([(host, gradient)])
    assert set(host.tolist()) == {number}


def staged_gradient_has_arrived(delay_s):
    gradient = filled()
    host = host_buffer(len(gradient), gradient.dtype, [gradient])
    number = write_late(gradient, delay_s)
    copy_all([(host, gradient)])
    assert set(host.tolist()) == {number}


def _views_of(flat):
    """A view with an offset, and one that is not contiguous either."""
    views = {"slice": flat[8:1000], "transposed": flat[1000:1600].view(20, 30).t()}
    return tuple(StateTensor.whole(name, view, "all") for name, view in views.items())


def _transfer_to_a_joining_group(donor_delay_s, newcomer_delay_s):
    expected = torch.arange(2000.0, device=GPU)
    theirs, own = torch.zeros_like(expected), torch.zeros_like(expected)
    torch.cuda.synchronize()
    with healing.members(1) as (there, places):
        with torch.cuda.stream(torch.cuda.Stream()):
            busy(donor_delay_s)
            theirs.copy_(expected)
            healing.stand(there, [_views_of(theirs)])
        transfer = healing.healing(places)
        transfer.find(0, goes_on=lambda: True)
        with torch.cuda.stream(torch.cuda.Stream()):
            busy(newcomer_delay_s)
            own.fill_(-1)
            transfer.fetch(_views_of(own))
    torch.cuda.synchronize()
    expected[:8] = expected[1600:] = -1
    assert torch.equal(own, expected)


def transfer_follows_the_donors_kernels(delay_s):
    _transfer_to_a_joining_group(delay_s, 0)


def transfer_follows_the_newcomers_kernels(delay_s):
    _transfer_to_a_joining_group(0, delay_s)


def last_overflow_is_read_once_it_has_arrived(delay_s):
    observer, scale = OverflowObserver(mock.MagicMock()), filled(1)
    number = write_late(scale, delay_s)
    observer._add(ScaledUpdate((scale,), scale))
    observer.before_snapshot()
    observer.numerics_error(last=True, stopping=False)
    assert observer._streak is not None
    assert observer._streak.lowest_scale == number


def repeated_start_code_waits_for_its_digests(delay_s):
    model = torch.nn.ParameterList([filled()])
    training = TrainingState(
        {"model": model}, {"optimizer": torch.optim.SGD(model.parameters())}, {}, 0
    )
    kept = rewind._KeptTensors(training, 1)
    torch.cuda.synchronize()

    def late_digest(tensors, start=rewind.start_digest):
        busy(delay_s)
        return start(tensors)

    # Reused pinned memory may hold the earlier digest, so both answers are checked.
    with mock.patch.object(rewind, "start_digest", late_digest):
        assert not kept.changed()
        torch.cuda.synchronize()
        model[0].data.add_(1)
        assert kept.changed()


def skipped_step_waits_for_its_digest(delay_s):
    model = torch.nn.ParameterList([filled()])
    training = TrainingState(
        {"model": model}, {"optimizer": torch.optim.SGD(model.parameters())}, {}, 0
    )
    run = RunState(training, open_data(None, None, 0), None)
    state = frozen.FrozenState(run, lambda: None, accumulating=False)
    # If neither digest had arrived, their reused pinned memory could hold an earlier, equal pair.
    torch.cuda.synchronize()

    def late_digest(tensors, start=frozen.start_digest):
        busy(delay_s)
        return start(tensors)

    with mock.patch.object(frozen, "start_digest", late_digest):
        try:
            state.restore()
        except SkipError as error:
            raise AssertionError("nothing has changed") from error
