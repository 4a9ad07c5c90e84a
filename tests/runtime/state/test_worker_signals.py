"""DataLoader workers outlive the stop signals of a scheduler, and still obey their parent."""

import multiprocessing
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest
import torch
from torch.utils.data import DataLoader

from ftrain.comms.host.process_handle import ProcessHandle
from ftrain.runtime.state.data.worker_signals import (
    protect_forked_workers,
    protect_unforked_workers,
)


class Children:
    """Each sample is the exit code of a child that the worker terminated."""

    def __len__(self):
        return 100

    def __getitem__(self, index):
        if index % 2:
            with subprocess.Popen(["sleep", "100"]) as child:
                child.terminate()
            return child.returncode
        if not (pid := os.fork()):
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            os.kill(os.getpid(), signal.SIGTERM)
            os._exit(0)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


@pytest.mark.parametrize(
    "method", ["fork", pytest.param(None, id="default", marks=pytest.mark.slow)]
)
def test_only_the_parent_ends_a_worker(monkeypatch, method):
    handling = torch.utils.data._utils.signal_handling
    name = "_set_worker_signal_handlers"
    monkeypatch.setattr(handling, name, getattr(handling, name))  # undone after the test
    protect_forked_workers()
    protect_unforked_workers()
    before = set(multiprocessing.active_children())
    loader = DataLoader(Children(), batch_size=None, num_workers=1, multiprocessing_context=method)
    batches = iter(loader)
    codes = [next(batches) for _ in range(2)]
    (worker,) = set(multiprocessing.active_children()) - before
    # The worker idles once its prefetched samples are ready.
    while batches._data_queue.qsize() < 2:
        assert worker.is_alive()
    for stop in ("TERM", "USR1", "INT"):
        subprocess.run(["sh", "-c", f"kill -{stop} {worker.pid}"], check=True)
    codes += [next(batches) for _ in range(6)]
    assert codes == [-signal.SIGTERM] * 8
    while batches._data_queue.qsize() < 2:
        assert worker.is_alive()
    worker.terminate()
    worker.join(60)
    assert worker.exitcode == 0


TIMED = """
import sys, time, types
import torch
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.runtime.state.data import worker_signals
if __name__ == "__main__":
    context = types.SimpleNamespace(telemetry_fd=TelemetryPage.create())
    worker_signals.launch_context = worker_signals.launcher = lambda: context
    worker_signals.protect_unforked_workers()
    began_s = time.monotonic()
    list(torch.utils.data.DataLoader(range(2), num_workers=1, multiprocessing_context=sys.argv[1]))
    recorded_ns = TelemetryPage(context.telemetry_fd)[Word.WORKER_START_NS]
    print(recorded_ns / 1e9, time.monotonic() - began_s)
else:
    time.sleep(1)  # stands for slow imports
"""


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_a_worker_that_is_not_forked_records_how_long_its_start_took(tmp_path, method):
    (tmp_path / "train.py").write_text(TIMED)
    shown = subprocess.check_output([sys.executable, "train.py", method], cwd=tmp_path, timeout=120)
    recorded_s, elapsed_s = map(float, shown.split())
    assert recorded_s == 0 if method == "fork" else 1 <= recorded_s <= elapsed_s


SPAWNED = """
import multiprocessing.forkserver, subprocess, sys
import torch, ftrain
if __name__ == "__main__":
    model = torch.nn.Linear(1, 1)
    loader = torch.utils.data.DataLoader(
        range(100), num_workers=1, persistent_workers=True, multiprocessing_context=sys.argv[1]
    )
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step, _ in ftrain.Session(model=model, optimizer=optimizer, data=loader).steps():
        if step == 1:
            (worker,) = multiprocessing.active_children()
            subprocess.run(["sh", "-c", f"kill {worker.pid}"], check=True)
            if server := multiprocessing.forkserver._forkserver._forkserver_pid:
                subprocess.run(["sh", "-c", f"kill {server}"], check=True)
    print("steps", step + 1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_sessions_workers_are_protected_however_they_start_and_end_at_exit(tmp_path, method):
    (tmp_path / "train.py").write_text(SPAWNED)
    done = subprocess.run(
        [sys.executable, "train.py", method],
        cwd=tmp_path,
        env={**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert (done.returncode, done.stdout) == (0, "steps 100\n"), done.stderr


WITHOUT_SESSION = """
import multiprocessing, signal, time
from multiprocessing import forkserver, resource_tracker
import torch
from ftrain.runtime.state.data.worker_signals import protect_unforked_workers

