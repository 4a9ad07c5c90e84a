"""Every replacement of another library's function passes on the arguments that it doesn't know.

``Patches.wrap`` does that for the wrappers that it is given.  Each other replacement has a case in
``DIRECT``, and a search of the source shows that none is missing.
"""

import ast
import importlib
import inspect
import io
import os
import sys
from types import ModuleType, SimpleNamespace

import pytest
import torch
from test_tidy import sources

from ftrain.launch.worker.import_recorder import ImportRecorder
from ftrain.runtime.base.patching import imports
from ftrain.runtime.base.patching.catalog import SESSION, SPIKES
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.diagnosis.wrapper import wrapped
from ftrain.runtime.extensions.experiment.reads import Reads
from ftrain.runtime.extensions.fast_restart.cache.hooks import report_accesses
from ftrain.runtime.extensions.fast_restart.initial_weights.skipping import _as_one_operation
from ftrain.runtime.extensions.fast_restart.warm_up.files import PrivateFiles
from ftrain.runtime.integrations import automatic
from ftrain.runtime.step.budget.hook_cost import HookCost
from ftrain.runtime.step.monitor import collective_count


def newer(file, mode="r", added=None, *more, option=None, **options):
    """A library's function, after it has gained parameters and renamed its first."""
    return file, mode, added, more, option, options


def native(*args, **kwargs):
    return args, kwargs


WRAPPERS = {
    "no parameter": lambda call: call(),
    "one": lambda call, path: call(path),
    "positional only": lambda call, path, /: call(path),
    "a default": lambda call, path, mode="r": call(path, mode),
    "passes by name": lambda call, path, mode="r", **named: call(path, mode=mode, **named),
    "only *args": lambda call, *args: call(*args),
    "only **kwargs": lambda call, **kwargs: call(**kwargs),
    "both": lambda call, path, *args, **kwargs: call(path, *args, **kwargs),
}
CALLS = [
    (("a",), {}),
    (("a", "w", 1), {}),
    (("a",), {"option": 2, "later": 3}),
    ((), {"file": "a", "mode": "w", "added": 1}),
    ((), {"file": "a", "added": 1}),
]


@pytest.mark.parametrize("feature", [SESSION, SPIKES], ids=["required", "optional"])
@pytest.mark.parametrize("name", WRAPPERS)
def test_a_wrapper_runs_and_the_library_gets_what_it_was_called_with(name, feature):
    module, calls = ModuleType("library"), []

    def counted(*args, **kwargs):
        calls.append(name)
        return WRAPPERS[name](*args, **kwargs)

    counted.__signature__ = inspect.signature(WRAPPERS[name])
    module.function = newer
    with Patches(feature) as patches:
        patches.wrap(module, "function", counted)
        for args, kwargs in CALLS:
            assert module.function(*args, **kwargs) == newer(*args, **kwargs)
    assert len(calls) == len(CALLS)


def test_arguments_without_names_stay_in_their_places():
    module = SimpleNamespace(native=native, newer=newer, max=max)
    with Patches() as patches:
        for name in vars(module):
            patches.wrap(module, name, lambda call, first: call(first + 10))
        assert module.native(1, 2, 3, option=4) == ((11, 2, 3), {"option": 4})
        assert module.newer(1, 2, 3, 4, 5) == newer(11, 2, 3, 4, 5)
        assert module.max(1, 2, -30, key=abs) == -30


def test_no_wrapper_drops_its_variable_arguments():
    """``Patches.wrap`` leaves all arguments to a wrapper that has ``*args`` and ``**kwargs``."""
    dropped = []
    for source in filter(lambda one: one.is_package_code, sources()):
        for function in source.nodes:
            if isinstance(function, ast.FunctionDef | ast.Lambda):
                dropped += [f"{source.path}:{function.lineno} {n}" for n in unused(function)]
    assert dropped == []
    assert unused(ast.parse("lambda call, *a, **k: call(*a)", mode="eval").body) == ["k"]


def unused(function):
    """The variable arguments that a function ignores, if it calls one of its parameters."""
    arguments = function.args
    variable = [one.arg for one in (arguments.vararg, arguments.kwarg) if one]
    nodes = list(ast.walk(function)) if variable else []
    called = {getattr(node.func, "id", "") for node in nodes if isinstance(node, ast.Call)}
    if called.isdisjoint(one.arg for one in (*arguments.posonlyargs, *arguments.args)):
        return []
    used = {node.id for node in nodes if isinstance(node, ast.Name)}
    return [name for name in variable if name not in used]


# ---- replacements without Patches.wrap.  Each returns what the original was called with.


def import_recorder(monkeypatch, folder):
    monkeypatch.setattr(importlib._bootstrap, "_find_and_load_unlocked", native)
    recorder = ImportRecorder(str(folder))
    try:
        return importlib._bootstrap._find_and_load_unlocked("absent", None, added=1)
    finally:
        recorder.stop()


def module_finder(monkeypatch, folder):
    def find_spec(*args, **kwargs):
        return SimpleNamespace(loader=None, called=(args, kwargs))

    monkeypatch.setattr(sys, "meta_path", [SimpleNamespace(find_spec=find_spec)])
    with Patches() as patches:
        patches.when_imported("absent", print)
        return sys.meta_path[0].find_spec("absent", None, added=1).called


def module_loader(monkeypatch, folder):
    calls, module = [], SimpleNamespace(__spec__=SimpleNamespace(name="absent"))
    loader = SimpleNamespace(exec_module=lambda *args, **kwargs: calls.append((args, kwargs)))
    imports._Loader(loader).exec_module(module, added=1)
    return calls[0]


