"""When a rank refuses to roll back in place, and what becomes of ``session.state``."""

import copy
import random
from types import SimpleNamespace

import pytest
import torch

import ftrain
from ftrain.comms.errors import NumericsError
from ftrain.runtime import session as session_module
from ftrain.runtime.base import rank_process
from ftrain.runtime.script.put_back import HeldValue


@pytest.fixture
def launched(tmp_path, monkeypatch):
    """Makes a Session that takes itself for a launched rank with snapshots."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(session_module, "_current", None)
    monkeypatch.setattr(rank_process, "launcher", SimpleNamespace)

    def make(model, data):
        optimizer = torch.optim.SGD(model.parameters())
        session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=4)
        generation = session._lifecycle.generation
        formation = SimpleNamespace(snapshots=True, launch="", draining=False, warm_up=False)
        config = generation.environment.config
        context = SimpleNamespace(
            smp_socket="there", step_holds=False, formation=formation, config=config
        )
        generation.environment = SimpleNamespace(
            context=context,
            monitor=context,
            config=config,
            rank=0,
            world_size=1,
            local_world_size=1,
        )
        return session, optimizer

    return make


def test_a_loop_of_the_scripts_own_gets_the_error(launched, capsys):
    session, _ = launched(torch.nn.Linear(1, 1), range(4))
    with session, pytest.raises(NumericsError):
        session._lifecycle.guard.roll_back(NumericsError("bad", "non_finite", 0))
    assert "not in a loop over session.steps()" in capsys.readouterr().err


@pytest.mark.parametrize("stream", [False, True])
def test_streams_vetoes_and_unsaved_changes_are_obstacles(launched, stream):
    model = torch.nn.Linear(1, 1)
    session, optimizer = launched(model, (n for n in range(4)) if stream else range(4))
    rollback, earliest = session._lifecycle.rollback, session.state.setdefault("earliest", [])
    rollback.obstacles.vetoes.append(lambda: "a veto" if session.step == 2 else "")
    with session:
        for step, _ in session.steps():
            own = "a veto" if step == 2 else ""
            assert rollback.obstacle() == ("its data can't be rewound" if stream else own)
            earliest.append(rollback.obstacles.earliest_step)
            model.bias.requires_grad_(step < 2)
            optimizer.step()
    assert earliest == [1, 1, 1, 3]


def test_a_value_that_only_a_complete_step_resets_is_an_obstacle(launched):
    """A rank that survives a failure in the middle of a step would count its tokens twice."""
    session, optimizer = launched(torch.nn.Linear(1, 1), range(4))
    session._lifecycle.run.reset_names.append("router.load")
    with session:
        for _ in session.steps():
            why = session._lifecycle.rollback.obstacle()
            assert why == "only a complete step resets `router.load`"
            optimizer.step()


SCRIPT = """
import random, types, numpy, torch

class Meter:
    count = 0

kept = session.state.setdefault("kept", [])
{before}
for step, batch in session.steps():
    loss = torch.ones(1) * step
    kept.append(step)
    {inside}
    optimizer.step()
    obstacles.append(session._lifecycle.rollback.obstacle())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "inside"),
    [
        ("v = session.step", "v += 1"),
        ("v = iter(range(session.step, 9))", "next(v)"),
        ("v = torch.zeros(1)", "v += loss"),
        ("v = torch.zeros(1)", "v = loss"),
        ("v = numpy.zeros(1)", "v[0] += 1"),
        ("v = Meter()", "v.count += 1"),
        ("v = types.SimpleNamespace(seen={'tokens': 0})", "v.seen['tokens'] += 1"),
        ("v = torch.optim.lr_scheduler.StepLR(optimizer, 1)", "optimizer.step(); v.step()"),
        ("v = random.Random(0)", "v.random()"),
        ("v = numpy.random.default_rng(0)", "v.random()"),
        ("v = numpy.random.RandomState(0)", "v.rand()"),
        ("v = {'data': {'noise': {'level': session.step}}}", "v['data']['noise']['level'] += 1"),
        ("v = torch.Generator()", "torch.rand(1, generator=v)"),
        ("v = float('nan'), [1], Meter(), torch.ones(1), random.Random()", "pass"),
    ],
)
def test_a_variable_that_the_loop_changes_is_an_obstacle(launched, before, inside):
    session, optimizer = launched(torch.nn.Linear(1, 1), range(4))
    obstacles = []
    script = {"__name__": "__main__", "session": session, "optimizer": optimizer}
    source = SCRIPT.format(before=before, inside=inside)
    with session:
        exec(source, script | {"obstacles": session.state.setdefault("obstacles", obstacles)})
    changed = "its loop changes the variable `v`, which is not saved"
    assert obstacles == ["" if inside == "pass" else changed] * 4


