"""Python 3.15's language in a script: lazy imports, frozendict, unpacking in comprehensions.

Scripts run in this process.  The reference is the same script without an interruption.
"""

import ast
import builtins
import io
import subprocess
import sys

import pytest
import torch
from test_inventory import named
from test_script_imports import scan
from test_unsaved_values import HEAD, defaults, loop, nothing_saved_unasked, quick_sessions, run

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.checkpoint.formats.value_types import FrozenDict
from ftrain.comms.errors import StateError
from ftrain.runtime.extensions.fast_restart.cache.fingerprint import Fingerprint
from ftrain.runtime.extensions.pipeline.route import map_tensors
from ftrain.runtime.script.expressions import Evaluator
from ftrain.runtime.script.imports import Import
from ftrain.runtime.script.put_back import HeldValue
from ftrain.runtime.state.models.nested import exported
from ftrain.runtime.state.user.loop_variables import LoopVariables
from ftrain.runtime.state.values.digests import batch_digest
from ftrain.runtime.state.values.walker import Change, Walker

pytestmark = [
    pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15"),
    pytest.mark.usefixtures("nothing_saved_unasked"),
]

__all__ = ["defaults", "nothing_saved_unasked", "quick_sessions", "run", "scan"]
MODULES = {
    "lazy_settings": "TARGET, LIMIT, HISTORY, TABLE = 2.0, 9, [], {'rate': 0.5}\n"
    "def half(x):\n    return x / 2\n",
    "lazy_helpers": "lazy from lazy_settings import TARGET\ndef target():\n    return TARGET\n",
    "lazy_unused": "raise ImportError('nothing may resolve this')",
}


@pytest.fixture
def forget(tmp_path, monkeypatch):
    """Makes the script's modules; the result unloads them, as a restart does."""
    for name, text in MODULES.items():
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)

    def forget():
        for name in MODULES:
            sys.modules.pop(name, None)

    yield forget
    forget()


@pytest.fixture
def resume(run, forget):
    """Returns the globals of a resumed script, whether its weights are right, and its messages."""

    def resume(source):
        whole = run(HEAD + source, run_dir="whole")[0]["model"].layer.weight
        forget()
        run(HEAD + source, steps=9)
        forget()
        found, _, shown = run(HEAD + source)
        return found, torch.equal(found["model"].layer.weight, whole), shown

    return resume


def execute(source, **given):
    variables = {"__name__": "__main__", **given}
    exec(source, variables)
    return variables


# ---- lazy imports


@pytest.mark.parametrize(
    ("source", "preloaded"),
    [
        ("lazy import one\nimport two", ["two"]),
        ("lazy from one import x\nSIZE = 3\nimport two", ["two"]),
        ("__lazy_modules__ = ['one']\nimport one, two", ["two"]),
        ("__lazy_modules__: set[str] = {'one'}\nfrom one import x\nimport two", ["two"]),
        ("import one\n__lazy_modules__ = ('one', 'two')\nimport two", ["one"]),
        ("NAMES = ['one']\n__lazy_modules__ = NAMES\nimport one", []),
        ("__lazy_modules__ = []\n__lazy_modules__ += ['one']\nimport one", []),
        ("lazy import one as first\nclass A(first.Base): ...\nimport two", []),
        ("lazy import mine", []),
        ("__lazy_modules__ = ['two']\nimport mine", ["two"]),
    ],
)
def test_no_lazy_import_is_preloaded(scan, source, preloaded):
    found = scan({"train.py": source, "mine.py": "import two"})
    assert found.statements == list(map(Import, preloaded))


def test_nothing_is_preloaded_if_all_imports_are_lazy(scan, monkeypatch):
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", "all")
    assert scan({"train.py": "import one"}).statements == []


MODES = """
import subprocess, sys
from ftrain.comms.host.process import python_command
code = '''
import sys
from ftrain.launch.worker.program import Program, execute
print(sys.get_lazy_imports())
execute(Program(("train.py",), module=False))
'''
subprocess.run([*python_command(), "-c", code], check=True)
"""


