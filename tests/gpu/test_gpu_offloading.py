"""ftrain keeps none of a script's GPU memory allocated, and still saves the right values.

DDP and FSDP2 jobs offload too, in resume_torch_job.py.
"""

import gc
import mmap
import threading
from contextlib import closing

import pytest
import torch
from capture_samples import Finish, Memory, contents, identity, share_of, unfinished
from gpu_controls import slow_side_streams
from offloading import moved, resized, watch
from test_nested_state import LARGE, Holder

import ftrain
from ftrain.checkpoint.capture.engine import CaptureEngine
from ftrain.checkpoint.capture.late_tree import LateTree
from ftrain.checkpoint.formats import codec
from ftrain.checkpoint.tensors import StateTensor, tensor_view, weakened
from ftrain.comms.errors import StateError
from ftrain.comms.protocol.messages import Share, VersionId
from ftrain.runtime.state.run_state import Boundary
from ftrain.runtime.state.training_state import TrainingState


@pytest.fixture(autouse=True)
def without_the_garbage_collector():
    """Memory has to be free at once, as it is without ftrain."""
    gc.disable()
    yield
    gc.enable()


class Job:
    """Trained and frozen parameters, one of them not contiguous, and an engine that saves them."""

    def __init__(self, **objects):
        layers = torch.nn.Conv2d(8, 64, 4), torch.nn.Linear(512, 520).requires_grad_(False)
        self.model = torch.nn.ModuleList(layers).to("cuda", memory_format=torch.channels_last)
        self.optimizer = torch.optim.Adam(layers[0].parameters())
        self.state = TrainingState({"model": self.model}, {"adam": self.optimizer}, objects, 0)
        self.memory, self.notes, self.blocks, self.step = Memory(), [], [], 0
        self.engine = CaptureEngine(
            self.memory,
            identity,
            lambda key: Share(key, 0, 0, 1),
            rank=0,
            chunk_bytes=64 * 1024,
            on_note=self.notes.append,
            open_block=self._open_block,
        )

    def _open_block(self, nbytes, fresh):
        self.blocks.append(mmap.mmap(-1, nbytes))
        return memoryview(self.blocks[-1])

    def update(self):
        """Train and start a snapshot; returns the bytes that its slot must get."""
        self.engine.barrier(30)
        for parameter in self.model[0].parameters():
            parameter.grad = torch.randn_like(parameter)
        self.optimizer.step()
        self.optimizer.zero_grad()
        tensors, small = self.state.describe()
        expected = {one.name: bytes(tensor_view(one.tensor.cpu())) for one in tensors}
        self.step += 1
        self.engine.start(VersionId(1, self.step), tensors, LateTree.encode(small))
        return expected

    def assert_saved(self, expected):
        assert self.engine.drain(30)
        assert self.engine.statistics().captured_step == self.step, self.notes
        slot, block = self.memory.maps[self.memory.turn], self.blocks[-1]
        for name, data in expected.items():
            assert (block if name.startswith("model/1.") else slot).find(data, 0) >= 0, name

    def close(self):
        self.memory.open.set()
        self.engine.close()
        self.memory.close()


@pytest.fixture
def job():
    with closing(Job()) as made:
        yield made


def test_state_that_is_moved_after_each_snapshot_is_freed_and_keeps_its_frozen_block(job):
    for _ in range(3):
        job.assert_saved(job.update())
        with moved(job.optimizer, job.model):
            pass
    assert (len(job.blocks), job.notes) == (1, [])


def test_a_frozen_parameter_that_is_replaced_by_other_values_costs_no_snapshot(job):
    job.assert_saved(job.update())
    job.model[1].weight.data = job.model[1].weight + 1
    job.assert_saved(job.update())
    assert len(job.blocks) == 2


def test_state_that_is_moved_before_its_copy_has_begun_is_saved_and_then_freed(job):
    job.assert_saved(job.update())
    job.memory.open.clear()
    expected = job.update()
    threading.Timer(0.2, job.memory.open.set).start()
    with moved(job.optimizer, job.model):
        job.assert_saved(expected)


@pytest.mark.emulated_only
@pytest.mark.parametrize("how", ["moved", "resized"])
def test_memory_that_is_freed_under_a_running_copy_is_not_reused(job, how):
    job.assert_saved(job.update())
    weight = job.model[0].bias
    with slow_side_streams(0.3):
        expected = job.update()
        with job.engine._lock:
            assert job.engine._lock.wait_for(job.engine._lets_optimizer_run, 30)
        with moved(job.optimizer, job.model) if how == "moved" else resized([weight]):
            others = [torch.full((64,), 7.0, device="cuda") for _ in range(64)]
            job.assert_saved(expected)
    assert all(one.eq(7).all() for one in others)