@pytest.mark.slow
@pytest.mark.parametrize("before", ["v = [[0]] * 40_000", "v = (n for n in range(9))"])
def test_a_variable_that_cannot_be_compared_is_an_obstacle(launched, before):
    session, optimizer = launched(torch.nn.Linear(1, 1), range(4))
    obstacles = session.state.setdefault("obstacles", [])
    script = {"__name__": "__main__", "session": session, "optimizer": optimizer}
    with session:
        exec(SCRIPT.format(before=before, inside="pass"), script | {"obstacles": obstacles})
    why = "its loop may change `v`, which is an iterator or too large to compare"
    assert obstacles == [why] * 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "inside", "named"),
    [
        ("step = 0", "pass", ""),
        ("v = None", "if step: v = {'loss': loss}; print(v)", ""),
        ("v = None", "print(v is None); v = step", "variable `v`"),
        ("v = w = 0", "w += 1; v = w + v", "variables `v`, `w`"),
        ("v = 0\ndef read(): return v", "read(); v = step", "variable `v`"),
        ("v = 0", "if step % 2: v = step\n    print(v)", "variable `v`"),
    ],
)
def test_a_variable_that_is_assigned_before_it_is_read_is_none(
    launched, tmp_path, before, inside, named
):
    session, optimizer = launched(torch.nn.Linear(1, 1), range(4))
    obstacles, path = session.state.setdefault("obstacles", []), tmp_path / "train.py"
    _script = {"__name__": "__main__", "session": session, "optimizer": optimizer}
    source = SCRIPT.format(before=before, inside=inside).rpartition("    obstacles")[0]
    path.write_text(source)
    rollback = session._lifecycle.rollback
    # Between two steps, and from a generator, whose frame is not taken for the loop's.
    rollback.replacement.before_step = (
        obstacles.append(rollback.obstacle()) for _ in range(9)
    ).__next__
    with session:
        exec(compile(source, str(path), "exec"), _script)
    assert obstacles[-1].removeprefix("its loop changes the ").partition(", which")[0] == named


def test_a_changed_attribute_of_a_module_rules_out_earlier_steps(launched):
    model = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Dropout())
    session, optimizer = launched(model, range(4))
    rollback, reachable = session._lifecycle.rollback, session.state.setdefault("reachable", [])
    with session:
        for step, _ in session.steps():
            if step >= 2:
                model[1].p = 0.0
            optimizer.step()
            reachable.append([rollback.can_return_to(one) for one in (2, 3)])
    assert reachable[1:] == [[True, True], [False, False], [False, True]]


def test_a_modules_tensor_that_is_no_buffer_is_an_obstacle(launched):
    model = torch.nn.Linear(1, 1)
    model.calls = torch.zeros(())
    session, optimizer = launched(model, range(4))
    with session:
        for _ in session.steps():
            model.calls += 1
            optimizer.step()
            obstacle = session._lifecycle.rollback.obstacle()
    assert obstacle == "its loop changes the variable `Linear.calls`, which is not saved"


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
