"""Looking for unsaved values, and saving kept ones, never waits for the GPU."""

import gpu_controls
import pytest
import torch

import ftrain
from ftrain.runtime import session as session_module
from ftrain.runtime.extensions.checks.unsaved.check import UnsavedObserver
from ftrain.runtime.state.run_state import RunState


@pytest.mark.emulated_only  # it counts synchronizations
def test_gpu_values_are_named_and_kept_without_a_synchronization(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(session_module, "_current", None)
    waits = []

    def counted(method):
        def call(*arguments):
            before, result = gpu_controls.synchronizations(), method(*arguments)
            waits.append(gpu_controls.synchronizations() - before)
            return result

        return call

    monkeypatch.setattr(UnsavedObserver, "step_began", counted(UnsavedObserver.step_began))
    monkeypatch.setattr(RunState, "describe", counted(RunState.describe))
    model = torch.nn.Linear(4, 4).cuda()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hidden, total = torch.ones(4, device="cuda"), torch.zeros(4, device="cuda")
    generator = torch.Generator("cuda")
    ftrain.keep(lambda: total)
    with ftrain.Session(model=model, optimizer=optimizer, total_steps=8) as session:
        for _ in session.steps():
            output = model(hidden + total + torch.rand(4, device="cuda", generator=generator))
            output.sum().backward()
            optimizer.step()
            hidden = output.detach()
            total += hidden
    assert "may change the results: hidden, generator\n" in capsys.readouterr().err
    assert set(waits) == {0}
