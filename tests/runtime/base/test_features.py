"""The registry: wrapping, undoing, the import finder, and errors in optional features."""

import copy
import gc
import importlib
import inspect
import itertools
import signal
import sys
import weakref
from types import ModuleType

import pytest
import torch

import ftrain
from ftrain.comms.errors import NumericsError
from ftrain.configs.parser.resolve import resolve
from ftrain.runtime.base.patching import switches
from ftrain.runtime.base.patching.catalog import OPTIONAL, SESSION, SPIKES
from ftrain.runtime.base.patching.patches import Patches


class Library:
    def method(self, value, *, scale=1):
        return value * scale

    @classmethod
    def of_class(cls, value):
        return cls, value

    @staticmethod
    def static(value):
        return value


class Subclass(Library):
    pass


def tagged(tag):
    return lambda original, *args, **kwargs: [tag, original(*args, **kwargs)]


def test_each_kind_of_method_is_wrapped_and_restored():
    one = copy.deepcopy(Library())  # which notes something in the class
    before = dict(vars(Library))
    with Patches() as patches:
        for name in ("method", "of_class", "static"):
            patches.wrap(Library, name, tagged("class"))
        patches.wrap(Subclass, "method", tagged("subclass"))
        patches.wrap(one, "method", tagged("object"))
        assert one.method(2, scale=3) == ["object", ["class", 6]]
        assert Subclass().method(2) == ["subclass", ["class", 2]]
        assert Subclass.of_class(1) == ["class", (Subclass, 1)]
        assert one.static(1) == ["class", 1]
        assert str(inspect.signature(one.method)) == "(value, *, scale=1)"
        assert copy.deepcopy(one).method(2) == ["class", 2]
    assert (dict(vars(Library)), vars(one)) == (before, {})
    assert "method" not in vars(Subclass)


@pytest.mark.parametrize("order", list(itertools.permutations("abc")))
def test_wrappers_are_undone_in_any_order(order):
    module, patches = ModuleType("library"), {tag: Patches() for tag in "abc"}
    module.function = original = lambda: "."
    for tag, one in patches.items():
        one.wrap(module, "function", lambda call, tag=tag: call() + tag)
    for tag in order:
        patches.pop(tag).close()
        assert module.function() == "." + "".join(patches)
    assert module.function is original


def test_another_librarys_wrapper_stays_when_ours_goes():
    module = ModuleType("library")
    module.function = lambda: "."
    with Patches() as patches:
        patches.wrap(module, "function", lambda call: call() + "ours")
        module.function = lambda ours=module.function: ours() + "theirs"
    assert module.function() == ".theirs"


def test_one_finder_serves_all_modules(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    seen, names = [], ("found_a", "found_b", "forgotten")
    with Patches() as patches:
        for name in names:
            (tmp_path / f"{name}.py").write_text("READY = True")
            patches.when_imported(name, lambda module: seen.append((module.__name__, module.READY)))
        assert sum(type(f).__module__.startswith("ftrain.runtime") for f in sys.meta_path) == 1
        importlib.import_module("found_b")
        importlib.import_module("found_a")
    importlib.import_module("forgotten")
    for name in names:
        del sys.modules[name]
    assert seen == [("found_b", True), ("found_a", True)]


def fails_before(original):
    raise ZeroDivisionError


def fails_after(original):
    try:
        original()
    finally:
        raise ZeroDivisionError


@pytest.mark.parametrize("around", [fails_before, fails_after])
@pytest.mark.parametrize("raises", [False, True])
def test_the_script_gets_its_own_result_or_error_once(around, raises, failed_features, capsys):
    module, calls = ModuleType("library"), []
    module.function = lambda: calls.append(1) or ({}["own"] if raises else len(calls))
    with Patches(SPIKES) as patches:
        patches.wrap(module, "function", around)
        for count in (1, 2):
            if raises:
                with pytest.raises(KeyError, match="own"):
                    module.function()
            else:
                assert module.function() == count
            assert len(calls) == count
    (warning,) = capsys.readouterr().err.splitlines()
    assert "spikes has failed on rank 0 and is turned off (ZeroDivisionError)" in warning
    failed_features.remove("spikes")


def test_the_scripts_error_leaves_the_feature_on_and_keeps_nothing_alive():
    def function(argument):
        raise KeyError

    module, argument = ModuleType("library"), Library()
    module.function, alive = function, weakref.ref(argument)
    Patches(SPIKES).wrap(module, "function", tagged("ours"))
    gc.disable()
    try:
        module.function(argument)
    except KeyError:
        del argument
    finally:
        gc.enable()
    assert alive() is None
    assert switches.is_on(SPIKES)


@pytest.mark.parametrize(
    ("feature", "error"),
    [
        (SESSION, ZeroDivisionError()),
        (SPIKES, NumericsError("a finding", "spike", 1)),
        (SPIKES, RuntimeError("CUDA error: an illegal memory access was encountered")),
        (SPIKES, RuntimeError("Connection closed by peer")),
        (SPIKES, KeyboardInterrupt()),
    ],
)
def test_errors_that_are_passed_on(feature, error):
    with pytest.raises(type(error)), switches.contained(feature):
        raise error


def test_an_error_from_the_scripts_signal_handler_is_passed_on():
    def out_of_time(*_):
        raise TimeoutError

    before = signal.signal(signal.SIGUSR2, out_of_time)
    try:
        with pytest.raises(TimeoutError):
            switches.guarded(SPIKES)(signal.raise_signal)(signal.SIGUSR2)
    finally:
        signal.signal(signal.SIGUSR2, before)


def test_a_session_without_the_launcher_takes_the_key(tmp_path):
    model = torch.nn.Linear(1, 1)
    config = {"launch": {"run_dir": str(tmp_path), "disabled_features": ["spikes"]}}
    optimizer = torch.optim.SGD(model.parameters())
    with ftrain.Session(model=model, optimizer=optimizer, config=config) as session:
        features = {call.__qualname__ for call in session._lifecycle.observers.numerics_error}
    assert features == {"NonFiniteObserver.numerics_error", "OverflowObserver.numerics_error"}


def test_the_key_sets_the_features_own_settings():
    config = resolve(["launch.disabled_features=[all]"])
    assert set(config.launch.disabled_features) == set(OPTIONAL)
    assert (config.recovery.check, config.recovery.skip_init) == ("off", False)
    assert not config.detection.diagnosis
    assert resolve(["launch.disabled_features=[trackers]"]).detection.diagnosis


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["launch.disabled_features=[tracker]"], "has no 'tracker'.*trackers.*, or all"),
        (["launch.disabled_features=[all]", "recovery.check=stop"], "which recovery.check=stop"),
        (["launch.disabled_features=[spikes]", "numerics=rewind"], "which numerics=rewind needs"),
    ],
)
def test_wrong_uses_of_the_key_are_refused(overrides, message):
    with pytest.raises(ftrain.ConfigError, match=message):
        resolve(overrides)
