"""What ftrain reads from frames and bytecode.  CI runs this on its oldest and its newest Python."""

import sys
import weakref
from contextlib import suppress

import pytest

from ftrain.runtime.script import bytecode
from ftrain.runtime.script.frames import local_variables
from ftrain.runtime.script.functions import may_call_inherited
from ftrain.runtime.script.loop import Reason, how_left, loop_head
from ftrain.runtime.script.temporaries import temporaries

# Python specializes an instruction after it has run a few times.
REPEATS = 100


def steps(reasons):
    head = loop_head()
    try:
        yield from range(5)
    except GeneratorExit:
        reasons.append(how_left(head)[0] if head else None)
        raise


def run(tmp_path, source, **variables):
    (path := tmp_path / "loop.py").write_text(source)
    exec(compile(source, str(path), "exec"), variables)
    return variables


@pytest.mark.parametrize(
    ("items", "body", "reason"),
    [
        ("steps(reasons)", "if step == 2: break", Reason.BREAK),
        ("steps(reasons)", "if step == 2: return", Reason.BREAK),
        ("steps(reasons)", "if step == 2: sys.exit(0)", Reason.EXIT),
        ("steps(reasons)", "if step == 2: raise SystemExit", Reason.EXIT),
        ("steps(reasons)", "if step == 2: sys.exit(1)", Reason.EXCEPTION),
        ("steps(reasons)", "1 / (step - 2)", Reason.EXCEPTION),
        ("steps(reasons)", "try: 1 / (step - 2)\n  except Exception:\n   break", Reason.UNCLEAR),
        ("zip(range(2), steps(reasons))", "pass", Reason.ITERATOR),
    ],
)
def test_how_a_loop_was_left(tmp_path, items, body, reason):
    reasons = []
    source = f"def train():\n for step in {items}:\n  {body}\n"
    train = run(tmp_path, source, steps=steps, reasons=reasons, sys=sys)["train"]
    for _ in range(REPEATS):
        with suppress(SystemExit, ZeroDivisionError):
            train()
    assert reasons == [reason] * REPEATS


def test_a_generator_that_no_for_statement_iterates_has_no_loop_head():
    reasons = []
    generator = steps(reasons)
    next(generator)
    generator.close()
    assert reasons == [None]


def test_loop_targets_are_those_of_the_loops_around_the_frame():
    for _earlier in [0]:
        pass
    for rate, (seed, *rest) in [(1, (2, 3))]:
        for fold in [(rate, seed, rest)]:
            inner = fold
            targets = list(bytecode.loop_targets(sys._getframe()))
    assert (targets, inner) == (["rate", "seed", "rest", "fold"], (1, 2, [3]))


def test_line_mentions_looks_only_at_the_current_line():
    def mentions_argv(_=None):
        return bytecode.line_mentions(sys._getframe(1), ("argv",))

    with_it = mentions_argv(sys.argv)
    without_it = mentions_argv()
    assert (with_it, without_it) == (True, False)


def test_assigned_attributes_and_incremented_variables():
    def function(self, total, other):
        self.best = self.read
        total += 1
        other = other + total
        return [None for self.inner in range(other)]

    code = function.__code__
    assigned = [name for name in ("best", "read", "inner") if bytecode.sets_attribute(code, name)]
    assert assigned == ["best", "inner"]
    assert bytecode.incremented_variables(code) == ["total"]


@pytest.mark.parametrize(
    ("body", "calls"),
    [
        ("super().train()", True),
        ("super(Own, self).train()", True),
        ("Base.train(self)", True),
        ("self.inner_loop()", True),
        ("model.train()", False),
        ("self.model.train()", False),
    ],
)
def test_a_call_of_the_inherited_method_is_told_from_a_models(tmp_path, body, calls):
    own = run(tmp_path, f"class Own:\n def train(self, model):\n  {body}")["Own"]
    assert may_call_inherited(own.train, "train", ["inner_loop"]) is calls


def test_reading_local_variables_does_not_keep_them_alive():
    value = {1}
    reference = weakref.ref(value)
    assert "value" in local_variables(sys._getframe())
    del value
    assert reference() is None


@pytest.mark.parametrize("head", ["items()", "(\n items()\n)"])
def test_temporaries_are_assigned_before_they_are_read(tmp_path, head):
    names = []

    def items():
        names.append(temporaries(sys._getframe(1)))
        yield from ()

    run(tmp_path, f"for step in {head}:\n loss = step\n total = total + loss\n", items=items)
    assert names == [{"step", "loss"}]
