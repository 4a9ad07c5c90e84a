"""Which late imports are recorded, and which of them can be preloaded."""

import importlib.util
import json
import threading

import forked_script
import pytest
from test_script_imports import install, warm, write  # noqa: F401

from ftrain.comms.environment import changed_variables, environment_snapshot, watch_environment
from ftrain.comms.files.handoff import Handoff
from ftrain.comms.host.host_memory import HostMemory
from ftrain.comms.host.source_files import stamp_file
from ftrain.launch.worker import late_imports
from ftrain.launch.worker.import_recorder import NO_MATCH, ImportRecorder

# A forked rank runs the script; then its parent preloads what the rank has recorded.
PRELOAD = """
    import json, os, runpy, sys
    from ftrain.comms.transport.local import pair
    from ftrain.launch.worker.import_recorder import ImportRecorder
    from ftrain.launch.worker.messages import LateImports, Preload
    from ftrain.launch.worker.preloader import Preloader
    sys.path += [os.path.abspath("site-packages")]
    preloader = Preloader(Preload(("train.py",), False, (), 99), os.getcwd(), id)
    preloader.run()
    if os.fork() == 0:
        recorder = ImportRecorder(os.getcwd())
        runpy.run_path("train.py")
        with open("record", "w") as file:
            json.dump([dict(recorder.imports), recorder.digests, recorder.import_s], file)
        os._exit(0)
    assert os.wait()[1] == 0
    agent, server = pair()
    with open("record") as file:
        skipped = preloader.run_late(LateImports(*json.load(file), ()), server)
    loaded = [name for name in ("early", "library", "later") if name in sys.modules]
    triton = sys.modules.get("triton.runtime.cache")
    hashes = triton.triton_key.cache_info().currsize if triton else 0
    print(json.dumps([loaded, skipped, hashes]), flush=True)
    os._exit(0)
"""
DIFFERS = "gives another library in the ranks"
# What the script does first, what the library does, and why it is not preloaded.
CASES = {
    "safe": ("os.environ['OTHER'] = str(1)", "mode = os.getenv('MODE')", ""),
    "ids": ("", "import uuid; SESSION_ID, _pid, key = uuid.uuid4().hex, os.getpid(), id([])", ""),
    "pid": ("", "folder = f'cache-{os.getpid()}'", DIFFERS),
    "variable": ("early.set('MODE')", "os.getenv('MODE')", "uses MODE, which the script sets"),
    "patch": ("early.patch()", "from torch.nn.functional import gelu", DIFFERS),
    "table": ("early.patch()", "class A: table = {'a': torch.nn.functional.gelu}", DIFFERS),
    "setting": ("early.MODE = 1", "import early.part", "loads early.part, and the script patches"),
    "dtype": ("torch.set_default_dtype(torch.half)", "", DIFFERS),
    "blocked": ("sys.modules['fast'] = None", "try: import fast\nexcept ImportError: 0", "gives"),
    "group": ("", "torch.distributed.is_initialized()", "asks for the process group"),
    "rank": ("", "os.getenv('RANK')", "reads RANK"),
    "draw": ("", "torch.rand(1)", "draws random numbers"),
    "patches": ("", "torch.nn.Linear.forward = print", "replaces Linear.forward"),
    "sets": ("", "torch.set_float32_matmul_precision('high')", "changes torch.get_float32"),
    "exports": ("", "os.environ['MODE'] = '1'", "sets MODE"),
    "native": ("early.set('TERM')", "import _curses", "may read TERM"),
    "crash": ("early.set('SAFE')", "os.getenv('SAFE') or os._exit(5)", "ends its process"),
}
EARLY = """
    import os, torch
    def set(name):
        os.environ[name] = "set by the script"
    def patch():
        torch.nn.functional.gelu = lambda x: x
"""


@pytest.mark.usefixtures("warm")
@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_late_import_is_preloaded_unless_its_order_or_process_matters(tmp_path, case):
    before, source, problem = CASES[case]
    files = {
        "preload.py": PRELOAD,
        "train.py": f"import os, sys, torch\nid(0)\nimport early\n{before}\nimport library, later",
        "@early/__init__.py": EARLY,
        "@early/part.py": "",
        "@library.py": f"import os, torch\n{source}",
        "@later.py": "",
        "@fast.py": "",
    }
    if case == "setting":
        files["train.py"] = "import early\n" + files["train.py"]
    write(tmp_path, files)
    done = forked_script.python(tmp_path, "preload.py")
    assert done.returncode == 0, done.stderr
    loaded, skipped, hashes = json.loads(done.stdout)
    assert hashes == 0, "the script compiles nothing"
    assert ("library" in loaded) == (not problem)
    assert skipped.get("library", "").startswith(problem)
    assert "early" in loaded
    assert ("later" in loaded) == (case != "dtype")


