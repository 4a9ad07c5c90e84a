"""A Session pins memory only for state on a GPU, and logs values without synchronizing."""

import pytest
import torch
from gpu_controls import held
from launching import rows

import ftrain
from ftrain.checkpoint import device
from ftrain.runtime.step.monitor.records import StepRecords


@pytest.mark.parametrize("where", ["cpu", "cuda"])
def test_memory_is_pinned_only_for_state_on_a_gpu(tmp_path, monkeypatch, where):
    monkeypatch.chdir(tmp_path)
    torch.zeros(1, device="cuda")
    calls, call = [], device._call_runtime
    monkeypatch.setattr(device, "_call_runtime", lambda *c: (calls.append(c[1]), call(*c))[1])
    model = torch.nn.Linear(4, 4, device=where)
    optimizer = torch.optim.SGD(model.parameters())
    with ftrain.Session(model=model, optimizer=optimizer, total_steps=1) as session:
        for _ in session.steps():
            model(torch.ones(4, device=where)).sum().backward()
            optimizer.step()
    assert list(tmp_path.glob("ftrain-runs/*/checkpoints/1/1.json"))
    assert calls == (["cudaHostRegister", "cudaHostUnregister"] if where == "cuda" else [])


def test_logged_values_are_recorded_without_a_synchronisation(tmp_path):
    log = StepRecords(tmp_path, 0, 1, 1 << 20)
    loss = torch.zeros((), device="cuda")
    for number in range(4):
        with held():
            log.step(number, number, 0.1, {}, {"loss": loss.add_(1)})
            assert not torch.cuda.current_stream().query()
    log.close()
    assert [row["loss"] for row in rows(tmp_path / "steps" / "rank0.jsonl")] == [1, 2, 3, 4]