def cached_call(monkeypatch, folder):
    connection = importlib.import_module("multiprocessing.connection").Connection
    monkeypatch.setattr(os, "lstat", native)
    monkeypatch.setattr(connection, "_send_bytes", native)
    with report_accesses(native, ("stat", "multiprocessing.send"), ()):
        assert connection._send_bytes(None, b"", added=1) == ((None, b""), {"added": 1})
        return os.lstat("file", added=1)


def warm_up_files(monkeypatch, folder):
    calls, names = [], ("chdir", "mkdir", "rename", "remove", "open")
    with monkeypatch.context() as originals, Patches() as patches:
        for name in names:
            originals.setattr(os, name, lambda *args, **kwargs: calls.append((args, kwargs)))
        PrivateFiles(patches, str(folder), pytest.fail)
        calls.clear()
        file = str(folder / "file")
        for name, more in zip(names, [(), (), (file,), (), (os.O_RDONLY,)], strict=True):
            getattr(os, name)(file, *more, added=1)
        assert [kwargs for _, kwargs in calls] == [{"added": 1}] * len(names)
        return calls[0]


def noted_call(monkeypatch, module, name):
    monkeypatch.setattr(module, name, native)
    reads = Reads()
    reads.before_script((), watches=True)
    try:
        return getattr(module, name)("a.yaml", "r", added=1)
    finally:
        reads.forget()


def noted_open(monkeypatch, folder):
    return noted_call(monkeypatch, io, "open")


def noted_rename(monkeypatch, folder):
    return noted_call(monkeypatch, os, "replace")


def diagnosis_hook(monkeypatch, folder):
    return wrapped(native, lambda _: None, native, HookCost(native))(None, added=1)


def counted_collective(monkeypatch, folder):
    return collective_count._ByThread("send", native)("a group", added=1)


def truncated_normal(monkeypatch, folder):
    assert _as_one_operation(native, tensor=None) == ((), {"tensor": None})
    return _as_one_operation(native, torch.ones(1), added=1)


def trainer_subclass(monkeypatch, folder):
    class Trainer:
        def __init_subclass__(cls, **kwargs):
            cls.called = (), kwargs

    with Patches() as patches:
        monkeypatch.setattr(automatic, "_patches", patches)
        automatic._watch_class(Trainer, "train")
        return type("Subclass", (Trainer,), {}, added=1).called


# By file and the replacement's source.  A text says why it has no arguments to pass on.
DIRECT = {
    ("launch/command/hooks.py", "staticmethod"): "object.__new__ takes none",
    ("launch/worker/import_recorder.py", "self._load"): import_recorder,
    ("runtime/base/patching/imports.py", "find_spec"): module_finder,
    ("runtime/base/patching/imports.py", "exec_module"): module_loader,
    ("runtime/extensions/checks/restart/reads.py", "watched"): "a descriptor of data",
    ("runtime/extensions/diagnosis/hooks.py", "wrap_with"): diagnosis_hook,
    ("runtime/extensions/experiment/reads.py", "WatchedBuiltin"): noted_rename,
    ("runtime/extensions/experiment/reads.py", "opener"): noted_open,
    ("runtime/extensions/fast_restart/cache/hooks.py", "WatchedBuiltin"): cached_call,
    ("runtime/extensions/fast_restart/cache/hooks.py", "_emitting"): cached_call,
    ("runtime/extensions/fast_restart/in_place/rank.py", "self"): "a variable of ftrain's own",
    ("runtime/extensions/fast_restart/initial_weights/skipping.py", "_BeforeForward"): (
        "a descriptor that returns the original"
    ),
    ("runtime/extensions/fast_restart/initial_weights/skipping.py", "partial"): truncated_normal,
    ("runtime/extensions/fast_restart/warm_up/files.py", "_Redirected"): warm_up_files,
    ("runtime/extensions/numerics/clipping.py", "wrapper"): "a second name for a wrapper",
    ("runtime/extensions/trackers/hooks.py", "clock"): "its function has a wrapper",
    ("runtime/extensions/trackers/tool_outputs.py", "SimpleNamespace"): "a constant time",
    ("runtime/integrations/automatic.py", "wrapper"): "a second name for a wrapper",
    ("runtime/integrations/automatic.py", "classmethod"): trainer_subclass,
    ("runtime/step/monitor/collective_count.py", "as_method"): counted_collective,
    ("runtime/step/monitor/collective_count.py", "classmethod"): "a class's keywords are passed on",
}


@pytest.mark.parametrize("case", dict.fromkeys(filter(callable, DIRECT.values())))
def test_a_direct_replacement_passes_on_a_new_keyword(case, monkeypatch, tmp_path):
    with monkeypatch.context() as changes:
        _, keywords = case(changes, tmp_path)
    assert keywords == {"added": 1}


def test_each_direct_replacement_has_a_case():
    found = set()
    for source in filter(lambda one: one.is_package_code, sources()):
        if source.path != "runtime/base/patching/patches.py":
            found |= {(source.path, name) for name in map(replacement, source.nodes) if name}
    assert found == set(DIRECT)


def replacement(node):
    """The name of what a node puts in place of another library's function; else ""."""
    if isinstance(node, ast.FunctionDef):
        return node.name if node.name in ("find_spec", "exec_module") else ""
    if not isinstance(node, ast.Call):
        return ""
    function = ast.unparse(node.func).rpartition(".")[2]
    # Unlike Patches.replace, str.replace can only have a number as its third argument.
    if function == "replace" and len(node.args) == 3 and not isinstance(node.args[2], ast.Constant):
        return ast.unparse(getattr(node.args[2], "func", node.args[2]))
    return function if function == "wrap_with" else ""
