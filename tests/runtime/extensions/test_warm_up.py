"""What a spare's warm-up keeps, resets and refuses, without a launch."""

import atexit
import importlib
import io
import json
import logging
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pyarrow.parquet
import pytest
import torch
import torch._dynamo
import torch.distributed as dist
from torch._dynamo.testing import CompileCounter

from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.fast_restart.warm_up.files import PrivateFiles
from ftrain.runtime.extensions.fast_restart.warm_up.libraries import Libraries
from ftrain.runtime.extensions.fast_restart.warm_up.own_code import OwnCode

pytestmark = pytest.mark.slow

MODEL = """
import abc, dataclasses, os, torch

SCALE = int(os.environ["SCALE"])
REGISTRY, calls = {}, []

@dataclasses.dataclass(frozen=True)
class Config:
    width: int = 2

class Base(torch.nn.Module, abc.ABC):
    def __init_subclass__(cls, name):
        REGISTRY[name] = cls

class Model(Base, name="model"):
    def __init__(self):
        super().__init__()
        self.config = Config()

    def forward(self, x):
        return x * SCALE + self.config.width
"""


class Runs:
    def __init__(self, folder):
        self.folder, self.code = folder, OwnCode()
        self.libraries = Libraries(self.code.owns)

    @contextmanager
    def __call__(self, name):
        with Patches() as patches:
            self.code.install(patches)
            with ExitStack() as set_up:
                self.libraries.watch(patches, set_up)
                module = importlib.import_module(name)
            try:
                yield module
            finally:
                self.libraries.reset()
                self.code.end_run()


@pytest.fixture
def runs(tmp_path, monkeypatch):
    (tmp_path / "site-packages").mkdir()
    for folder in (tmp_path, tmp_path / "site-packages"):
        monkeypatch.syspath_prepend(folder)
    monkeypatch.setenv("RANK", "1")
    yield Runs(tmp_path)
    sys.modules.pop("some_library", None)
    torch.compiler.reset()


def test_traces_of_the_users_classes_last_until_a_value_or_the_text_changes(runs):
    counter, results = CompileCounter(), []
    for scale, text in ((2, MODEL), (2, MODEL), (3, MODEL), (3, MODEL.replace("+ s", "-  s"))):
        (runs.folder / "own_model.py").write_text(text)
        shutil.rmtree(runs.folder / "__pycache__", ignore_errors=True)
        os.environ["SCALE"] = str(scale)  # each run's end removes it
        with runs("own_model") as module:
            assert (module.calls, module.REGISTRY) == ([], {"model": module.Model})
            module.calls.append(scale)
            result = torch.compile(module.Model(), backend=counter)(torch.ones(()))
            results.append((result.item(), counter.frame_count))
    assert results == [(4, 1), (4, 1), (5, 2), (1, 3)]


def test_a_package_that_pip_installed_elsewhere_stays_imported_like_its_preloaded_parts(runs):
    (runs.folder / "some_library.py").write_text("def double(x): return 2 * x")
    (runs.folder / "some_library-1.0.dist-info").mkdir()
    (runs.folder / "some_library-1.0.dist-info/RECORD").write_text("some_library.py,sha256=a,1\n")
    (runs.folder / "own_script.py").write_text("import some_library")
    with runs("own_script"):
        pass
    assert sys.modules["some_library"].double(1) == 2
    assert "own_script" not in sys.modules


def test_what_the_script_sets_is_undone_and_what_a_library_sets_at_import_stays(runs, monkeypatch):
    (runs.folder / "site-packages/some_library.py").write_text(
        "import os\nos.environ['OF_LIBRARY'] = '1'\ndef double(x): return 2 * x\nHOOKS = []"
    )
    (runs.folder / "own_script.py").write_text(
        "import atexit, builtins, logging, os, sys, torch, some_library\n"
        "os.environ['OF_SCRIPT'] = '1'\n"
        "os.chdir('/')\n"
        "torch.set_default_dtype(torch.float64)\n"
        "logging.getLogger('own').addHandler(logging.NullHandler())\n"
        "some_library.double = builtins.print = lambda x: x\n"
        "some_library.HOOKS.append(lambda: 0)\n"
        "torch.nn.modules.module.register_module_forward_hook(lambda *_: torch.zeros(()))\n"
        "atexit.register(os.abort)\n"
    )
    unregistered, before = [], (os.getcwd(), print)
    monkeypatch.setattr(
        atexit, "unregister", lambda f, u=atexit.unregister: (unregistered.append(f), u(f))
    )
    with runs("own_script"):
        assert torch.nn.Identity()(torch.ones(())) == 0
    library = sys.modules["some_library"]
    assert (os.environ.pop("OF_LIBRARY"), os.environ.get("OF_SCRIPT")) == ("1", None)
    assert (os.getcwd(), print, torch.get_default_dtype()) == (*before, torch.float32)
    assert (library.double(1), library.HOOKS, logging.getLogger("own").handlers) == (2, [], [])
    assert torch.nn.Identity()(torch.ones(())) == 1
    assert unregistered == [os.abort]


