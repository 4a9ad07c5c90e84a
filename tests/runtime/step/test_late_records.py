"""Logged GPU values are read late.  Without a GPU, float64 tensors and a gate play the device."""

import math
import threading

import numpy as np
import pytest
import torch

import ftrain
from ftrain.comms.errors import SuspectError
from ftrain.comms.monitoring.events import read_events
from ftrain.runtime.state.loading.loss_watch import LossWatch
from ftrain.runtime.step.monitor import late_records, records


class Device:
    gpus = ()

    def __init__(self):
        self.done = threading.Semaphore(0)
        self.error = None

    def synchronize(self):
        assert self.done.acquire(timeout=20)
        if self.error:
            raise self.error

    def finish_soon(self):
        threading.Timer(0.05, self.done.release).start()


def on_device(value):
    return torch.tensor(value, dtype=torch.float64)


@pytest.fixture
def device(monkeypatch):
    device = Device()
    monkeypatch.setattr(late_records, "StreamEvents", lambda gpus: device)
    monkeypatch.setattr(records, "is_on_gpu", lambda v: getattr(v, "dtype", 0) is torch.float64)
    return device


@pytest.fixture
def session(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = torch.nn.Linear(2, 1)
    with ftrain.Session(
        model=model, optimizer=torch.optim.SGD(model.parameters()), total_steps=99
    ) as session:
        yield session


def step(session, **values):
    assert session.begin_step()
    session.log(**values)
    session.end_step()


def written(folder, *names):
    (path,) = folder.rglob("rank0.jsonl")
    return [tuple(map(r.get, names)) for r in read_events(path) if r["kind"] == "step"]


def test_a_step_ends_before_its_values_arrive_and_records_keep_their_order(
    session, device, tmp_path
):
    reused = [1]
    step(session, loss=on_device(0.1), extra=reused)
    reused.append(2)
    assert written(tmp_path) == []
    device.finish_soon()
    step(session, loss=np.float32(0.5))
    step(session, loss=on_device(0.3), extra=on_device([1.0, 2.0]))
    device.finish_soon()
    session.close()
    assert written(tmp_path, "step", "loss", "extra") == [
        (0, 0.1, [1]),
        (1, 0.5, None),
        (2, 0.3, [1.0, 2.0]),
    ]
    assert not list(tmp_path.rglob("*.pending"))


@pytest.mark.parametrize("poisoned", ["data", "grad"])
def test_a_suspect_loss_raises_in_its_own_step(session, device, poisoned):
    watch = session._run.loss = LossWatch(2)
    watch.restored(0, odd=False)
    step(session, loss=math.nan)  # harmless: the state and the gradients are finite
    weight, _ = session._run.training.named_parameters().values()
    setattr(weight, poisoned, torch.full_like(weight, math.nan))
    device.finish_soon()
    with pytest.raises(SuspectError, match="nan at step 2"):
        step(session, loss=on_device(math.nan))
    weight.data.zero_()  # closing the Session checks it too


def test_a_later_nan_is_remembered_for_the_next_snapshots(session, device):
    watch = session._run.loss = LossWatch(2)
    watch.restored(0, odd=False)
    for loss in (1.0, 1.0, on_device(math.nan)):
        step(session, loss=loss)
    device.finish_soon()
    step(session, loss=1.0)
    assert watch.odd(4)


def test_a_device_error_costs_only_the_values(session, device, tmp_path):
    device.error = RuntimeError("CUDA error")
    device.done.release()
    step(session, loss=on_device(0.1), lr=0.5)
    session.close()
    assert written(tmp_path, "step", "loss", "lr") == [(0, None, 0.5)]


@pytest.mark.parametrize("arrived", [False, True])
def test_the_successor_of_a_dead_rank_writes_the_pending_record_once(device, tmp_path, arrived):
    dead = records.StepRecords(tmp_path, 0, 1, 1 << 20)
    dead.step(7, 123, 0.1, {"index": 7}, {"loss": on_device(0.5)})
    if arrived:
        device.done.release()
        dead.flush()
    for epoch in (2, 3):
        records.StepRecords(tmp_path, 0, epoch, 1 << 20).close()
    found = written(tmp_path, "step", "epoch", "batch", "loss")
    device.done.release()
    dead.close()
    assert found == [(7, 1, {"index": 7}, 0.5 if arrived else None)]
