"""The fork server preloads what ranks have imported late, unless that could change the result."""

import json
import os
import signal
import threading

import forked_script
import pytest
from launching import launched, rows, wait_for
from test_preloading import warm, write  # noqa: F401

from ftrain.comms.environment import changed_variables, environment_snapshot, watch_environment
from ftrain.comms.files.handoff import Handoff
from ftrain.comms.host.host_memory import HostMemory
from ftrain.launch.worker import late_imports
from ftrain.launch.worker.import_recorder import NO_MATCH, ImportRecorder
from ftrain.recovery.injection.coordinator_hold import hold_node
from ftrain.recovery.node_file import node_file_path, read_node_file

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
    print(json.dumps([loaded, skipped]), flush=True)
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
    loaded, skipped = json.loads(done.stdout)
    assert ("library" in loaded) == (not problem)
    assert skipped.get("library", "").startswith(problem)
    assert "early" in loaded
    assert ("later" in loaded) == (case != "dtype")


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
    assert recorder.own_files == [str(tmp_path / "late_own.py")]
    assert len(caught.traceback) == 1  # no frame of the recorder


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


LIBRARIES = {
    # With another PYTHONPATH, the launch would start cold.
    "paths.py": "import os, sys; sys.path.append(os.path.abspath('site-packages'))",
    "@slow.py": """
        import os, time
        end_s = time.thread_time() + 0.15
        while time.thread_time() < end_s:
            pass
        del end_s
        importer = {os.getpid()}  # a set's items are not compared
    """,
    "@by_rank.py": "import os; rank = os.environ['RANK']",
}
SCRIPT = """
import json, os, time
import torch, torch.distributed as dist
import ftrain

def main():
    dist.init_process_group("gloo")
    import by_rank
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6)
    for index, _ in enumerate(session.steps()):
        import slow
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if index == 0:
            row = {"rank": dist.get_rank(), "seen": int(by_rank.rank)}
            with open("rows", "a") as file:
                file.write(json.dumps(row | {"early": os.getpid() not in slow.importer}) + "\\n")
        time.sleep(0.1)

main()
"""


@pytest.mark.end_to_end
def test_restart_and_spare_inherit_an_import_of_the_first_step(tmp_path):
    write(tmp_path, LIBRARIES)
    tokens = "--local-nodes=2", "--spares=1", "launch.preload=[paths]"
    with launched(tmp_path, SCRIPT, *tokens) as job:
        text = "each restart repeats `import by_rank`, because it reads RANK"
        wait_for(lambda: sum(text in event["text"] for event in job.events("info")) == 3, 120)
        wait_for(lambda: text in job.shown)
        assert job.shown.count(text) == 1
        before = len(rows(tmp_path / "rows"))
        hold_node(job.run_dir, 1, 600)  # if it is back before the ranks restart, it keeps its place
        os.kill(read_node_file(node_file_path(job.run_dir, 1)).agent_pid, signal.SIGKILL)
        wait_for(lambda: len(rows(tmp_path / "rows")) >= before + 2)
        assert "the fork server ended" not in job.shown
    found = rows(tmp_path / "rows")
    assert [row["early"] for row in found[:2] + found[-2:]] == [False, False, True, True]
    assert all(row["rank"] == row["seen"] for row in found)


BLOCKS_FIRST_TRIAL = """
        if os.getsid(0) != os.getpid() and not os.path.exists("tried"):  # not in a rank
            open("tried", "w").close()
            time.sleep(600)
"""


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_restart_interrupts_the_trials_which_continue_afterwards(tmp_path):
    write(tmp_path, LIBRARIES | {"@slow.py": LIBRARIES["@slow.py"].rstrip() + BLOCKS_FIRST_TRIAL})

    def restart():
        before = len(rows(tmp_path / "rows"))
        os.kill(read_node_file(node_file_path(job.run_dir, 0)).ranks[0].pid, signal.SIGKILL)
        wait_for(lambda: len(rows(tmp_path / "rows")) > before, 120)

    with launched(tmp_path, SCRIPT, "--nproc-per-node=1", "launch.preload=[paths]") as job:
        wait_for((tmp_path / "tried").exists, 120)
        restart()
        wait_for(lambda: "each restart repeats `import by_rank`" in job.shown, 120)
        restart()
    # A trial that the restart had waited for would have timed out, and refused the import.
    assert rows(tmp_path / "rows")[-1]["early"], job.shown
