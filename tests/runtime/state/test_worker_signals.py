"""DataLoader workers outlive the stop signals of a scheduler, and still obey their parent."""

import multiprocessing
import os
import signal
import subprocess
import sys

import pytest
import torch
from torch.utils.data import DataLoader

from ftrain.runtime.state.data.worker_signals import protect_forked_workers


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


def test_only_the_parent_ends_a_worker(monkeypatch):
    handling = torch.utils.data._utils.signal_handling
    name = "_set_worker_signal_handlers"
    monkeypatch.setattr(handling, name, getattr(handling, name))  # undone after the test
    protect_forked_workers()
    before = set(multiprocessing.active_children())
    batches = iter(DataLoader(Children(), batch_size=None, num_workers=1))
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


SPAWNED = """
import multiprocessing, subprocess, sys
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
    print("steps", step + 1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("method", ["spawn", pytest.param("forkserver", marks=pytest.mark.soak)])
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
