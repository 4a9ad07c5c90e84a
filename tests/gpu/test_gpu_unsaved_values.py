"""Looking for unsaved values, and saving kept ones, never waits for the GPU."""

import weakref

import gpu_controls
import pytest
import torch

import ftrain
from ftrain.runtime import session as session_module
from ftrain.runtime.extensions.checks.unsaved.check import UnsavedObserver
from ftrain.runtime.state.run_state import RunState


@pytest.mark.emulated_only  # it counts synchronizations
def test_gpu_values_are_saved_and_kept_without_a_synchronization(tmp_path, monkeypatch, capsys):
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
    assert "which steps change: hidden, generator\n" in capsys.readouterr().err
    assert set(waits) == {0}


def test_the_scripts_streams_and_events_get_no_weak_references(tmp_path, monkeypatch):
    """With torch 2.11, a weak reference that outlives one of them crashes the process."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(session_module, "_current", None)
    model = torch.nn.Linear(4, 4).cuda()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    stream, event, counts = torch.cuda.current_stream(), torch.cuda.Event(), []
    with ftrain.Session(model=model, optimizer=optimizer, total_steps=6) as session:
        for _ in session.steps():
            counts += map(weakref.getweakrefcount, (stream, event))
            model(torch.ones(4, device="cuda")).sum().backward()
            optimizer.step()
            stream.record_event(event)
    assert set(counts) == {0}


class Router(torch.nn.Module):
    def __init__(self, experts):
        super().__init__()
        self.gate = torch.nn.Linear(4, experts)
        self.register_buffer("bias", torch.zeros(experts))
        self.register_buffer("load", torch.zeros(experts), persistent=False)

    def forward(self, x):
        scores = self.gate(x) + self.bias
        self.load += scores.detach().softmax(-1)
        return scores.square().mean()


@pytest.mark.emulated_only  # it counts synchronizations
@pytest.mark.parametrize(
    ("experts", "left", "is_saved"), [(256, 0.0, False), (256, 1.0, True), (4096, 1.0, True)]
)
def test_a_counter_is_saved_unless_each_step_resets_all_of_it(
    tmp_path, monkeypatch, experts, left, is_saved
):
    """Element 1 is in no sample of a larger tensor. The GPU is behind at the last look."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(session_module, "_current", None)
    waits = []
    step_began = UnsavedObserver.step_began

    def counted(observer, now_ns):
        with gpu_controls.held():
            before = gpu_controls.synchronizations()
            step_began(observer, now_ns)
            waits.append(gpu_controls.synchronizations() - before)

    monkeypatch.setattr(UnsavedObserver, "step_began", counted)
    model = Router(experts).cuda()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    factors = torch.zeros(experts, device="cuda")
    factors[1] = left
    with ftrain.Session(model=model, optimizer=optimizer, total_steps=8) as session:
        for _ in session.steps():
            model(torch.ones(4, device="cuda")).backward()
            optimizer.step()
            model.bias -= 0.01 * model.load
            model.load *= factors
            torch.cuda.synchronize()
    assert session._lifecycle.run.found.subjects == ["model.load"] * is_saved
    assert session._lifecycle.run.reset_names == ([] if is_saved else ["model.load"])
    assert set(waits) == {0}
