"""An inventory's work is bounded, whatever the script reaches, and what it leaves out is named."""

import random
import sys
from types import ModuleType

import pytest
from test_inventory import named, resumed
from test_inventory_reuse import start
from test_unsaved_values import HEAD, defaults, loop, nothing_saved_unasked, quick_sessions, run

from ftrain.runtime.extensions.checks.restart import generators, resume
from ftrain.runtime.script import look, modules
from ftrain.runtime.script.budget import Budget
from ftrain.runtime.state.values import walker
from ftrain.runtime.state.values.walker import Change, Walker

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("nothing_saved_unasked")]

__all__ = ["defaults", "nothing_saved_unasked", "quick_sessions", "run", "start"]
CALLS_MAX = 1_500_000  # of Python functions, for one inventory
NAMES = "globals().update((f'v{n}', %s) for n in range(%d))"
WIDE = "types.SimpleNamespace(**{f'a{n}': [n] for n in range(200_000)})"
GRAPHS = {
    "many names for one large graph": "graph = [[[n] for n in range(99)] for _ in range(99)]\n"
    + NAMES % ("[graph]", 4000),
    "a wide object": f"wide = {WIDE}",
    "a wide object of a library": f"vars(held).update(vars({WIDE}))",
    "many globals": NAMES % ("[n]", 200_000),
    "a deep chain": "chain = None\nfor _ in range(2000):\n    chain = [chain]\n"
    + NAMES % ("[chain] * 9", 4000),
    "nested lists": "rows = [[[[0] * 64 for _ in range(64)] for _ in range(64)] for _ in range(9)]",
    "nested dicts": "tree = 0\nfor _ in range(4):\n"
    "    tree = dict.fromkeys(map(str, range(64)), tree)",
    "long lists": "row = [[0] * 4096] * 255\n" + NAMES % ("[row]", 4000),
    "sets": "members = set(range(4000))\n" + NAMES % ("[members]", 4000),
    "many layers": "layers = torch.nn.ModuleList(torch.nn.ReLU() for _ in range(5000))\n"
    + NAMES % ("[layers]", 1000),
    "tensors": "many = list(torch.zeros(250, 8))\n" + NAMES % ("[many]", 4000),
}
LARGE = {
    "strings": "'a' * (1 << 20)",
    "a subclass of str": "type('Text', (str,), {})('a' * (1 << 20))",
    "strings in a set": "{'a' * (1 << 20)}",
    "arrays": "__import__('numpy').zeros(1 << 15)",
    "tensors": "torch.zeros(1 << 16)",
}


def calls_of(function):
    count = 0

    def note(frame, event, argument):
        nonlocal count
        count += event == "call"
        assert count < CALLS_MAX

    sys.setprofile(note)
    try:
        function()
    finally:
        sys.setprofile(None)
    return count


# Each graph takes seconds, so CI leaves these out.
FURTHER = ("a wide object of a library", "a deep chain", "nested lists", "long lists", "sets")


@pytest.mark.parametrize(
    "graph", [pytest.param(one, marks=pytest.mark.soak if one in FURTHER else ()) for one in GRAPHS]
)
def test_the_calls_are_bounded_and_the_loops_own_values_are_still_read(start, graph):
    program = start(1)
    program.change(GRAPHS[graph])
    assert 0 < calls_of(program.pending) < CALLS_MAX
    before = program.checked_entries()
    taken = program.take()
    assert taken.left_out
    assert not taken.complete
    program.script["near"] = [1, {"a": 2}]
    assert program.checked_entries() != before


@pytest.mark.parametrize("value", LARGE)
def test_the_bytes_are_bounded(start, monkeypatch, value):
    program, hashed = start(1), []
    program.change(f"one = {LARGE[value]}\n" + NAMES % ("[one]", 2000))

    class Counting:
        def __getattr__(self, name):
            def digest(data, *seed):
                hashed.append(len(data))
                return getattr(xxhash, name)(data, *seed)

            return digest

    xxhash = walker.xxhash
    monkeypatch.setattr(walker, "xxhash", Counting())
    assert not program.pending().complete
    assert 1 << 20 < sum(hashed) < 160 << 20  # all of them would be 500 MiB or more


@pytest.mark.parametrize("units", [50, 150, 300])
def test_what_is_left_out_does_not_depend_on_earlier_inventories(start, monkeypatch, units):
    monkeypatch.setattr(look, "_UNITS", units)
    program, complete = start(40), []
    for size in (0, 0, 50, 50, 200, 200, 3, 3, 0):
        program.script["near"] = [[n] for n in range(size)]
        program.checked_entries()
        complete.append(program.take().complete)
    assert not all(complete)