@pytest.mark.parametrize(
    ("text", "suspect"),
    [
        ("import os\nRANK = os.getenv('RANK')", "some_library"),
        ("import torch.distributed as dist\nRANK = dist.get_rank()", "some_library"),
        ("import os\nOWN = [v for k, v in os.environ.items() if k.startswith('OWN_')]", ""),
    ],
)
def test_a_library_that_asks_for_the_rank_is_named(runs, text, suspect):
    (runs.folder / "site-packages/some_library.py").write_text(text)
    (runs.folder / "own_script.py").write_text("import os, some_library\nos.environ['RANK']")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    with runs("own_script"):
        pass
    assert (runs.libraries.keeps_rank, dist.is_initialized()) == (suspect, False)


@pytest.mark.parametrize(("term", "found"), [("torch.distributed.get_rank()", True), ("1", False)])
def test_a_rank_inside_a_trace_is_noticed(runs, term, found):
    (runs.folder / "own_script.py").write_text(f"import torch\ndef add(x): return x + {term}")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    with runs("own_script") as module:
        torch.compile(module.add, backend="eager", fullgraph=True)(torch.ones(1))
    assert runs.libraries.traces_have_rank == found


class RefusedError(Exception):
    pass


def refuse(why):
    raise RefusedError(why)


@pytest.fixture
def out(tmp_path, monkeypatch):
    """The job's folder, while a warm-up runs in it.  It has to be unchanged afterwards."""
    (folder := tmp_path / "out").mkdir()
    (folder / "old").mkdir()
    (folder / "old/log").write_text("running")
    monkeypatch.chdir(folder)
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    with Patches() as patches:
        PrivateFiles(patches, str(tmp_path / "scratch"), refuse)
        yield folder
    assert sorted(folder.rglob("*")) == [folder / "old", folder / "old/log"]
    assert (folder / "old/log").read_text() == "running"
    assert not (tmp_path / "scratch/files").exists()


@pytest.mark.filterwarnings("ignore:`torch.jit")
def test_the_usual_writes_go_to_private_copies(out):
    with open("old/log", "r+") as file:
        assert file.read() == "running"
        file.write(" on")
    assert Path("old/log").read_text() == "running on"
    os.makedirs("new/deeper")
    with tempfile.NamedTemporaryFile("w", dir="new", delete=False) as file:
        json.dump([1], file)
    os.replace(file.name, "new/deeper/config.json")
    assert json.loads(Path("new/deeper/config.json").read_text()) == [1]
    torch.save(torch.ones(1), "old/weights.pt")
    assert torch.load("old/weights.pt", weights_only=True) == 1
    torch.jit._trace.trace(torch.nn.Identity(), torch.ones(1)).save("old/log")
    pyarrow.parquet.write_table(pyarrow.table({"loss": [1.0]}), "old/log")
    assert Path("old/log").read_bytes().startswith(b"PAR1")
    Path("done").touch()
    shutil.rmtree("old")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "real").touch()
        assert os.listdir(folder) == ["real"]


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (lambda: io.FileIO("old/log", "w"), "it writes to .*old/log"),
        (lambda: os.rename("old/log", "log.1"), "it changes .*old/log"),
        (lambda: os.symlink("old", "latest"), "it changes .*latest"),
        (lambda: os.truncate("old/log", 0), "it changes .*old/log"),
        (lambda: subprocess.run(["rm", "old/log"], check=True), "it starts a program"),
    ],
)
def test_any_other_change_ends_the_warm_up(out, change, why):
    with pytest.raises(RefusedError, match=why):
        change()