def test_the_variable_for_lazy_imports_applies_to_the_script_alone(tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text("import sys, wave\nprint('wave' in sys.modules)")
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", "all")
    shown = subprocess.check_output([sys.executable, "-c", MODES], cwd=tmp_path, text=True)
    assert shown.split() == ["normal", "False"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "inside"),
    [
        ("lazy from lazy_settings import TARGET", "scale = TARGET"),
        ("lazy from lazy_settings import TARGET", "if step == 3:\n    scale = TARGET"),
        ("lazy from lazy_settings import TARGET", "if step > 10:\n    scale = TARGET"),
        ("lazy from lazy_settings import TABLE, half", "scale = half(TABLE['rate'])"),
        ("__lazy_modules__ = ['lazy_settings']\nimport lazy_settings as s", "scale = s.TARGET"),
        ("import lazy_helpers", "scale = lazy_helpers.target()"),
        ("lazy import numpy as np", "scale = np.append([1.0], 2.0).sum()"),
    ],
)
def test_resolving_a_lazy_import_is_no_change(resume, before, inside):
    found, is_exact, shown = resume(loop(f"lazy import lazy_unused\n{before}", inside))
    assert is_exact
    assert "warning" not in shown
    assert "may differ" not in shown
    assert repr(found["lazy_unused"]) == "<lazy_import 'lazy_unused'>"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "inside"),
    [
        ("TARGET", "TARGET *= 0.9\nscale = TARGET"),
        ("HISTORY", "HISTORY.append(step)\nscale = 1 / len(HISTORY)"),
    ],
)
@pytest.mark.parametrize("kept", [False, True])
def test_a_lazily_imported_value_that_training_changes_is_named_or_kept(resume, name, inside, kept):
    before = f"lazy from lazy_settings import {name}\n" + f"ftrain.keep(lambda: {name})" * kept
    _, is_exact, shown = resume(loop(before, inside))
    assert (is_exact, named(shown)) == (kept, set() if kept else {name})


@pytest.mark.usefixtures("forget")
def test_a_resolved_import_does_not_prevent_a_recovery_in_place():
    found = execute(
        "lazy from lazy_settings import TABLE\nlazy import lazy_unused\nimport lazy_helpers\n"
        "count = 0\n_guard.remember([])\ncount += TABLE['rate'] + lazy_helpers.target()\n"
        "_changed = _guard.changed([])",
        _guard=LoopVariables(),
    )
    assert found["_changed"] == ["count"]


@pytest.mark.usefixtures("forget")
@pytest.mark.parametrize(
    ("statement", "limit"),
    [
        ("lazy from lazy_settings import LIMIT as bound", "bound"),
        ("lazy import lazy_settings as settings", "settings.LIMIT"),
        ("import lazy_helpers", "lazy_helpers.TARGET"),
    ],
)
def test_a_condition_is_known_once_the_module_is_imported(statement, limit):
    evaluator = Evaluator(execute(statement))
    conditions = [ast.parse(f"{n} >= {limit}", mode="eval").body for n in (1, 9)]
    assert list(map(evaluator.holds, conditions)) == [None, None]
    assert "lazy_settings" not in sys.modules
    __import__("lazy_settings")
    assert list(map(evaluator.holds, conditions)) == [False, True]


@pytest.mark.usefixtures("forget")
def test_a_cached_function_has_the_values_of_its_lazy_imports_in_its_key(tmp_path):
    def key(statement):
        source = f"{statement} as value\ndef prepare():\n    return value"
        (path := tmp_path / "job.py").write_text(source)
        return Fingerprint(execute(compile(source, str(path), "exec"))["prepare"]).digest

    assert key("lazy from lazy_settings import LIMIT") == key("from lazy_settings import LIMIT")
    assert key("lazy from lazy_settings import LIMIT") != key("from lazy_settings import TARGET")
    with pytest.raises(StateError, match="'lazy_unused'> raises ImportError"):
        key("lazy import lazy_unused")


@pytest.mark.parametrize(
    ("statement", "value"),
    [
        ("lazy from lazy_settings import TARGET", "TARGET"),
        ("lazy import lazy_settings", "lazy_settings.TARGET"),
        ("import lazy_helpers", "lazy_helpers.TARGET"),
        ("lazy import lazy_helpers", "lazy_helpers.target()"),
    ],
)
def test_a_function_with_lazy_imports_is_cached_until_their_values_change(
    tmp_path, monkeypatch, capsys, forget, statement, value
):
    monkeypatch.chdir(tmp_path)
    source = f"import ftrain\n{statement}\n@ftrain.cached\ndef prepare():\n    print('ran')\n"
    (path := tmp_path / "job.py").write_text(f"{source}    return {value}\nresult = prepare()")

    def launch():
        forget()
        found = execute(compile(path.read_text(), str(path), "exec"))
        return found["result"], capsys.readouterr().out

    assert [launch(), launch()] == [(2.0, "ran\n"), (2.0, "")]
    (tmp_path / "lazy_settings.py").write_text("TARGET = 3.0")
    assert launch() == (3.0, "ran\n")


# ---- frozendict


def test_a_frozendict_comes_back_as_one():
    assert FrozenDict is vars(builtins)["frozendict"]
    key = FrozenDict(a=1)
    ((saved_key, saved),) = decode_tree(encode_tree({key: FrozenDict(z=[key], a=2)})).items()
    assert list(saved.items()) == [("z", [key]), ("a", 2)]
    assert {type(saved_key), type(saved), type(saved["z"][0])} == {FrozenDict}