@pytest.mark.skipif(not importlib.util.find_spec("triton"), reason="Triton is not installed")
@pytest.mark.usefixtures("warm")
@pytest.mark.slow
def test_ranks_that_compile_inherit_the_hash_of_tritons_files(tmp_path):
    script = """
        import torch._dynamo
        def compile():
            from torch._inductor import codecache, compile_fx
            codecache.CacheBase.get_system()
        compile()
    """
    write(tmp_path, {"preload.py": PRELOAD, "train.py": script})
    done = forked_script.python(tmp_path, "preload.py")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == [[], {}, 1]


def test_recorder_lists_outermost_library_imports_of_its_thread(tmp_path, monkeypatch):
    files = {
        "late_own.py": "import os, late_a\nos.environ['LATE_MODE'] = '1'\nimport late_c",
        "@late_a.py": "import os, late_b\nos.environ['LATE_BY_LIBRARY'] = '1'",
        **{f"@late_{name}.py": "" for name in "bcd"},
    }
    write(tmp_path, files)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("LATE_MODE", "LATE_BY_LIBRARY"):
        monkeypatch.setenv(name, "0")
    recorder = ImportRecorder(str(tmp_path))
    try:
        __import__("late_own")
        thread = threading.Thread(target=__import__, args=["late_d"])
        thread.start()
        thread.join()
        with pytest.raises(ImportError) as caught:
            __import__("late_absent")
    finally:
        recorder.stop()
    assert recorder.imports == [("late_a", ()), ("late_c", ("LATE_MODE",))]
    assert set(recorder.digests) == {"late_a", "late_b", "late_c"}
    assert recorder.files == [stamp_file(tmp_path / "late_own.py")]
    assert len(caught.traceback) == 1  # no frame of the recorder


def test_recorder_takes_an_installed_package_for_a_library_and_notes_its_files(
    tmp_path, monkeypatch
):
    install(tmp_path, {"late_target/__init__.py": "from . import part", "late_target/part.py": ""})
    monkeypatch.syspath_prepend(tmp_path)
    recorder = ImportRecorder(str(tmp_path))
    try:
        __import__("late_target")
    finally:
        recorder.stop()
    assert recorder.imports == [("late_target", ())]
    assert set(recorder.files) == set(map(stamp_file, tmp_path.glob("late_target/*.py")))


def test_snapshot_of_the_environment_is_no_dependency_of_a_cached_function(monkeypatch):
    seen = []
    before = environment_snapshot()
    monkeypatch.setenv("LATE_MODE", "1")
    with watch_environment(lambda *access: seen.append(access)):
        assert changed_variables(before) == {"LATE_MODE"}
    assert not seen


def test_records_count_once_all_are_there_and_until_the_script_is_edited(tmp_path, monkeypatch):
    script, handoff = tmp_path / "train.py", Handoff(str(tmp_path / "handoff"))
    script.write_text("first")
    files = [(bytes(script), late_imports._hash(bytes(script)))]

    def publish(rank, imports, digests, import_s=1.0):
        times = dict.fromkeys(imports, import_s)
        record = late_imports._Record((0, 5), imports, digests, files, times)
        handoff.write(f"imports-{rank}", late_imports.msgspec.json.encode(record))
        return late_imports.read_late_imports(handoff)

    assert publish(0, {"a": (), "b": ()}, {"a": 1, "b": 2}, import_s=0.01) is None
    assert publish(5, {}, {}, import_s=0.01).imports == {}  # too little to gain
    late = publish(5, {"a": (), "c": ("MODE",)}, {"a": 1, "b": 3, "c": 4})
    assert late.imports == {"a": (), "b": ("MODE",), "c": ("MODE",)}
    assert late.digests == {"a": 1, "b": NO_MATCH, "c": 4}
    with monkeypatch.context() as short:
        short.setattr(late_imports, "host_memory", lambda: HostMemory(8 << 30, 300 << 20))
        assert late_imports.read_late_imports(handoff) is None
    script.write_text("other")
    assert late_imports.read_late_imports(handoff) is None