STOPS = signal.SIGTERM, signal.SIGUSR1, signal.SIGINT

def wait_for_signals(name, *words):
    print(*words, flush=True)
    with open(name) as fifo:
        fifo.read()

class Samples(list):
    def __setstate__(self, state):
        wait_for_signals("starting", "the worker is starting")

if __name__ == "__main__":
    for number in STOPS:
        signal.signal(number, lambda *_: None)
    protect_unforked_workers()
    samples = Samples(range(100))
    samples.has_state = True
    batches = iter(torch.utils.data.DataLoader(samples, batch_size=None, num_workers=1))
    helpers = forkserver._forkserver._forkserver_pid, resource_tracker._resource_tracker._pid
    seen = [next(batches) for _ in range(10)]
    wait_for_signals("training", batches._workers[0].pid, *helpers)
    seen += [next(batches) for _ in range(10)]
    child = multiprocessing.Process(target=time.sleep, args=(100,))
    child.start()
    child.terminate()
    child.join()
    print(seen == list(range(20)), child.exitcode, flush=True)
    time.sleep(100)
"""


@pytest.mark.slow
def test_the_fork_server_outlives_signals_to_all_processes_but_not_the_rank(tmp_path):
    def signal_all(fifo):
        for stop in (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT):
            os.killpg(rank.pid, stop)
        (tmp_path / fifo).write_text("")

    (tmp_path / "train.py").write_text(WITHOUT_SESSION)
    os.mkfifo(tmp_path / "starting")
    os.mkfifo(tmp_path / "training")
    with (
        subprocess.Popen(
            [sys.executable, "train.py"],
            cwd=tmp_path,
            env={**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"},
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as rank,
        ExitStack() as stack,
    ):
        try:
            assert rank.stdout.readline() == "the worker is starting\n"
            signal_all("starting")
            pids = [int(word) for word in rank.stdout.readline().split()]
            worker, server, tracker = (stack.enter_context(ProcessHandle(pid)) for pid in pids)
            signal_all("training")
            assert rank.stdout.readline() == f"True {-signal.SIGTERM}\n"
            assert not any(process.wait(0) for process in (worker, server, tracker))
            rank.kill()
            assert all(process.wait(60) for process in (worker, server, tracker))
        finally:
            with suppress(ProcessLookupError):
                os.killpg(rank.pid, signal.SIGKILL)


WITHOUT_MAIN_GUARD = """
import multiprocessing, os, time

if __name__ != "__main__":  # as in a second init_process_group
    print(os.getpid(), flush=True)
    time.sleep(100)

from ftrain.runtime.state.data.worker_signals import protect_unforked_workers

protect_unforked_workers()
multiprocessing.Process().start()
"""


@pytest.mark.slow
def test_a_fork_server_that_hangs_in_the_script_ends_with_the_rank(tmp_path):
    (tmp_path / "train.py").write_text(WITHOUT_MAIN_GUARD)
    command = [sys.executable, "train.py"]
    with subprocess.Popen(
        command, cwd=tmp_path, stdout=subprocess.PIPE, start_new_session=True
    ) as rank:
        try:
            with ProcessHandle(int(rank.stdout.readline())) as server:
                rank.kill()
                assert server.wait(20)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(rank.pid, signal.SIGKILL)
