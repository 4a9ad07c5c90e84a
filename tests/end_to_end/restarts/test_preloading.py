"""The fork server preloads a script's libraries without changing what the script computes."""

import json
import os
import shutil
import subprocess
import sys
import textwrap

import forked_script
import pytest
from launching import launched, rows
from serving import Serving

from ftrain.launch.worker.messages import ServerReady
from ftrain.launch.worker.script_imports import Import, SetVariable, scan_script

LAZY = """
    import importlib
    def __getattr__(name):
        if name != "Trainer":
            raise AttributeError(name)
        globals()[name] = importlib.import_module("lazy.trainer").Trainer
        return globals()[name]
"""


def write(folder, files):
    """Files by their paths; ``@name`` is an installed library's."""
    for name, text in files.items():
        path = folder / name.replace("@", "site-packages/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(textwrap.dedent(text))


@pytest.fixture
def scan(tmp_path, monkeypatch):
    write(tmp_path, {"@one.py": "", "@two.py": ""})
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    monkeypatch.syspath_prepend(tmp_path)

    def scan(files, module=""):
        write(tmp_path, files)
        target = module or str(tmp_path / "train.py")
        return scan_script(target, module=bool(module), directory=str(tmp_path))

    return scan


@pytest.mark.parametrize(
    ("between", "continues"),
    [
        ("import os, json", True),
        ("LIMIT, NAME = 3, 'a'", True),
        ("log = logging.getLogger(__name__)", True),
        ("@dataclass(frozen=True)\nclass A(one.Base):\n  x: int = 1\n  def f(self): g()", True),
        ("if TYPE_CHECKING:\n  import absent", True),
        ("os.environ['A'] = sys.argv[1]", False),
        ("if sys.argv[1]:\n  os.environ['A'] = '1'", False),
        ("old = os.environ['A']", False),
        ("sys.path.insert(0, 'vendor')", False),
        ("torch.manual_seed(0)", False),
        ("one.function = mine", False),
        ("sys.modules['flash_attn'] = None", False),
        ("@one.register\ndef f(): ...", False),
        ("def f(x=one.start()): ...", False),
        ("class A:\n  one.start()", False),
        ("try:\n  import absent\nexcept ImportError:\n  one.start()", False),
    ],
)
def test_scan_ends_at_code_that_could_affect_later_imports(scan, between, continues):
    found = scan({"train.py": f"import one\n{between}\nfrom two import a, b"})
    assert found.statements == [Import("one"), Import("two", ("a", "b"))][: 1 + continues]


def test_scan_reads_own_modules_in_execution_order(scan):
    files = {
        "pack/__init__.py": "import os\nos.environ.setdefault('A', '1')",
        "pack/train.py": "from .nets.deep import model\nfrom . import setup\nimport two",
        "pack/nets/deep/model.py": "import one, pack.train\nif __name__ == '__main__':\n  go()",
        "pack/setup.py": "import os\nos.environ['B'] = compute()",
    }
    found = scan(files, module="pack.train")
    assert found.statements == [SetVariable("A", "1", overwrite=False), Import("one")]
    assert (found.later_packages, found.later_variables) == ({"two"}, {"B"})
    assert len(found.files) == len(files)
    assert "pack" not in sys.modules


def test_scan_takes_an_installed_torchtitan_for_a_library(scan):
    files = {
        "@torchtitan/__init__.py": "apply_patches()",
        "@torchtitan/train.py": "from torchtitan.trainer import Trainer\nTrainer().train()",
    }
    found = scan(files, module="torchtitan.train")
    assert found.statements == [Import("torchtitan"), Import("torchtitan.trainer", ("Trainer",))]


PRELOAD = """
    import json, os, sys
    from ftrain.launch.worker.messages import Preload
    from ftrain.launch.worker.preloader import Preloader, UnsafeImportError
    sys.path.append(os.path.abspath("site-packages"))
    started, problem = [], ""
    try:
        Preloader(Preload(("train.py",), False, (), 99), os.getcwd(), started.append).run()
    except UnsafeImportError as error:
        problem = str(error)
    print(json.dumps([[one.statement for one in started], problem]), flush=True)
    os._exit(0)
"""


def preload(folder, files):
    """The imports that a server starts, and the problem with the last one."""
    write(folder, {"preload.py": PRELOAD, **files})
    done = forked_script.python(folder, "preload.py")
    assert done.returncode == 0, done.stderr
    return tuple(json.loads(done.stdout))


@pytest.fixture(scope="module")
def warm():
    with forked_script.imported():
        yield


UNSAFE = {
    "threading.Thread(target=threading.Event().wait).start()": "starts a thread",
    "p = subprocess.Popen(['true'])": "starts a process",
    "rank = os.getenv('RANK')": "reads RANK (in library)",
    "many = b'WORLD_SIZE' in os.environb": "reads WORLD_SIZE (in library)",
    "variables = os.environ.copy()": "reads all environment variables (in library)",
    "os.environ['MASTER_PORT'] = '1'": "sets MASTER_PORT (in library)",
    "os.environ['MODE'] = 'other'": "overwrites MODE",
    "log = open('log', 'w')": "keeps a file or socket open",
    "import mmap; shared = mmap.mmap(-1, 8)": "creates shared memory",
    "import tempfile; tempfile.mkdtemp(dir='.')": "creates a temporary directory",
    "import signal; signal.signal(signal.SIGTERM, print)": "installs a signal handler",
    "os.chdir('/')": "changes the working directory",
    "random.seed(0)": "seeds a global",
    "numpy.random.seed(0)": "seeds a global",
    "torch.manual_seed(0)": "seeds a global",
    "generator = numpy.random.default_rng()": "creates a random value",
    "torch.cuda._initialized = True": "initializes CUDA",
    "import mine": "imports mine",
    "raise SystemExit": "raises SystemExit",
}


@pytest.mark.usefixtures("warm")
@pytest.mark.slow
@pytest.mark.parametrize("source", UNSAFE)
def test_import_that_ranks_cannot_inherit_is_found(tmp_path, source):
    files = {
        "train.py": "import os\nos.environ['MODE'] = 'a'\nimport safe, library, later",
        "@safe.py": "import random, subprocess; random.random(); subprocess.run(['true'])",
        "@library.py": f"import os, random, subprocess, threading, numpy, torch\n{source}",
        "@later.py": "",
        "mine.py": "",
    }
    started, problem = preload(tmp_path, files)
    assert started == ["import safe", "import library"]
    assert problem.startswith(UNSAFE[source])


@pytest.mark.usefixtures("warm")
@pytest.mark.slow
def test_libraries_that_only_scan_the_environment_are_preloaded(tmp_path):
    files = {
        "train.py": "import library",
        "@library.py": """
            import sys
            for name in [n for n in sys.modules if n.startswith(("networkx", "wsgiref"))]:
                del sys.modules[name]
            import networkx, wsgiref.handlers
        """,
    }
    assert preload(tmp_path, files) == (["import library"], "")


@pytest.mark.usefixtures("warm")
@pytest.mark.slow
@pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")
def test_initialized_cuda_driver_is_found(tmp_path):
    """With a stand-in for the driver, which answers as the CUDA documentation says."""
    driver = "int on; int cuInit() {on = 1; return 0;} int cuDeviceGetCount() {return on ? 0 : 3;}"
    command = ["cc", "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "-o", "cuda.so", "-xc", "-"]
    subprocess.run(command, input=driver, text=True, cwd=tmp_path, check=True)
    files = {
        "train.py": "import loads, starts",
        "@loads.py": "import ctypes; driver = ctypes.CDLL('./cuda.so')",
        "@starts.py": "import loads; loads.driver.cuInit(0)",
    }
    assert preload(tmp_path, files) == (["import loads", "import starts"], "initializes CUDA")


@pytest.mark.usefixtures("warm")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("before_use", "loaded", "problem"),
    [
        ("os.environ['OTHER'] = sys.argv[1]", True, ""),
        ("os.environ['MODE'] = sys.argv[1]", True, "uses MODE, which the script sets"),
        ("os.environ.update(settings)", False, ""),
        ("hf.loss = mine", False, ""),
        ("start()\nimport patcher", False, ""),
    ],
)
def test_lazy_attribute_is_loaded_unless_the_script_affects_it(
    tmp_path, before_use, loaded, problem
):
    files = {
        "train.py": f"import lazy as hf\n{before_use}\ndef main():\n  hf.Trainer.create()",
        "@lazy/__init__.py": LAZY,
        "@lazy/trainer.py": "import os\nTrainer = os.getenv('MODE', '')",
        "@patcher.py": "",
    }
    assert preload(tmp_path, files) == (["import lazy", "lazy.Trainer"][: 1 + loaded], problem)


LIBRARIES = {
    "@lazy/__init__.py": LAZY,
    "@lazy/trainer.py": """
        import os, random
        print("hello from the import")
        class Trainer:
            pid, mode, generator = os.getpid(), os.environ["MODE"], random.Random()
    """,
    "@by_rank.py": "import os; rank = os.environ['RANK']",
    "@crashing.py": """
        import ctypes
        if not ctypes.CDLL(None).getenv(b"RANK"):
            ctypes.CDLL(None).kill(0, 9)
    """,
    "mine.py": "import os; pid = os.getpid()",
}
SCRIPT = """
import json, os, pathlib, time
os.environ["MODE"] = "first"
from lazy import Trainer
import by_rank
import mine
import torch.distributed as dist

dist.init_process_group("gloo")
row = {
    "restarts": int(os.environ["TORCHELASTIC_RESTART_COUNT"]), "rank": os.environ["RANK"],
    "preloaded": Trainer.pid != os.getpid(), "mode": Trainer.mode, "seen_rank": by_rank.rank,
    "own_module_here": mine.pid == os.getpid(), "random": Trainer.generator.random(),
}
with open("rows", "a") as file:
    file.write(json.dumps(row) + "\\n")
dist.barrier()
if row["restarts"] < RESTARTS:
    if row["rank"] == "0":
        if row["restarts"] == 1:
            script = pathlib.Path(__file__)
            script.write_text(script.read_text().replace("first", "second", 1))
        os.kill(os.getpid(), 9)
    time.sleep(100)
"""


def launch(folder, monkeypatch, script, *tokens):
    write(folder, LIBRARIES)
    # A relative path, so that these tests share their warm images.
    for name in {"PYTHONPATH"} | os.environ.keys() & {"WARM_START_PATH"}:
        monkeypatch.setenv(name, "site-packages", prepend=os.pathsep)
    with launched(folder, script, "--nproc-per-node", "2", *tokens) as job:
        assert job.wait() == 0
    found = sorted(rows(folder / "rows"), key=lambda row: (row["restarts"], row["rank"]))
    assert all(row["seen_rank"] == row["rank"] and row["own_module_here"] for row in found)
    assert len({row["random"] for row in found}) == len(found)
    assert job.shown.count("hello from the import") == len(found)
    return [(row["preloaded"], row["mode"]) for row in found], job.shown


@pytest.mark.end_to_end
def test_restarts_inherit_safe_imports_and_repeat_the_others(tmp_path, monkeypatch):
    found, shown = launch(tmp_path, monkeypatch, SCRIPT.replace("RESTARTS", "1"))
    assert found == [(True, "first")] * 4
    assert shown.count("`import by_rank` is not preloaded, because it reads RANK") == 1
    assert "the fork server ended" not in shown


@pytest.mark.end_to_end
def test_edited_script_gets_new_imports(tmp_path, monkeypatch):
    script = SCRIPT.replace("RESTARTS", "2").replace(
        "import by_rank", "time.time()\nimport by_rank"
    )
    found, shown = launch(tmp_path, monkeypatch, script)
    assert found == [(True, "first")] * 4 + [(True, "second")] * 2
    assert shown.count("train.py was edited") == 1


@pytest.mark.end_to_end
def test_import_that_kills_the_server_is_left_to_the_ranks(tmp_path, monkeypatch):
    script = SCRIPT.replace("RESTARTS", "0").replace("import by_rank", "import crashing, by_rank")
    found, shown = launch(tmp_path, monkeypatch, script)
    assert found == [(True, "first")] * 2
    assert "`import crashing` is not preloaded, because it ended the fork server" in shown


@pytest.mark.end_to_end
def test_preloading_can_be_switched_off(tmp_path, monkeypatch):
    script = SCRIPT.replace("RESTARTS", "0")
    found, shown = launch(tmp_path, monkeypatch, script, "launch.preload_imports=false")
    assert found == [(False, "first")] * 2
    assert "preloaded" not in shown


FRAMEWORKS = """
    import sys
    before = frozenset(sys.__dict__["modules"])
    import deepspeed, lightning, peft, torchmetrics
    import transformers as hf
    from accelerate import Accelerator
    hf.Trainer, hf.TrainingArguments, hf.LlamaForCausalLM
    print(lightning.pytorch.utilities.rank_zero_only.rank, sorted(set(sys.modules) - before))
"""


@pytest.mark.may_leak("a server has a copy of itself ready")
@pytest.mark.slow
def test_frameworks_are_preloaded_and_know_their_rank(tmp_path, monkeypatch):
    monkeypatch.setenv("JE_ARROW_MALLOC_CONF", "background_thread:false")
    write(tmp_path, {"train.py": FRAMEWORKS})
    serving = Serving(["train.py"], imports_max=99, cwd=tmp_path)
    try:
        assert isinstance(serving.ready, ServerReady)
        ranks = serving.fork(tmp_path / "out", 2)
        assert [rank.wait() for rank in ranks] == [0, 0]
        assert [rank.out.splitlines()[-1] for rank in ranks] == ["0 []", "1 []"]
    finally:
        serving.close()
