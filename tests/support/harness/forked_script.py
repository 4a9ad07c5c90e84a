"""Python run in processes that are forked from one in which much is imported already."""

from __future__ import annotations

import atexit
import gc
import multiprocessing
import os
import runpy
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from multiprocessing import forkserver, resource_tracker
from multiprocessing.connection import Connection
from pathlib import Path
from subprocess import CompletedProcess

import pytest
from launch_checks import check_features

from ftrain.launch.worker.fork_server import PRELOADED
from ftrain.runtime.extensions import optional

FORKED = multiprocessing.get_context("forkserver")
# With what ZeRO imports when an engine is created, which takes each rank two seconds.
DEEPSPEED = ("deepspeed", "deepspeed.runtime.zero.muon.muon_optimizer", "deepspeed_operators")
_ALSO = (
    "pytest",
    *optional.feature_modules(),
    optional.REPLICA_GROUPS,
    optional.PIPELINES,
    "ftrain.launch.worker.fork_server",
    "ftrain.comms.fleet.collectives",
    "ftrain.runtime.dcp",
    "torch.distributed.checkpoint.state_dict",
)


@cache
def _warm() -> None:
    """Start the server that most tests can share, once: importing takes it seconds."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("OMP_NUM_THREADS", "1")
        FORKED.set_forkserver_preload([*PRELOADED, *_ALSO])
        forkserver.ensure_running()


def _stop() -> None:
    forkserver._forkserver._stop()  # type: ignore[attr-defined]  # by itself only at the end
    _warm.cache_clear()


def stop_helper_processes() -> None:
    """Stop multiprocessing's fork server and resource tracker. They restart on demand."""
    _stop()
    resource_tracker._resource_tracker._stop()


@contextmanager
def imported(*modules: str, **environment: str) -> Iterator[None]:
    """While this lasts, processes of FORKED begin with these modules, which take seconds to import,
    and with this environment; without any, with what ranks have imported."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {"OMP_NUM_THREADS": "1", **environment}.items():
            patch.setenv(name, value)
        if not modules:
            _warm()
            yield
            return
        _stop()
        FORKED.set_forkserver_preload(["pytest", *modules])
        forkserver.ensure_running()
        try:
            yield
        finally:
            _stop()


class Forked:
    """``python COMMAND`` as a Popen with pipes of text for input and output, but begun at once."""

    def __init__(self, *command: str) -> None:
        _warm()
        (their_in, own_in), (own_out, their_out) = os.pipe(), os.pipe()
        streams = [Connection(fd) for fd in (their_in, their_out, os.dup(2))]
        self._process = FORKED.Process(target=_piped, args=(list(command), streams), daemon=True)
        self._process.start()
        for stream in streams:
            stream.close()
        self.stdin, self.stdout = os.fdopen(own_in, "w"), os.fdopen(own_out)
        self.pid, self.kill = self._process.pid, self._process.kill

    def poll(self) -> int | None:
        return self._process.exitcode

    def wait(self, timeout_s: float | None = None) -> int:
        self._process.join(timeout_s)
        code = self.poll()
        assert code is not None, f"it has not ended in {timeout_s} s"
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)


def _piped(command: list[str], streams: list[Connection]) -> None:
    for number, stream in enumerate(streams):
        os.dup2(stream.fileno(), number)
        stream.close()
    sys.stdin = os.fdopen(0, closefd=False)
    _interpret(command)


def python(folder: Path, *command: str, timeout_s: float = 100) -> CompletedProcess[str]:
    """``python COMMAND`` in a folder, without the seconds that its imports take."""
    process = FORKED.Process(target=_script, args=(list(command), folder))
    process.start()
    process.join(timeout_s)
    if process.exitcode is None:
        process.kill()
        raise TimeoutError((folder / ".stderr").read_text())
    said = [(folder / name).read_text() for name in (".stdout", ".stderr")]
    check_features(said[1])
    return CompletedProcess(list(command), process.exitcode, *said)


def _script(command: list[str], folder: Path) -> None:
    for number, name in ((1, ".stdout"), (2, ".stderr")):
        fd = os.open(folder / name, os.O_WRONLY | os.O_TRUNC | os.O_CREAT, 0o644)
        os.dup2(fd, number)
        os.close(fd)
    os.chdir(folder)
    sys.path.insert(0, str(folder))
    _interpret(command)


def _interpret(command: list[str]) -> None:
    """Begins and ends as an interpreter does."""
    gc.freeze()  # else the first collection copies all pages of what is imported
    sys.argv = command
    code = 0
    try:
        runpy.run_path(command[0], run_name="__main__")
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:  # the root of a process
        sys.excepthook(*sys.exc_info())
        code = 1
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def run(command: list[str], environment: dict[str, str], log: Path, fresh: bool = False) -> None:
    """As ``python COMMAND`` with this environment besides the one that is there; ``fresh``: in an
    interpreter of its own."""
    fd = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    os.dup2(fd, 1)
    os.dup2(fd, 2)
    os.close(fd)
    os.chdir(log.parent)
    os.environ.update(environment)
    if fresh:
        os.execv(sys.executable, [sys.executable, *command])
    sys.argv = command
    runpy.run_path(command[0], run_name="__main__")
