"""A Session without the launcher finds the rank's GPU, and lets the host run ahead of it."""

import pytest
import torch
from gpu_controls import held
from launching import rows
from resume_runs import torchrun

import ftrain
from ftrain.checkpoint import device
from ftrain.runtime.step.monitor.records import StepRecords

SCRIPT, CASE = "standalone_job.py", "standalone"


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
@pytest.mark.timeout(600)
def test_without_set_device_or_a_named_backend(tmp_path):
    plain = torchrun(tmp_path / "plain", SCRIPT, [CASE], session=False, steps=26)[CASE]
    torchrun(tmp_path, SCRIPT, [CASE], session=True, steps=9)
    run_dir = tmp_path / "ftrain-runs" / "standalone_job"
    requested, last = sorted(int(path.stem) for path in run_dir.glob("checkpoints/1/[0-9]*.json"))
    assert (3 <= requested <= 6, last) == (True, 9)
    resumed = torchrun(tmp_path, SCRIPT, [CASE], session=True, steps=26)[CASE]
    for found, expected in zip(resumed, plain, strict=True):
        assert found["state"] == expected["state"] | {"ahead": [True] * 4}
        assert found["contexts"] == expected["contexts"]
    records = [row for row in rows(run_dir / "steps" / "rank1.jsonl") if row["kind"] == "step"]
    assert [row["step"] for row in records] == list(range(26))
    assert all(row["norm"] == 2 * row["loss"] for row in records)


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
