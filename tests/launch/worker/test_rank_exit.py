"""How a forked rank ends: its files against those of plain python, and errors behind wrappers."""

import gzip
import lzma
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from serving import Serving

from ftrain.launch.worker.rank_main import read_error_file

pytestmark = [
    pytest.mark.slow,
    pytest.mark.may_leak("a server has a copy of itself ready, a new one after each fork"),
]

FILES = """
import atexit, csv, ctypes, gzip, lzma, os, socket, sys, tempfile, threading, zipfile
os.chdir(os.environ["OUT"])
text = open("text", "w"); text.write("a")
atexit.register(text.write, "b")
table = csv.writer(open("csv", "w")); table.writerow([1, 2])
packed = gzip.open("gz", "wt"); packed.write("c")
xz = lzma.open("xz", "wt"); xz.write("d")
archive = zipfile.ZipFile("zip", "w"); archive.writestr("in", "e")
scratch = tempfile.NamedTemporaryFile(dir=".")
ctypes.CDLL(None).printf(b"from C")
ends = socket.socketpair()
threading.Thread(target=ends[0].makefile("rw").read, daemon=True).start()
"""


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    place = tmp_path_factory.mktemp("server")
    (place / "train.py").write_text("")
    server = Serving(["train.py"], cwd=place)

    def run(script, folder, **environment):
        (place / "train.py").write_text(script)
        return server.fork(folder, environment=environment)[0]

    yield run
    server.close()


def contents(folder):
    unpack = {
        "gz": lambda path: gzip.decompress(path.read_bytes()),
        "xz": lambda path: lzma.decompress(path.read_bytes()),
        "zip": lambda path: zipfile.Path(path, "in").read_bytes(),
    }
    return {path.name: unpack.get(path.name, Path.read_bytes)(path) for path in folder.iterdir()}


@pytest.mark.parametrize("end", ["", "sys.exit(3)", "1 / 0"])
def test_open_files_end_as_under_python(run, tmp_path, end):
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    ours.mkdir(), theirs.mkdir()
    rank = run(FILES + end, tmp_path, OUT=str(ours))
    command = [sys.executable, "-c", FILES + end]
    plain = subprocess.run(command, env={"OUT": theirs}, capture_output=True, check=False)
    assert rank.wait() == plain.returncode
    assert (rank.out, rank.err) == (plain.stdout.decode(), "")
    assert contents(ours) == contents(theirs)


def test_the_scripts_finalizers_run_and_a_failed_flush_is_reported(run, tmp_path):
    script = "class A:\n def __del__(self): print('end')\na = A()\n"
    rank = run(script + "f = open('/dev/full', 'w'); f.write('x')", tmp_path)
    assert (rank.wait(), rank.out) == (0, "end\n")
    assert rank.err.count("closing '/dev/full' at exit failed") == 1


NATIVE = """
import ctypes, os, sys, threading, time, torch
os.chdir(os.environ["OUT"])
def archive(name):  # only its destructor writes the archive's index
    writer = torch._C.PyTorchFileWriter(name)
    writer.write_record("in", b"e", 1)
    return writer
class Callback:
    writer = None
in_global, callback, cycle = archive("global"), Callback(), [archive("cycle")]
callback.writer = archive("held")
cycle.append(cycle)
__import__("unittest").writer = archive("in_preloaded_module")
libc = ctypes.CDLL(None)
libc.strdup.restype = ctypes.c_void_p
libc["__cxa_atexit"](libc.puts, ctypes.c_void_p(libc.strdup(b"C handler")), None)
libc["__cxa_atexit"](libc.perror, ctypes.c_void_p(libc.strdup(b"C error")), None)
"""
HELD = """
def hold(callback): time.sleep(600)
threading.Thread(target=hold, args=[callback], daemon=True).start()
"""
ARCHIVES = {"global", "cycle", "held", "in_preloaded_module"}


def whole_archives(folder):
    return {name for name in ARCHIVES if zipfile.is_zipfile(folder / name)}


@pytest.mark.parametrize("end", ["", "sys.exit(0)", HELD], ids=["returns", "exits", "held"])
def test_native_finalizers_run_once_after_a_script_that_ends_well(run, tmp_path, end):
    rank = run(NATIVE + end, tmp_path, OUT=str(tmp_path))
    assert (rank.wait(), rank.out) == (0, "C handler\n")
    assert [line.partition(":")[0] for line in rank.err.splitlines()] == ["C error"]
    assert whole_archives(tmp_path) == ARCHIVES


WATCHDOG = """
import os, sys, threading, time, torch
def watch(leave=os._exit, modules=sys.modules):
    try:
        while True:
            time.sleep(0), modules["torch"], sys.stderr.flush()
    except Exception:
        leave(3)
threading.Thread(target=watch, daemon=True).start()
"""


