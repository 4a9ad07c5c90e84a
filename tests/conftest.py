"""A test that leaves a process, thread, socket or memory file behind fails.

Mark a test ``@pytest.mark.may_leak("why")`` where that can't be helped. That excuses no thread,
because it would run beside all later tests of the same process.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import platform
import signal
import threading
import time
import uuid
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, suppress
from multiprocessing import forkserver
from pathlib import Path
from typing import TYPE_CHECKING
from unittest import mock

import pytest

if TYPE_CHECKING:
    from s3_server import S3Server

# Inherited by whatever a test starts, so that processes whose parent is gone are found as well.
SESSION_VARIABLE = "PYTEST_OF_FTRAIN_SESSION"  # FTRAIN_… is not handed down
SESSION = f"{os.getpid()}-{uuid.uuid4()}"
os.environ[SESSION_VARIABLE] = SESSION

# Trackers contact nobody, also when a trainer finds them installed and starts them by itself.
os.environ.update(
    WANDB_MODE="offline", WANDB_ERROR_REPORTING="false", MLFLOW_DISABLE_TELEMETRY="true"
)

# OpenMP threads would spin after each operation, on cores that other processes are waiting for.
os.environ.setdefault("OMP_WAIT_POLICY", "passive")

# The first progress bar would start a thread that never ends. Libraries show bars unasked.
with suppress(ModuleNotFoundError):
    import tqdm

    tqdm.tqdm.monitor_interval = 0

# Loaders in pytest's own process fork their workers. That is quick, and needs no pickling.
# The scripts that tests launch keep Python's default, forkserver, unless they choose otherwise.
multiprocessing.set_start_method("fork", force=True)

GRACE_S = 2.0  # a killed process takes a moment to go

# A shell starts background commands with SIGINT ignored, and child processes inherit that. The
# tests that press Ctrl-C need children that receive it.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# The same goes for SIGQUIT, and under nohup for SIGHUP. A handler, unlike SIG_IGN, ends at an exec.
for _number in (signal.SIGQUIT, signal.SIGHUP):
    if signal.getsignal(_number) is signal.SIG_IGN:
        signal.signal(_number, lambda *_: None)


def pytest_configure(config: pytest.Config) -> None:
    """Declare the opt-out, and have the tests' processes start warm (warm_start/README.md)."""
    folder = str(Path(__file__).with_name("warm_start"))  # it also counts launches
    others = [path for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    os.environ["PYTHONPATH"] = os.pathsep.join(dict.fromkeys([folder, *others]))
    if platform.machine() == "x86_64" and not os.environ.get("COLD_START"):
        _start_warm()
    config.addinivalue_line("markers", "may_leak(why): may leave anything but a thread behind")


def _start_warm() -> None:
    from ftrain.launch.worker.fork_server import PRELOADED

    libraries = " ".join(name for name in PRELOADED if not name.startswith("ftrain"))
    os.environ.update(WARM_START_PATH=os.environ["PYTHONPATH"], WARM_START_LIBRARIES=libraries)


@pytest.fixture(scope="session")
def warm_imports() -> Callable[..., AbstractContextManager[object]]:
    """``with warm_imports("lightning"):`` scripts and fork servers also begin with these."""

    def also(*modules: str) -> AbstractContextManager[object]:
        layers = f"{os.environ.get('WARM_START_LIBRARIES')};{' '.join(modules)}"
        # The same in all tests, because each combination of such variables has its own images.
        variables = (
            {"DS_ACCELERATOR": "cpu", "HF_HUB_OFFLINE": "1"} if "deepspeed" in modules else {}
        )
        return mock.patch.dict(os.environ, variables, WARM_START_LIBRARIES=layers)

    return also


@pytest.fixture(autouse=True)
def failed_features() -> Iterator[set[str]]:
    """An optional feature that turns itself off fails the test, unless the test removes it here."""
    from ftrain.runtime.base.patching import switches

    yield switches.failed
    failed = sorted(switches.failed)
    switches.failed.clear()
    switches.disable(())
    assert not failed, "see the warning in stderr"


@pytest.fixture(autouse=True)
def no_earlier_session() -> None:
    """A process remembers that it has had a Session, which must not affect the next test."""
    from ftrain.runtime.base.rank_process import mark_session

    mark_session(False)


@pytest.fixture
def cold_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests of importing and starting: every process imports its modules itself."""
    monkeypatch.delenv("WARM_START_PATH", raising=False)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """What is imported and collected stays: the collector need not look at it again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def _parent(pid: int) -> int:
    """The parent's pid; 0 for a process that has ended."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(errors="replace")  # a name is any bytes
    except FileNotFoundError, ProcessLookupError:
        return 0
    state, parent = stat.rpartition(")")[2].split()[:2]
    return 0 if state in "ZX" else int(parent)


def _is_ours(pid: int) -> bool:
    """Whether a process was started, directly or not, by this test session."""
    try:
        environment = Path(f"/proc/{pid}/environ").read_bytes()
        command = Path(f"/proc/{pid}/cmdline").read_bytes()
    except FileNotFoundError, ProcessLookupError, PermissionError:
        return False
    if b"multiprocessing.resource_tracker" in command:  # one per process, by design
        return False
    return f"{SESSION_VARIABLE}={SESSION}".encode() in environment.split(b"\0")


def _is_foreign(pid: int) -> bool:
    """Whether a process has an environment, which it lacks during an exec, and not ours."""
    try:
        environment = Path(f"/proc/{pid}/environ").read_bytes()
    except FileNotFoundError, ProcessLookupError, PermissionError:
        return False
    return bool(environment) and SESSION.encode() not in environment


def _listed() -> set[tuple[str, int]]:
    """Names in /proc, with inodes: a pid that is used again has another one."""
    with os.scandir("/proc") as entries:
        return {(entry.name, entry.inode()) for entry in entries}


_FOREIGN = _listed()  # known not to be ours, and so not read twice for every test


def processes() -> set[str]:
    """Living processes of this session besides pytest itself."""
    found = set()
    for entry, inode in _listed() - _FOREIGN:
        if not entry.isdigit() or int(entry) == os.getpid():
            continue
        parent = _parent(int(entry))
        if parent and parent != os.getpid() and _is_foreign(int(entry)):
            _FOREIGN.add((entry, inode))
        elif parent and (parent == os.getpid() or _is_ours(int(entry))):
            try:
                command = Path(f"/proc/{entry}/cmdline").read_bytes().replace(b"\0", b" ")
            except FileNotFoundError, ProcessLookupError:
                continue
            if int(entry) == forkserver._forkserver._forkserver_pid:  # type: ignore[attr-defined]
                continue  # one per process, by design; started again when it ended
            if b"multiprocessing.resource_tracker" not in command:
                found.add(f"process {entry}: {command.decode(errors='replace').strip()[:200]}")
    return found


def threads() -> set[str]:
    """Living Python threads besides the main one."""
    return {
        f"thread {thread.name} ({thread.ident})"
        for thread in threading.enumerate()
        if thread is not threading.main_thread()
    }


def descriptors() -> set[str]:
    """Open sockets, process descriptors and memory files."""
    found = set()
    for fd in os.listdir("/proc/self/fd"):
        try:
            target = os.readlink(f"/proc/self/fd/{fd}")
        except FileNotFoundError:  # the listing's own
            continue
        if target.startswith(("socket:", "/memfd:", "anon_inode:[pidfd]", "/dev/shm/")):
            found.add(f"descriptor {fd}: {target}")
    return found


def mappings() -> set[str]:
    """Mapped memory files."""
    with open("/proc/self/maps", errors="replace") as maps:
        return {f"mapping {line.strip()}" for line in maps if "/memfd:" in line}


KINDS: tuple[Callable[[], set[str]], ...] = (processes, threads, descriptors, mappings)


def _inventory() -> set[str]:
    found = set().union(*(kind() for kind in KINDS))
    return {one for one in found if "/memfd:obstore" not in one}  # a library, loaded once


def _leaked(inventory: Callable[[], set[str]], before: set[str]) -> set[str]:
    """What is there now and was not before, after garbage collection and a grace period."""
    if not inventory() - before:
        return set()
    gc.collect()
    deadline = time.monotonic() + GRACE_S
    while (leaked := inventory() - before) and time.monotonic() < deadline:
        time.sleep(0.02)
    return leaked


@pytest.fixture(autouse=True)
def no_leaks(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail the test that leaves something behind; set up first, so torn down last."""
    before = _inventory()
    yield
    may_leak = request.node.get_closest_marker("may_leak") is not None
    leaked = _leaked(threads if may_leak else _inventory, before)
    for leak in leaked:
        if leak.startswith("process "):  # not to disturb the tests that follow
            try:
                os.kill(int(leak.split()[1].rstrip(":")), signal.SIGKILL)
            except ProcessLookupError:
                pass
    if leaked:
        pytest.fail("left behind: " + "; ".join(sorted(leaked)), pytrace=False)


@pytest.fixture(scope="module")
def no_other_children() -> None:
    """For tests that run a Reaper in this process: it kills every child that it does not know."""
    from forked_script import stop_helper_processes

    stop_helper_processes()


@pytest.fixture
def s3_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    """The environment that an S3 client of the test server needs."""
    from s3_server import ENVIRONMENT

    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def s3(tmp_path: Path, s3_credentials: None) -> Iterator[S3Server]:
    """An S3 server with a bucket called ``bucket``, and its credentials in the environment."""
    from s3_server import S3Server

    (tmp_path / "served" / "bucket").mkdir(parents=True)
    server = S3Server(tmp_path / "served")
    server.start()
    yield server
    server.kill()


@pytest.fixture
def conditional_s3(tmp_path: Path, s3_credentials: None) -> Iterator[S3Server]:
    """Like ``s3``, but its objects are not files, and it checks no signatures."""
    from s3_server import ConditionalS3Server

    server = ConditionalS3Server(tmp_path / "served")
    server.start()
    yield server
    server.kill()
