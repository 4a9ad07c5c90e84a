"""A job imports only the extensions that it uses, and the fork server can import all of those."""

import json
import os
import subprocess
import sys

import pytest
from locations import ROOT

from ftrain.configs.parser.resolve import resolve
from ftrain.runtime.extensions import optional

pytestmark = pytest.mark.slow

# One process goes through ever larger jobs, and lists the modules that it has after each.
SCRIPT = """
import importlib, json, sys, torch, ftrain
from ftrain.runtime.extensions import optional
from ftrain.runtime.step.observers import base

found = {}

def note(name):
    found[name] = [one for one in sys.modules if one.startswith("ftrain.")]

def train(preset):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    config = [f"preset={preset}", f"launch.run_dir={preset}"]
    arguments = {"data": [torch.ones(2)] * 3, "config": config, "replicas": "sync"}
    with ftrain.Session(model=model, optimizer=optimizer, **arguments) as session:
        for _, batch in session.steps():
            model(batch).backward()
            optimizer.step()

train("core")
for name in ("attach", "automatic", "huggingface", "lightning"):
    importlib.import_module(f"ftrain.runtime.integrations.{name}")
note("core")
for name in optional.feature_modules():
    importlib.import_module(name)
note("preloaded")
train("default")
note("default")
importlib.import_module(optional.REPLICA_GROUPS)
importlib.import_module(optional.PIPELINES)
found["observers"] = [factory.__module__ for _, factory in base._registered.values()]
print(json.dumps(found))
"""
EXTENSIONS = "ftrain.runtime.extensions"
OFF_IN_CORE = (
    *(
        "checks.restart",
        "checks.restorable",
        "checks.unsaved.check",
        "checks.unsaved.set_up",
        "fast_restart.cache",
    ),
    *("fast_restart.initial_weights", "fast_restart.warm_up", "numerics.clipping"),
    *("numerics.overflows", "numerics.spikes", "resize.per_rank_state"),
)


@pytest.fixture(scope="module")
def imported(tmp_path_factory):
    (script := tmp_path_factory.mktemp("imports") / "job.py").write_text(SCRIPT)
    cold = {name: value for name, value in os.environ.items() if name != "WARM_START_PATH"}
    printed = subprocess.check_output([sys.executable, script], cwd=script.parent, env=cold)
    return json.loads(printed)


def inside(modules, *packages):
    prefixes = tuple(f"{package}." for package in packages)
    return {name for name in modules if f"{name}.".startswith(prefixes)}


def test_replica_groups_and_pipelines_are_not_imported_by_default(imported):
    packages = "ftrain.comms.fleet", f"{EXTENSIONS}.replicas", f"{EXTENSIONS}.pipeline"
    group_number = {f"{EXTENSIONS}.replicas", f"{EXTENSIONS}.replicas.identity"}
    assert inside(imported["default"], *packages) == group_number


def test_core_does_not_import_what_it_turns_off(imported):
    assert not inside(imported["core"], *(f"{EXTENSIONS}.{name}" for name in OFF_IN_CORE))


def test_a_session_imports_nothing_beyond_the_listed_modules(imported):
    assert set(imported["default"]) == set(imported["preloaded"])


def test_the_listed_modules_register_every_observer(imported):
    written = sum(path.read_text().count("\n@observer(") for path in ROOT.glob("runtime/**/*.py"))
    assert len(imported["observers"]) == written


def test_fleets_and_checkfree_list_their_modules():
    default = optional.modules_for(resolve([]))
    assert default == optional.feature_modules()
    assert optional.modules_for(resolve(["preset=core"])) == ()
    group = resolve(["fleet.coordinator=127.0.0.1:1", "fleet.group=0"])
    assert optional.modules_for(group) == (*default, optional.REPLICA_GROUPS)
    assert optional.modules_for(resolve(["recovery=checkfree"])) == (*default, optional.PIPELINES)
