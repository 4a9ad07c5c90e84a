"""When a rank refuses to roll back in place, and what becomes of ``session.state``."""

import copy
import random
from types import SimpleNamespace

import pytest
import torch

import ftrain
from ftrain.comms.errors import NumericsError
from ftrain.runtime import entry
from ftrain.runtime import session as session_module
from ftrain.runtime.state.held_values import HeldValue


@pytest.fixture
def launched(tmp_path, monkeypatch):
    """Makes a Session that takes itself for a launched rank with snapshots."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(session_module, "_current", None)
    monkeypatch.setattr(entry, "launcher", SimpleNamespace)

    def make(model, data):
        optimizer = torch.optim.SGD(model.parameters())
        session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=4)
        generation = session._lifecycle.generation
        context = SimpleNamespace(smp_socket="there", formation=SimpleNamespace(snapshots=True))
        generation.environment = SimpleNamespace(
            context=context, config=generation.environment.config
        )
        return session, optimizer

    return make


def test_a_loop_of_the_scripts_own_gets_the_error(launched, capsys):
    session, _ = launched(torch.nn.Linear(1, 1), range(4))
    with session, pytest.raises(NumericsError):
        session._lifecycle.roll_back(NumericsError("bad", "non_finite", 0))
    assert "not in a loop over session.steps()" in capsys.readouterr().err


@pytest.mark.parametrize("stream", [False, True])
def test_streams_vetoes_and_unsaved_changes_are_obstacles(launched, stream):
    model = torch.nn.Linear(1, 1)
    session, optimizer = launched(model, (n for n in range(4)) if stream else range(4))
    rollback, earliest = session._lifecycle.rollback, []
    rollback.vetoes.append(lambda: "a veto" if session.step == 2 else "")
    with session:
        for step, _ in session.steps():
            own = "a veto" if step == 2 else ""
            assert rollback.obstacle() == ("its data can't be rewound" if stream else own)
            earliest.append(rollback._earliest_step)
            model.bias.requires_grad_(step < 2)
            optimizer.step()
    assert earliest == [1, 1, 1, 3]


def test_held_values_are_refilled_and_later_ones_replaced():
    state = {"seen": [], "pair": (torch.zeros(1), random.Random(0)), "batch": torch.zeros(1)}
    held, seen, (total, generator) = HeldValue(state), state["seen"], state["pair"]
    saved = copy.deepcopy(state)
    seen.append(generator.random())
    total += 1
    state["batch"] = sample = torch.ones(1)
    restored = held.merged(state, saved)
    assert restored["seen"] is seen
    assert restored["pair"][0] is total
    assert (seen, total.item(), generator.random()) == ([], 0, random.Random(0).random())
    assert (restored["batch"].item(), sample.item()) == (0, 1)
