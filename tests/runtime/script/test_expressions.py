"""Conditions get Python's own result from plain values, and run none of the script's code."""

import ast
import collections
import enum
import math
from argparse import Namespace
from dataclasses import dataclass, field
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from omegaconf import OmegaConf

from ftrain.runtime.script.exit_conditions import exit_ahead, still_holds
from ftrain.runtime.script.expressions import Evaluator
from ftrain.runtime.script.loop import LoopExits

CALLS = []


def spy(result):
    return lambda *_: CALLS.append(result) or result


class Phase(enum.Enum):
    WARM = 1
    DONE = 2


@dataclass
class Limits:
    steps: int = 10
    stages: list = field(default_factory=lambda: [4, 10])


@dataclass(frozen=True, slots=True)
class Slotted:
    steps: int = 10


class Settings:
    steps = 10


class DotDict(dict):
    __getattr__ = dict.__getitem__


class Stopper:
    """Its stored attributes are plain.  All else is the script's code."""

    done = property(spy(True))
    __bool__ = __eq__ = __lt__ = __gt__ = __contains__ = __getitem__ = spy(True)
    __getattr__ = __index__ = __hash__ = __radd__ = spy(1)

    def __init__(self):
        self.waited = 3


class Number(int):
    __le__ = spy(True)


class Watched:
    steps = 10
    __getattribute__ = spy(10)


class Printed:
    __str__ = __repr__ = spy("")


class Traced(torch.Tensor):
    __torch_function__ = classmethod(spy(True))


@pytest.fixture
def variables(monkeypatch):
    monkeypatch.setenv("TEST_STEPS", "10")
    monkeypatch.setitem(OmegaConf.create({})._resolvers, "own", spy(10))
    config = {
        "steps": 10,
        "stages": [4, "${steps}"],
        "name": "steps",
        "train": {"steps": "${steps}", "near": "${.steps}", "named": "${${name}}"},
        "from_env": "${oc.decode:${oc.env:TEST_STEPS}}",
        "computed": "${own:}",
        "indirect": "${computed}",
        "nested": "${oc.decode:${own:}}",
    }
    model = torch.nn.Module()
    model.register_buffer("updates", torch.tensor(10))
    values = {
        "step": 10,
        "args": Namespace(steps=10, limit=None, mode="quick", inner=SimpleNamespace(steps=11)),
        "limits": Limits(),
        "slotted": Slotted(),
        "pair": collections.namedtuple("Pair", "low high")(1, 10),
        "settings": Settings(),
        "dots": DotDict(steps=10),
        "table": {"steps": 10, "stopper": Stopper()},
        "counts": collections.defaultdict(int),
        "made": collections.defaultdict(spy(10)),
        "cfg": OmegaConf.create(config),
        "typed": OmegaConf.structured(Limits(steps="${oc.env:TEST_STEPS}")),
        "phase": Phase.DONE,
        "best": torch.tensor([0.5, 2.0]),
        "losses": np.array([3.0, 0.5]),
        "objects": np.array([Number(1)], dtype=object),
        "model": model,
        "stopper": Stopper(),
        "number": Number(1),
        "watched": Watched(),
        "printed": Printed(),
        "traced": torch.Tensor._make_subclass(Traced, torch.ones(1)),
    }
    CALLS.clear()
    return values | {"math": math, "Phase": Phase, "Settings": Settings}


def holds(condition, variables):
    return Evaluator(variables).holds(ast.parse(condition, mode="eval").body)


@pytest.mark.parametrize(
    "expression",
    [
        *("args.steps", "args.inner.steps - 1", "(args.limit or 10)", "(10 if step else 0)"),
        *("limits.steps", "limits.stages[-1]", "slotted.steps", "pair.high", "pair[1:][0]"),
        *("settings.steps", "Settings.steps", "dots.steps", "table['steps']", "counts['new'] + 10"),
        *("cfg.steps", "cfg['steps']", "cfg.stages[-1]", "cfg.from_env", "typed.steps"),
        *("cfg.train.steps", "cfg.train.near", "cfg.train.named", "stopper.waited + 7"),
        *("phase.value * 5", "best[1] * 5", "losses[-1] * 20", "best.shape[0] * 5"),
        *("model.updates", "-(~9) % 11", "2**5 // 3"),
    ],
)
def test_a_limit_in_a_plain_container_decides(variables, expression):
    assert eval(expression, dict(variables)) == 10
    assert holds(f"step >= {expression}", variables) is True
    assert holds(f"step - 1 >= {expression}", variables) is False
    assert not CALLS


@pytest.mark.parametrize(
    "condition",
    [
        *("0 < step <= args.steps", "0 < step < args.steps", "20 < step < missing"),
        *("args.limit is not None and step >= args.limit", "not args.limit", "stopper is None"),
        *("args.mode in ('quick', 'test')", "step not in limits.stages", "step in cfg.stages"),
        *(
            "'steps' in table",
            "'steps' in cfg",
            "table",
            "cfg.train",
            "settings",
            "step < math.inf",
        ),
        *("phase is Phase.DONE", "phase == Phase.WARM", "limits.stages == [4, 10]"),
    ],
)
def test_a_plain_condition_has_pythons_result(variables, condition):
    assert holds(condition, variables) is bool(eval(condition, dict(variables)))
    assert not CALLS


@pytest.mark.parametrize(
    "condition",
    [
        *("stopper", "not stopper", "stopper.done", "stopper.other", "stopper[0]", "1 in stopper"),
        *("stopper == 1", "1 < stopper", "1 + stopper", "[stopper] == [1]", "{stopper}"),
        *("limits.stages[stopper]", "limits.stages[stopper:]", "table == {}", "table[stopper]"),
        *("number <= 1", "objects <= 1", "watched.steps", "'%s' % printed", "f'{printed}'"),
        *("traced > 0", "traced.shape", "made['new']", "[1 for _ in stopper]"),
        *("cfg.computed", "cfg.indirect", "cfg.nested", "cfg == 1"),
        *("stopper.done and step", "stopper.done or not step", "missing", "args.missing"),
    ],
)
def test_a_condition_that_needs_the_scripts_code_is_unknown(variables, condition):
    assert holds(condition, variables) is None
    assert not CALLS
    assert not variables["made"]


def test_a_plain_operand_decides_beside_an_unknown_one(variables):
    assert holds("stopper.done or step >= args.steps", variables) is True
    assert holds("stopper.done and step > args.steps", variables) is False
    assert holds("not (stopper.done and step > args.steps)", variables) is True
    assert not CALLS


def test_looking_at_a_loops_exit_does_not_run_its_property():
    def epochs():
        yield LoopExits()

    stopper = Stopper()
    CALLS.clear()
    for exits in epochs():
        answers = exit_ahead(exits), still_holds(exits, "stopper.done", {}), list(CALLS)
        if stopper.done:
            break
    assert answers == (None, None, [])
