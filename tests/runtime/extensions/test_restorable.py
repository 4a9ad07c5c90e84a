"""The check at the first snapshot says that a restore would fail exactly when it does."""

import pytest
import torch
from torch import nn

import ftrain
from ftrain.comms.errors import RestoreLimitError

WARNING = "this job can't restart after a failure or a stop, because"


def convert(model, optimizer):
    model.double()


def widen(model, optimizer):
    model.head.weight = nn.Parameter(torch.ones(3, 2))
    optimizer.param_groups[0]["params"][-1] = model.head.weight


def add_trained(model, optimizer):
    model.adapter = nn.Linear(2, 2, bias=False)
    optimizer.add_param_group({"params": model.adapter.parameters()})


def add_module(model, optimizer):
    model.norm = nn.BatchNorm1d(2, affine=False)


def add_buffer(model, optimizer):
    model.head.register_buffer("mask", torch.ones(2))


def add_frozen(model, optimizer):
    model.table = nn.Parameter(torch.ones(2), requires_grad=False)


def replace_alike(model, optimizer):
    model.head.weight = nn.Parameter(model.head.weight.detach() + 1)
    optimizer.param_groups[0]["params"][-1] = model.head.weight


def train(folder, steps, change, at_step):
    torch.manual_seed(0)
    model = nn.ModuleDict({"body": nn.Linear(2, 2), "head": nn.Linear(2, 2, bias=False)})
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    config = {"checkpoint": {"dir": str(folder)}}
    with ftrain.Session(model=model, optimizer=optimizer, total_steps=steps, config=config) as run:
        for step, _ in run.steps():
            if step == at_step:
                change(model, optimizer)
            sum(one.sum() for one in model.parameters()).backward()
            optimizer.step()
            optimizer.zero_grad()
        return run.step


@pytest.mark.parametrize("at_step", [0, 5])
@pytest.mark.parametrize(
    ("change", "words"),
    [
        (convert, "converted model/body.weight from float32 to float64"),
        (widen, "resized or sharded model/head.weight"),
        (add_trained, "created model/adapter.weight, which an optimizer trains"),
        (add_module, "added model/norm, which has state of its own"),
    ],
)
def test_a_change_that_no_restore_can_follow_is_reported_once(
    tmp_path, capfd, change, words, at_step
):
    assert train(tmp_path, 8, change, at_step) == 8
    (line,) = (line for line in capfd.readouterr().err.splitlines() if WARNING in line)
    assert words in line
    with pytest.raises(RestoreLimitError, match="Session") as refusal:
        train(tmp_path, 9, change, at_step)
    assert "another model" not in str(refusal.value)
    assert "new run" not in str(refusal.value)


@pytest.mark.parametrize("change", [add_buffer, add_frozen, replace_alike])
def test_a_change_that_a_restore_can_follow_is_not(tmp_path, capfd, change):
    train(tmp_path, 4, change, 1)
    assert train(tmp_path, 6, change, 1) == 6
    assert WARNING not in capfd.readouterr().err
