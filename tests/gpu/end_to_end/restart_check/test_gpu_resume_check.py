"""On a GPU a lost value is named and never taken for rounding, and an inventory does not wait."""

import gpu_controls
import pytest
import torch
from launching import launched

import ftrain
from ftrain.runtime import session as session_module
from ftrain.runtime.extensions.checks.restart.inventory import Inventory

# Like Megatron's tracker, whose dropout changes an update by a few percent.
LIBRARY = """
import torch
class Dropout:
    def __init__(self):
        self.generator = torch.Generator("cuda").manual_seed(1)
    def __call__(self, x):
        return x * (torch.rand(x.shape, device="cuda", generator=self.generator) > 0.01)
"""
SCRIPT = """
import copy, os, signal, torch, ftrain
from library import Dropout

attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
model, dropout = torch.nn.Linear(96, 96).cuda(), Dropout()
reference, optimizer = copy.deepcopy(model), torch.optim.SGD(model.parameters(), 0.1)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=21)
if attempt >= 2:
    reference = copy.deepcopy(model)
for step, _ in session.steps():
    x = torch.randn(8, 96, device="cuda")
    output = model(dropout(x) if step >= 15 else x)
    loss = output.square().mean() + 0.01 * (output - reference(x)).square().mean() * (step < 15)
    loss.backward()
    if step < 6:  # as from a nondeterministic kernel
        kernel = torch.Generator("cuda").manual_seed(attempt)
        model.weight.grad *= 1 + 1e-3 * torch.randn(96, 96, device="cuda", generator=kernel)
    optimizer.step()
    optimizer.zero_grad()
    session.log(loss=loss.item())
    if (attempt, step) in ((0, 5), (1, 11), (2, 20)):
        session._lifecycle.generation.backend.drain()
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.end_to_end
def test_rounding_is_close_and_lost_values_are_named(tmp_path):
    (packages := tmp_path / "site-packages").mkdir()
    (packages / "library.py").write_text(LIBRARY)
    script = f"import sys\nsys.path.insert(0, {str(packages)!r})\n{SCRIPT}"
    with launched(tmp_path, script, checks=["close", "differs", "differs"]) as launch:
        assert launch.wait(240) == 0
        rounded, copied, dropped = (one["check_reason"] for one in launch.events("incident"))
    assert "of the update" in rounded
    assert copied.startswith("reference on rank 0")
    assert "the random generator in dropout" in dropped


@pytest.mark.emulated_only  # it counts synchronizations
def test_an_inventory_does_not_wait_for_the_gpu(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(session_module, "_current", None)
    model, teacher = torch.nn.Linear(4, 4).cuda(), torch.nn.Linear(64, 64).cuda()
    optimizer, inventory = torch.optim.SGD(model.parameters()), Inventory()
    with ftrain.Session(model=model, optimizer=optimizer, total_steps=1) as session:
        before = gpu_controls.synchronizations()
        first = inventory.pending(session._lifecycle.run)
        teacher.weight.data.neg_()
        second = inventory.pending(session._lifecycle.run)
        assert gpu_controls.synchronizations() == before
    assert second.gpus == {teacher.weight.device}
    assert first.entries() != second.entries()