def test_a_value_is_read_as_without_an_allowance_or_is_unknown():
    value, kinds = {"a": [[n, "text"] for n in range(20)], "b": set(range(99))}, set()
    whole = Walker(()).of(value)
    for units in range(0, 300, 7):
        reading = Walker((), allowance=Budget(work=units)).of(value)
        kinds.add(change := whole.compare(reading))
        assert reading.left_out == (change is Change.UNKNOWN)
    assert kinds == {Change.SAME, Change.UNKNOWN}


HOARD = "graph = [[[n] for n in range(99)] for _ in range(99)]\n" + NAMES % ("[graph]", 200)
COUNTS = "count += 1\nscale = 1 / count"


def test_a_resumed_script_is_told_what_was_not_examined(run):
    shown = resumed(run, loop(HOARD, after="del STEPS"))
    assert "not fully checked: the inventory has no room for all of v1" in shown
    assert named(shown) == set()


def test_a_lost_counter_is_found_behind_values_that_do_not_fit(run):
    assert named(resumed(run, loop(HOARD + "\ncount = 0", COUNTS))) == {"count"}


def test_copies_of_a_large_model_fit(run):
    layers = "model.more = torch.nn.ModuleList(torch.nn.Linear(1, 1) for _ in range(2000))\n"
    copies = "teacher, reference = copy.deepcopy(model), copy.deepcopy(model)"
    assert "checked" not in resumed(run, loop(layers + copies, after="del STEPS"))


LIBRARY = """
class Study:
    def __init__(self):
        self.trials = [[n] for n in range(9)]
    def optimize(self, objective):
        objective()
registry = {"a": 1}
"""


@pytest.fixture
def target(tmp_path, monkeypatch):
    """A folder as ``pip install --target`` leaves it, with a module of the script beside."""
    (tmp_path / "sweeps").mkdir()
    (tmp_path / "sweeps" / "__init__.py").write_text("from sweeps.study import Study")
    (tmp_path / "sweeps" / "study.py").write_text(LIBRARY)
    (tmp_path / "beside.py").write_text("")
    (tmp_path / "sweeps-1.0.dist-info").mkdir()
    record = "sweeps/__init__.py,sha256=a,1\nsweeps/study.py,sha256=b,2\n"
    (tmp_path / "sweeps-1.0.dist-info" / "RECORD").write_text(record)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(modules, "_installed_files", {})
    yield
    for name in ("sweeps", "sweeps.study", "beside"):
        sys.modules.pop(name, None)


SWEEP = "import beside, sweeps\nstudy, count = sweeps.Study(), 0"


@pytest.mark.usefixtures("target")
def test_an_installed_package_is_a_library_wherever_it_is(start):
    program = start(1)
    program.change(SWEEP)
    taken = program.take()
    assert [one for one in taken.entries if "sweeps" in one.label or "trials" in one.label] == []
    assert "beside" in taken.modules


@pytest.mark.usefixtures("target")
@pytest.mark.parametrize(("step", "lost"), [("", set()), (COUNTS, {"count"})])
def test_an_inventory_that_took_the_package_for_the_scripts_raises_no_false_alarm(
    run, monkeypatch, step, lost
):
    source = HEAD + loop(
        SWEEP + "\nstudies = [study, torch.ones(1)]", f"len(studies)\n{step}", after="del STEPS"
    ).replace("len(studies)", "batch = batch * studies[1]")
    with monkeypatch.context() as released:
        released.setattr(resume, "VERSION", 1)
        released.setattr(modules, "_installed_files", {})
        released.setattr(modules, "_is_installed", lambda module, path: False)
        released.setattr(walker, "_readers", {})
        run(source, steps=9)
    assert named(run(source)[2]) == lost


def test_the_globals_of_triton_are_not_searched_for_generators(monkeypatch):
    """torch imports it wherever it is installed, and it has thousands of objects."""
    for name in ("triton.part", "library.part"):
        module = ModuleType(name)
        module.rng = random.Random(0)
        monkeypatch.setitem(sys.modules, name, module)
    names = [name for name, _ in generators.find_generators((), ()).values()]
    assert [name for name in names if name.endswith(".part.rng")] == ["library.part.rng"]
