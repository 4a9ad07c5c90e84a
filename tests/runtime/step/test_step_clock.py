"""What ``step_s`` includes, and records that wait for a GPU several at a time."""

import json
import threading
import time
from types import SimpleNamespace

import torch

import ftrain
from ftrain.comms.monitoring.events import read_events
from ftrain.runtime.step.generation import Generation
from ftrain.runtime.step.monitor import late_records
from ftrain.runtime.step.monitor.late_records import LateRecords, recover_pending


def test_a_step_includes_the_wait_for_the_previous_snapshot(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters())
    keep = Generation.snapshot
    monkeypatch.setattr(Generation, "snapshot", lambda *a, **k: time.sleep(0.1) or keep(*a, **k))
    with ftrain.Session(model=model, optimizer=optimizer, total_steps=3) as session:
        for _ in session.steps():
            optimizer.step()
    (path,) = tmp_path.rglob("rank0.jsonl")
    _, second, third = (record for record in read_events(path) if record["kind"] == "step")
    assert min(second["step_s"], third["step_s"]) >= 0.1


def test_all_records_that_wait_for_a_gpu_survive_a_kill(tmp_path, monkeypatch):
    done, written, log = threading.Event(), [], tmp_path / "rank0.jsonl"
    gpu = SimpleNamespace(gpus=(), synchronize=done.wait)
    monkeypatch.setattr(late_records, "StreamEvents", lambda gpus: gpu)
    late = LateRecords(log, written.append)
    for step in range(3):
        late.submit({"t_ns": step, "step_s": 0.0}, {}, Duration())
    log.write_text('{"t_ns":0,"step_s":2.0}\n')
    (successor := tmp_path / "copy.jsonl").write_text(log.read_text())
    successor.with_suffix(".pending").write_bytes(log.with_suffix(".pending").read_bytes())
    done.set()
    late.close()
    assert written == [{"t_ns": step, "step_s": 2.0} for step in range(3)]
    recover_pending(successor)
    assert [json.loads(line)["t_ns"] for line in successor.read_text().splitlines()] == [0, 1, 2]


class Duration:
    gpu = None

    def seconds(self):
        return 2.0
