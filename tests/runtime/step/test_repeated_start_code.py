"""Code at the start of an epoch has its effect once, however often the run is resumed.

The reference is the same loop in plain PyTorch, without an interruption.
"""

import pytest
import torch
from in_process_launch import launch
from torch import nn

import ftrain
from ftrain.runtime import session as session_module
from ftrain.runtime.step import rewind
from ftrain.runtime.step.restore import restorer

EPOCHS, BATCHES = 2, 3


@pytest.fixture(autouse=True)
def own_process(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(session_module, "_current", None)
    monkeypatch.setattr(session_module, "_directories", set())


@pytest.fixture
def read_again(monkeypatch):
    """The names of the tensors that are read a second time."""
    names, fill = [], restorer._fill_again

    def recording(*arguments):
        names.extend(one.name for one in arguments[-1])
        fill(*arguments)

    monkeypatch.setattr(restorer, "_fill_again", recording)
    return names


class Counting(torch.optim.SGD):
    """Has state that is no tensor."""

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            state["count"] = state.get("count", 0) + 1
            parameter.data.sub_(parameter.grad, alpha=0.1 / state["count"])


def run(start, total=None, kind=torch.optim.Adam, set_up=lambda model: None, **arguments):
    """Train to step ``total`` with a Session, or to the end without one."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 1))
    optimizer = kind(model.parameters(), lr=0.1)
    session = total and ftrain.Session(
        model=model, optimizer=optimizer, data=range(BATCHES), total_steps=total, **arguments
    )
    set_up(model)
    for _ in session.epochs(EPOCHS) if session else range(EPOCHS):
        start(model, optimizer)
        for _ in session.steps() if session else range(BATCHES):
            model(torch.randn(2, 3)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    if session:
        session.close()
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def shrink_and_perturb(model, optimizer):
    with torch.no_grad():
        for one in model.parameters():
            one.mul_(0.8).add_(torch.randn_like(one), alpha=0.01)


def through_numpy(model, optimizer):
    model[0].weight.detach().numpy()[1, 2] *= 0.5


def new_data(model, optimizer):
    model[0].weight.data = model[0].weight.data * 0.5


def reset_layer(model, optimizer):
    model[1].reset_parameters()
    optimizer.state.pop(model[1].weight, None)


def clear_state(model, optimizer):
    optimizer.state.clear()


def zero_moments(model, optimizer):
    for state in optimizer.state.values():
        state["exp_avg"].data.zero_()
        state["exp_avg_sq"] = state["exp_avg_sq"] / 2


def nothing(model, optimizer):
    with torch.no_grad():
        model(torch.ones(3))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "kind"),
    [
        *((one, torch.optim.Adam) for one in (shrink_and_perturb, new_data, reset_layer)),
        *((one, torch.optim.Adam) for one in (clear_state, zero_moments)),
        (clear_state, Counting),
    ],
)
def test_a_resumed_run_equals_plain_pytorch(start, kind, capsys):
    for total in (2, 3, 4, 6):
        run(start, total, kind)
    # The last launch has no step left, and still enters its epoch.
    assert run(start, 6, kind) == run(start, None, kind)
    assert "may differ" not in capsys.readouterr().err


@pytest.mark.parametrize(("start", "names"), [(nothing, []), (through_numpy, ["model/0.weight"])])
def test_only_what_has_changed_is_read_again(start, names, read_again, monkeypatch):
    monkeypatch.setattr(rewind, "available_memory_bytes", lambda: 0)  # and nothing is copied
    run(start, 4)
    assert run(start, 6) == run(start)
    assert read_again == names


def test_a_change_in_the_set_up_stays(read_again):
    def halve(model):
        with torch.no_grad():
            model[0].weight.mul_(0.5)

    run(shrink_and_perturb, 2)
    expected = torch.tensor(run(shrink_and_perturb, 2))
    expected[:9] *= 0.5
    assert run(shrink_and_perturb, 2, set_up=halve) == expected.tolist()


def test_a_warning_if_there_is_no_memory_for_what_the_source_lacks(monkeypatch, capsys):
    run(shrink_and_perturb, 2)
    monkeypatch.setattr(rewind, "available_memory_bytes", lambda: 0)
    run(shrink_and_perturb, 3, set_up=lambda model: nn.init.ones_(model[1].bias))
    assert "changed model/1.bias, which could not be put back" in capsys.readouterr().err


# ---- --continue

SCRIPT = """
import sys, torch, ftrain
total, rate, factor = int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3])
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.ones_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0, weight_decay=0.5)
session = ftrain.Session(model=model, optimizer=optimizer, data=range(4), total_steps=total)
seen = []
for epoch in session.epochs(2):
    optimizer.param_groups[0]["lr"] = rate * 0.5 ** (epoch + 1)
    model.weight.data.mul_(factor)
    for step, _ in session.steps():
        seen.append((model.weight.item(), optimizer.param_groups[0]["lr"]))
        optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "weight", "rate", "told"),
    [
        ("0.4 0.5", "0.4 0.5", 0.5, 0.2, "That is undone"),
        ("0.4 0.5", "0.1 0.5", 0.5, 0.05, "That is undone"),
        ("0.4 1.0", "0.4 0.25", 0.25, 0.2, "--continue keeps that change"),
    ],
)
def test_what_a_continued_script_changes_on_purpose(tmp_path, first, second, weight, rate, told):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    launch(script, ["1", *first.split()])
    continued = launch(script, ["2", *second.split()], "continue")
    assert continued.found["seen"] == [(weight, rate)]
    assert told in continued.shown
    assert launch(script, ["3", *second.split()], "continue").found["seen"] == [(weight, rate)]


@pytest.mark.slow
def test_a_continued_script_gets_a_rate_that_was_edited_in_its_source(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT.replace("= rate *", "= 0.4 *"))
    launch(script, ["1", "0", "1"])
    script.write_text(SCRIPT.replace("= rate *", "= 0.1 *"))
    assert launch(script, ["2", "0", "1"], "continue").found["seen"] == [(1.0, 0.05)]
