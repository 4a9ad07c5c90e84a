"""The interface for adapters, and how they are found."""

import subprocess
import sys
from types import ModuleType

import pytest
from acme_package import install_acme, install_entry_point
from locations import ROOT

import ftrain
from ftrain.adapters import FunctionAdapter, Patches, TrainerAdapter
from ftrain.runtime.base import notices
from ftrain.runtime.integrations import attach, automatic
from ftrain.runtime.integrations.registry import BUILT_IN, adapter_for, all_adapters
from ftrain.runtime.integrations.versions import check_version


@pytest.fixture(autouse=True)
def _fresh(monkeypatch):
    monkeypatch.setattr(notices, "_shown", set())
    all_adapters.cache_clear()
    yield
    all_adapters.cache_clear()


def test_the_manual_shows_the_example():
    source = (ROOT / "examples/adapter/acme_adapter.py").read_text()
    assert (
        source[source.index("from ftrain") :] in (ROOT / "docs/reference/adapters.md").read_text()
    )


def test_finding_an_adapter_imports_neither_torch_nor_its_trainer(tmp_path):
    install_acme(tmp_path)
    program = (
        "import sys; from ftrain.runtime.integrations.registry import all_adapters;"
        "print(all_adapters()[0].trainer, {'torch', 'acme_trainer'} & set(sys.modules))"
    )
    shown = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True)
    assert shown == "acme_trainer:Trainer set()\n"


def test_broken_entry_points_are_named(tmp_path, monkeypatch, capsys):
    install_entry_point(tmp_path, "absent", "absent = no_such_module:ADAPTER")
    install_entry_point(tmp_path, "wrong", "wrong = os:sep")
    install_entry_point(tmp_path, "torn", "no equals sign")
    monkeypatch.syspath_prepend(tmp_path)
    assert all_adapters() == BUILT_IN
    shown = capsys.readouterr().err
    assert "adapter absent (no_such_module:ADAPTER) can't be loaded" in shown
    assert "it is a str, not a ftrain.adapters.TrainerAdapter. Repair or uninstall wrong" in shown
    assert "the entry points of torn can't be read" in shown


def test_the_adapter_of_the_nearest_class_is_chosen(monkeypatch):
    module = ModuleType("trainers")
    module.Base = type("Base", (), {})
    module.Special = type("Special", (module.Base,), {})
    monkeypatch.setitem(sys.modules, "trainers", module)
    base, special = adapters = [
        TrainerAdapter(trainer=f"trainers:{name}", method="fit", connect="trainers:connect")
        for name in ("Base", "Special")
    ]
    assert adapter_for(type("Mine", (module.Special,), {}), adapters) is special
    assert adapter_for(type("Mine", (module.Base,), {}), adapters) is base
    assert adapter_for(dict, adapters) is None


def test_an_object_that_the_adapter_does_not_accept_is_left_alone(monkeypatch, capsys):
    class Engine:
        def __init__(self, trains):
            self.trains = trains

        def run(self):
            return "own"

    module = ModuleType("engines")
    module.Engine = Engine
    monkeypatch.setitem(sys.modules, "engines", module)
    adapter = TrainerAdapter(
        trainer="engines:Engine",
        method="run",
        connect=lambda trainer, attachment: lambda run: "attached",
        accepts=lambda engine: engine.trains,
    )
    for user in (attach, automatic):
        monkeypatch.setattr(user, "all_adapters", lambda: [adapter])
    monkeypatch.setattr(attach, "_first", "")
    monkeypatch.setattr(automatic, "has_session", lambda: False)
    automatic._watch_module(adapter, module)
    assert [Engine(trains).run() for trains in (False, True, False)] == ["own", "attached", "own"]
    assert "not attached" not in capsys.readouterr().err
    with pytest.raises(ftrain.SessionError, match="does not accept this Engine"):
        ftrain.attach(Engine(False))


@pytest.fixture
def loops(monkeypatch):
    """A module with a training function, its package, and the adapter's watch, not yet begun."""
    module, package = ModuleType("loops.inner"), ModuleType("loops")
    module.train = package.run = lambda steps: f"{steps} steps"
    for one in (module, package):
        monkeypatch.setitem(sys.modules, one.__name__, one)

    def connect(attachment):
        calls = []
        return lambda train, steps: calls.append(steps) or f"{train(steps)}, call {len(calls)}"

    adapter = FunctionAdapter(function="loops.inner:train", connect=connect)
    for user in (attach, automatic):
        monkeypatch.setattr(user, "all_adapters", lambda: [adapter])
    monkeypatch.setattr(attach, "_first", "")
    monkeypatch.setattr(attach, "_functions", set())
    monkeypatch.setattr(automatic, "has_session", lambda: False)
    with Patches() as patches:
        monkeypatch.setattr(automatic, "_patches", patches)
        yield module, package, lambda: automatic._watch_function(adapter, module)


def test_a_function_is_attached_under_each_of_its_names(loops):
    module, package, watch = loops
    watch()
    assert [package.run(3), module.train(4)] == ["3 steps, call 1", "4 steps, call 2"]


def test_a_function_that_the_script_attaches_is_attached_once(loops, capsys):
    _, package, watch = loops
    watch()
    assert ftrain.attach(package.run)(3) == "3 steps, call 1"
    assert not capsys.readouterr().err
    with pytest.raises(ftrain.SessionError, match=r"called twice for train\(\)"):
        ftrain.attach(package.run)
    with pytest.raises(ftrain.SessionError, match="has an adapter"):
        ftrain.attach(lambda steps: None)


def test_a_function_after_a_session_is_left_alone(loops, monkeypatch, capsys):
    module, _, watch = loops
    monkeypatch.setattr(automatic, "has_session", lambda: True)
    watch()
    assert module.train(3) == "3 steps"
    assert "train() is not attached, because this process already" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        ({"trainer": "acme.Trainer"}, "module:name"),
        ({"connect": None}, "module:name"),
        ({"accepts": True}, "give a function"),
        ({"method": "fit()"}, "the method's name"),
        ({"versions": "acme>=1,<2"}, "give a list"),
        ({"versions": ["acme"]}, "not a range of versions"),
    ],
)
def test_a_wrong_declaration_is_refused(wrong, text):
    with pytest.raises(ftrain.SessionError, match=text):
        TrainerAdapter(**{"trainer": "acme:Trainer", "method": "fit", "connect": "a:b"} | wrong)


@pytest.mark.parametrize(
    ("version", "warnings"), [("1.2", 0), ("1.10.3+cpu", 0), ("2.0.0.dev0", 1), ("11", 1)]
)
def test_a_newer_version_gets_one_warning(monkeypatch, capsys, version, warnings):
    module = ModuleType("acme")
    module.__version__ = version
    monkeypatch.setitem(sys.modules, "acme", module)
    check_version("acme>=1.2.0,<2")
    check_version("acme>=1.2.0,<2")
    assert capsys.readouterr().err.count(f"acme {version} is newer than the tested") == warnings