def test_a_rollback_writes_into_what_a_frozendict_holds():
    live = FrozenDict(losses=[1, 2], count=2)
    restored = HeldValue(live).refill(live, FrozenDict(losses=[1], count=1))
    assert (type(restored), restored) == (FrozenDict, {"losses": [1], "count": 1})
    assert restored["losses"] is live["losses"]


def test_a_frozendict_is_read_like_a_dict():
    value, walker = FrozenDict(losses=[1]), Walker(())
    first = walker.of(value)
    assert first.digest == walker.of({"losses": [1]}).digest
    value["losses"].append(2)
    assert first.compare(walker.of(value)) is Change.CHANGED
    assert len({batch_digest(FrozenDict(x=torch.full((2,), n))) for n in (1, 1, 2)}) == 2
    assert len({Fingerprint(FrozenDict(x=n)).digest for n in (1, 1, 2)}) == 2
    moved = map_tensors(torch.neg, FrozenDict(x=torch.ones(())))
    assert (type(moved), moved) == (FrozenDict, {"x": -1})


def test_an_exported_frozendict_is_one_that_torch_loads():
    torch.save(exported([FrozenDict(a=FrozenDict(b=1))]), file := io.BytesIO())
    assert torch.load(io.BytesIO(file.getvalue()), weights_only=True) == [{"a": {"b": 1}}]


STATEFUL = """
class Average:
    def __init__(self):
        self.value = frozendict(mean=torch.zeros({size}))
    def state_dict(self):
        return frozendict(value=self.value)
    def load_state_dict(self, state):
        assert type(state) is frozendict
        self.value = state["value"]
objects["average"] = average = Average()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "place"),
    [
        ("", "session.state.setdefault('a', frozendict(mean=0.0))", "session.state['a']"),
        ("a = frozendict(mean=0.0)\nftrain.keep(lambda: a)", "", "a"),
        (STATEFUL.format(size=2), "", "average.value"),
        (STATEFUL.format(size=1 << 21), "", "average.value"),  # saved like a parameter
    ],
    ids=["session.state", "keep", "state_dict", "large state_dict"],
)
def test_a_saved_frozendict_resumes_exactly(resume, before, after, place):
    inside = (
        f"assert type({place}) is frozendict\n"
        f"{place} = frozendict(mean={place}['mean'] + batch.mean())\n"
        f"scale = {place}['mean'].mean()"
    )
    _, is_exact, shown = resume(loop(before, inside, after=after))
    assert (is_exact, named(shown)) == (True, set())


@pytest.mark.slow
def test_an_unsaved_value_in_a_frozendict_is_named(resume):
    inside = "held['seen'].append(step)\nscale = 1 / len(held['seen'])"
    _, is_exact, shown = resume(loop("held = frozendict(seen=[], rate=1)", inside))
    assert (is_exact, named(shown)) == (False, {"held['seen']"})


@pytest.mark.slow
@pytest.mark.parametrize("condition", ["step + 1 >= limits['stop']", "step in limits"])
def test_a_break_at_a_limit_in_a_frozendict_trains_no_more(run, condition):
    source = HEAD + loop(
        "limits = frozendict({'stop': 5, 4: print})", end=f"if {condition}:\n    break"
    )
    first, (second, _, shown) = run(source)[0], run(source)
    assert torch.equal(first["model"].layer.weight, second["model"].layer.weight)
    assert f"`{condition}` still holds" in shown


def test_a_sentinel_is_compared_by_identity_and_refused_as_state():
    variables = execute("UNSET = sentinel('UNSET')\nbest = UNSET")
    assert Evaluator(variables).holds(ast.parse("best is UNSET", mode="eval").body) is True
    with pytest.raises(StateError, match=r"state\.best is a builtins\.sentinel, which can't be"):
        encode_tree({"best": variables["best"]})


# ---- unpacking in comprehensions


@pytest.mark.slow
@pytest.mark.parametrize(
    "expression",
    [
        "{**one for one in [{'a': average}]}['a']",
        "{**{'a': average} for _ in range(2)}['a']",
        "[*one for one in [[average]]][0]",
        "max({*(average, 0) for _ in range(2)})",
        "sum(*[average] for _ in range(2))",
    ],
)
def test_a_value_that_is_read_through_unpacking_is_named(run, expression):
    source = HEAD + loop("average = 1.0", f"scale = {expression}\naverage = scale * 0.4")
    assert run(source, steps=9)[1] == {"average"}
    assert named(run(source)[2]) == {"average"}
