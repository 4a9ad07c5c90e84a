"""The parts of patches.md that test_preset_changes.py can't see in a rank, and that test's tool."""

import pkgutil
import re
import runpy
import subprocess
import sys

import pytest
from locations import ROOT, SCRIPTS

GENERATOR = runpy.run_path(str(ROOT / "docs/generate_patches.py"))
# These threads run in the launcher's processes only.
LAUNCHER_THREADS = {"ftrain-persist", "ftrain-port"}

# Installs one of each kind from code that seems to be ftrain's, and prints the inventory.
PLANTED = """
import os, threading, torch, process_inventory

source = '''
import atexit, gc, os, sys, threading, torch, _thread
def hook(*arguments):
    pass
def wait():
    started.release()
    threading.Event().wait()
class Function(torch.overrides.TorchFunctionMode):
    def __torch_function__(self, function, types, args=(), kwargs=None):
        return function(*args, **kwargs or {})
class Dispatch(torch.utils._python_dispatch.TorchDispatchMode):
    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        return function(*args, **kwargs or {})
os.nice, threading.Timer.cancel, model.forward = (lambda _: 0), hook, hook
sys.addaudithook(hook)
atexit.register(hook)
os.register_at_fork(after_in_child=hook)
gc.callbacks.append(hook)
model.register_forward_pre_hook(hook)
model._comm_hooks = [(hook, None)]
model.weight.register_post_accumulate_grad_hook(hook)
torch.nn.modules.module.register_module_forward_hook(hook)
_thread.start_new_thread(wait, ())
Function().__enter__()
Dispatch().__enter__()
'''
space = {"__name__": "ftrain.planted", "model": torch.nn.Linear(1, 1)}
space["started"] = threading.Semaphore(0)
exec(compile(source, process_inventory.FOLDER + "planted.py", "exec"), space)
space["started"].acquire()
found = process_inventory.take({"model": space["model"]})
print(*found["functions"], *found["hooks"], *found["threads"], sep="\\n", flush=True)
os._exit(0)
"""


def test_the_page_names_each_thread_that_a_rank_can_start():
    packages = ("runtime", "checkpoint", "comms", "recovery")
    source = "".join(one.read_text() for name in packages for one in (ROOT / name).rglob("*.py"))
    starts = r'(?:name=|FileQueue\(|ThreadPoolExecutor\(.*)"(ftrain-[\w-]+)"'
    names = set(re.findall(starts, source))
    assert {"ftrain-capture", "ftrain-steps", "ftrain-restore"} < names
    listed = set(re.findall(r"`(ftrain-[\w-]+)`", GENERATOR["render"]()))
    assert listed == names - LAUNCHER_THREADS


def test_the_listed_functions_exist():
    for change in GENERATOR["preset_changes"]()["functions"]:
        place = "torch.amp.GradScaler" if change.place == "scaler" else change.place
        for name in change.names:
            assert callable(getattr(pkgutil.resolve_name(place), name))


@pytest.mark.slow
def test_the_inventory_finds_the_kinds_of_changes_that_no_preset_makes():
    command = [sys.executable, "-c", PLANTED]
    done = subprocess.run(command, cwd=SCRIPTS / "pytorch", capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    tables = (
        "sys.addaudithook",
        "atexit",
        "os.register_at_fork",
        "gc.callbacks",
        "model._forward_pre_hooks",
        "model._comm_hooks",
        "parameter._post_accumulate_grad_hooks",
        "torch.nn.modules.module._global_forward_hooks",
        "TorchFunctionMode",
        "TorchDispatchMode",
    )
    expected = {"os.nice", "threading.Timer.cancel", "model.forward", "planted"}
    assert expected | {f"{table}: planted" for table in tables} <= set(done.stdout.splitlines())
