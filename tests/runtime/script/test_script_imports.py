"""Which of a script's imports the fork server may preload."""

import json
import shutil
import subprocess
import sys
import textwrap

import forked_script
import pytest
from serving import Serving

from ftrain.comms.transport.local import pair
from ftrain.launch.worker.messages import InterruptLateImports, LateImports, Preload, ServerReady
from ftrain.launch.worker.preloader import Preloader
from ftrain.runtime.script import imports
from ftrain.runtime.script.imports import Import, ScriptScanner, SetVariable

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


def install(folder, files):
    """As ``pip install --target`` leaves them."""
    record = "".join(f"{name},sha256=a,1\n" for name in files)
    write(folder, {**files, "installed-1.0.dist-info/RECORD": record})


@pytest.fixture
def scan(tmp_path, monkeypatch):
    write(tmp_path, {"@one.py": "", "@two.py": ""})
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    monkeypatch.syspath_prepend(tmp_path)

    def scan(files, module=""):
        write(tmp_path, files)
        target = module or str(tmp_path / "train.py")
        scanner = ScriptScanner(target, module=bool(module), directory=str(tmp_path))
        scanner.start()
        while scanner.advance():
            pass
        return scanner.found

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


@pytest.mark.parametrize("first", ["big/__init__.py", "big/core/__init__.py"])
def test_scan_takes_what_pip_has_installed_in_any_folder_for_a_library(
    scan, tmp_path, monkeypatch, first
):
    install(tmp_path / "target", {first: "start()", "big/core/model.py": "start()"})
    write(tmp_path / "target", {"copied.py": "import one"})
    monkeypatch.syspath_prepend(tmp_path / "target")
    found = scan({"train.py": "import big.core.model, copied"})
    assert found.statements == [Import("big.core.model"), Import("one")]
    assert [stamp[0].rpartition(b"/")[2] for stamp in found.files] == [b"train.py", b"copied.py"]


@pytest.mark.parametrize(
    ("requirement", "continues"),
    [("my-clone>=5", False), ("my-clone; extra == 'dev'", True), ("one", True), ("absent", True)],
)
def test_scan_ends_at_a_library_that_requires_the_users_code(scan, requirement, continues):
    files = {
        "train.py": "import one, two",
        "my_clone/__init__.py": "",
        "@two-1.0.dist-info/METADATA": f"Name: two\nRequires-Dist: {requirement}\n",
    }
    assert scan(files).statements == [Import("one"), Import("two")][: 1 + continues]


@pytest.mark.parametrize("modules", [100, 400])
def test_start_parses_the_same_few_files_of_a_clone_of_any_size(tmp_path, monkeypatch, modules):
    """The rest is read before the late imports, unless a restart needs the server."""
    files = {f"clone/part{number}.py": "#" * 100_000 for number in range(modules)}
    parts = "".join(f"from . import part{number}\n" for number in range(modules))
    files["clone/__init__.py"] = f"start()\nimport absent\n{parts}"
    write(tmp_path, {**files, "train.py": "import clone, mine", "mine.py": ""})
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    parsed = []
    parse = imports.parse
    with monkeypatch.context() as counting:
        counting.setattr(imports, "parse", lambda source: parsed.append(source) or parse(source))
        order = Preload((str(tmp_path / "train.py"),), False, (), 99)
        preloader = Preloader(order, str(tmp_path), id)
        preloader.run()
        at_start = len(parsed)
        agent, server = pair()
        with agent, server:
            agent.send(InterruptLateImports())
            interrupted = preloader.run_late(LateImports({}, {}, {}, ()), server)
            at_interruption = len(parsed)
            server.receive()
            skipped = preloader.run_late(LateImports({}, {}, {}, ()), server)
    assert (at_start, at_interruption, len(parsed)) == (8, 9, modules + 3)
    assert (interrupted, skipped) == (None, {})


FILES = """
    import json, os, sys
    from ftrain.launch.worker.messages import Preload
    from ftrain.launch.worker.preloader import Preloader
    sys.path.append(os.path.abspath("target"))
    preloader = Preloader(Preload(("train.py",), False, (), 99), os.getcwd(), id)
    preloader.run()
    watched = sorted(os.path.relpath(stamp[0]).decode() for stamp in preloader.files)
    print(json.dumps([watched, "big.part" in sys.modules, "mine" in sys.modules]), flush=True)
    os._exit(0)
"""


@pytest.mark.usefixtures("warm")
@pytest.mark.slow
def test_installed_package_outside_site_packages_is_preloaded_and_watched_for_edits(tmp_path):
    install(tmp_path / "target", {"big/__init__.py": "from . import part", "big/part.py": ""})
    files = {"train.py": "import big\nstart()\nimport mine", "mine.py": "import absent, other"}
    write(tmp_path, {**files, "other.py": "", "preload.py": FILES})
    done = forked_script.python(tmp_path, "preload.py")
    assert done.returncode == 0, done.stderr
    watched = ["mine.py", "other.py", "target/big/__init__.py", "target/big/part.py", "train.py"]
    assert json.loads(done.stdout) == [watched, True, False]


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