def test_a_daemon_thread_is_stopped_before_its_modules_are_emptied(run, tmp_path):
    rank = run(WATCHDOG, tmp_path)
    assert (rank.wait(), rank.err) == (0, "")


@pytest.mark.parametrize("end", ["sys.exit(1)", "1 / 0"])
def test_a_failed_rank_runs_no_native_finalizers(run, tmp_path, end):
    rank = run(NATIVE + end, tmp_path, OUT=str(tmp_path))
    assert (rank.wait(), rank.out, whole_archives(tmp_path)) == (1, "", set())


@pytest.mark.parametrize(
    "wrap",
    [
        "sys.stdout = io.TextIOWrapper(sys.stdout.detach()); print('a')",
        "print('a'); sys.stdout = open('/dev/null', 'w')",
        "print('a'); sys.stdout = type('Tee', (), {'flush': open('/dev/null', 'w').flush})()",
    ],
)
def test_a_replaced_stdout_does_not_fail_the_exit(run, tmp_path, wrap):
    rank = run(f"import io, sys; {wrap}", tmp_path)
    assert (rank.wait(), rank.out, rank.err) == (0, "a\n", "")


def test_an_error_that_ftrain_cannot_describe_is_in_the_log(run, tmp_path):
    script = """
import io, sys, traceback
sys.stderr, traceback.format_exception, traceback.TracebackException = io.StringIO(), None, None
raise KeyError("the script's")
"""
    rank = run(script, tmp_path)
    assert rank.wait() == 1
    assert """KeyError: "the script's\"""" in rank.err
    assert "TypeError: 'NoneType' object is not callable" in rank.err


WRAPPERS = {
    "exit": "try: main()\nexcept Exception: sys.exit(1)",
    "from": "try: main()\nexcept Exception as e: raise KeyError('x') from e",
    "group": "try: main()\nexcept Exception as e: kept = e\nraise ExceptionGroup('x', [kept])",
    "hydra": "import hydra\nhydra.main()(main)()",
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize(
    ("error", "kind", "step"),
    [
        ("SessionError('why')", "usage", -1),
        ("RestoreError('why')", "restore", -1),
        ("SuspectError('why', 7)", "loss", 7),
        ("RuntimeError('why: Connection closed by peer')", "exception", -1),
    ],
)
def test_errors_are_found_behind_wrappers(run, tmp_path, wrapper, error, kind, step):
    script = f"""
import sys, ftrain.runtime.session
from ftrain.comms.errors import *
ftrain.runtime.session.linger = lambda error: print("lingers for", error)
def main(config=None): raise {error}
"""
    rank = run(script + WRAPPERS[wrapper], tmp_path)
    assert rank.wait() == 1
    found = read_error_file(rank.error_file)
    assert (found.kind, found.step) == (kind, step)
    assert "why" in found.line
    assert "lingers for why" in rank.out


@pytest.mark.parametrize(
    "later",
    ["RestoreError('damaged') from None", "RuntimeError('Connection closed by peer')", "error"],
)
def test_a_cuda_error_is_the_cause_of_whatever_follows_it(run, tmp_path, later):
    script = f"""
from ftrain.comms.errors import *
try: raise RuntimeError("CUDA error: misaligned address")
except RuntimeError as error:
    error.add_note("in layer 3")
    raise {later}
"""
    rank = run(script, tmp_path)
    assert rank.wait() == 1
    found = read_error_file(rank.error_file)
    assert (found.kind, found.line) == ("exception", "RuntimeError: CUDA error: misaligned address")


@pytest.mark.parametrize(("code", "kind"), [(1, "usage"), (0, "exception")])
def test_an_error_that_main_turns_into_its_return_value(run, tmp_path, code, kind):
    script = f"""
import sys, ftrain
def main():
    try: ftrain.Session(model=1, optimizer=2)
    except Exception: return {code}
sys.exit(main())
"""
    rank = run(script, tmp_path, WORLD_SIZE="1")
    assert rank.wait() == code
    assert read_error_file(rank.error_file).kind == kind


def test_the_scripts_error_is_reported_although_its_trainer_has_shut_down(run, tmp_path):
    script = """
import torch, ftrain
from ftrain.runtime.session import driven
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=2, config=["checkpoint=off"])
for _ in session.steps():
    driven(session).skips.batches_of = lambda step: None.count
    raise ValueError("mine")
"""
    rank = run(script, tmp_path, WORLD_SIZE="1")
    assert rank.wait() == 1
    assert read_error_file(rank.error_file).line == "ValueError: mine"