def test_a_storage_that_is_resized_before_its_copy_costs_one_snapshot(job):
    job.assert_saved(job.update())
    job.memory.open.clear()
    job.update()
    with resized(job.model.parameters()):
        job.memory.open.set()
        assert job.engine.drain(30)
        assert not any(len(one.untyped_storage()) for one in job.model.parameters())
    assert job.engine.statistics().captured_step == 1
    assert "model/0.weight changed between the start of a step" in job.notes[0]
    expected = job.update()
    with resized(job.model.parameters()):
        job.assert_saved(expected)


def test_a_survivor_that_has_moved_its_state_finishes_no_snapshot():
    weight, memory = torch.randn(50_000, device="cuda"), Memory()
    tensors, version = tuple(weakened([StateTensor.whole("w", weight, "0,1")])), VersionId(1, 1)
    engine = CaptureEngine(memory, identity, lambda key: share_of(0), rank=0, chunk_bytes=64 * 1024)
    with closing(memory), closing(engine):
        engine.start(version, tensors, b"")
        assert engine.drain(30)
        assert contents(memory.image())["w", 0] in bytes(tensor_view(weight))
        image = unfinished(1, tensors, version)
        weight.data = weight.cpu()
        assert memory.ask(Finish(version, 1, image)) is None


def test_a_boundary_whose_state_was_moved_is_not_saved_later(job):
    job.assert_saved(job.update())
    boundary = Boundary.now(1, job.state.describe()[0], b"", -1, False)
    assert not boundary.written()
    job.model[0].bias.detach().add_(1)
    assert boundary.written() == "model/0.bias"
    with moved(job.optimizer):
        assert boundary.written() == "adam/model/0.weight/exp_avg"


def test_optimizer_state_that_is_replaced_at_the_same_address_is_found(job):
    job.assert_saved(job.update())
    state = job.optimizer.state[job.model[0].bias]
    for number in range(4):  # the allocators hand out the same addresses in turn
        state["exp_avg"] = None
        state["exp_avg"] = torch.full((64,), float(number), device="cuda")
        found = {one.name: one for one in job.state.layout().tensors}
        assert found["adam/model/0.bias/exp_avg"].tensor.eq(number).all()


def test_an_objects_tensors_and_the_copies_of_its_state_dict_are_freed():
    average, copying = Holder(torch.randn(LARGE, LARGE, device="cuda")), Holder(None)
    copies = []

    def copy():
        made = torch.full((LARGE, LARGE), 3.0, device="cuda")
        copies.append(watch([made]))
        return {"value": made}

    copying.state_dict = copy
    with closing(Job(average=average, copying=copying)) as job:
        for _ in range(2):
            job.assert_saved(job.update())
        wait_until_freed = watch([average.value])
        average.value = None
        wait_until_freed()
        job.state.release()
        for wait_until_freed in copies:
            wait_until_freed()


def test_small_state_that_is_not_packed_keeps_no_buffer(monkeypatch):
    buffers = {"mean": torch.ones(8, device="cuda"), "more": [torch.ones(80, device="cuda")]}
    wait_until_freed = watch([buffers["mean"], *buffers["more"]])
    late = LateTree.take({"buffers": buffers})
    del buffers
    wait_until_freed()
    monkeypatch.setattr(codec, "SMALL_BYTES_MAX", 330)
    with pytest.raises(StateError, match=r"largest part is state\.buffers\.more"):
        late.packed()


def test_without_the_launcher_state_that_was_moved_after_the_last_update_is_saved(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)

    def session():
        model = torch.nn.Linear(4, 4, device="cuda")
        optimizer = torch.optim.Adam(model.parameters())
        return model, optimizer, ftrain.Session(model=model, optimizer=optimizer, total_steps=3)

    model, optimizer, first = session()
    with first:
        for step, _ in first.steps():
            if step == 2:
                with moved(optimizer, model):
                    continue
            model(torch.ones(4, device="cuda")).square().sum().backward()
            optimizer.step()
            inputs = torch.ones(4, device="cuda")
            wait_until_freed = watch([inputs])
            first.log(metric=model(inputs).sum())
            del inputs
            wait_until_freed()
    restored, _, second = session()
    with second:
        assert second.step == 2
        assert all(map(torch.equal, restored.parameters(), model.parameters(), strict=False))
