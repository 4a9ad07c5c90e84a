"""What /proc shows of real processes that release memory, dump core or are stuck."""

import asyncio
import ctypes
import mmap
import os
import signal
import struct
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from launching import wait_for
from slow_exits import SOURCE, is_whole, needs_core_files

from ftrain.checkpoint.formats.frozen_block import LABEL_BYTES
from ftrain.comms.host.syscalls import memfd_create
from ftrain.launch.agent.reaper import Reaper
from ftrain.launch.common.processes import exits
from ftrain.launch.common.processes.exits import (
    ExitProgress,
    all_children,
    exits_by_itself,
    is_dumping_core,
    is_exiting,
)
from ftrain.snapshot.memory import Region, map_fd, map_image, map_lazily

IO_URING_SETUP, IO_URING_REGISTER = 425, 427
DUMPS = f"{SOURCE}\nballast = b'x' * (200 << 20)\nshare_the_cpu(5)\nabort_with_core()"


@contextmanager
def process(source):
    with subprocess.Popen([sys.executable, "-c", source], stdout=subprocess.PIPE) as child:
        try:
            child.stdout.readline()
            yield child
        finally:
            child.kill()


@pytest.mark.slow
def test_releasing_memory_is_progress_but_not_for_ever_and_running_is_none():
    source = f"{SOURCE}\nhold_much_memory()\nshare_the_cpu(5)\nprint(flush=True)\nwhile True: pass"
    with process(source) as child:
        patient, overdue = ExitProgress(60), ExitProgress(0)
        for _ in range(10):
            time.sleep(0.02)
            assert not patient.poll([child.pid])
        child.kill()
        seen = []
        while os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            seen.append((patient.poll([child.pid]), overdue.poll([child.pid])))
            time.sleep(0.005)
        assert (True, False) in seen
        assert not any(late for _, late in seen)


@pytest.mark.parametrize("killed", [False, True])
def test_a_process_that_only_waits_makes_no_progress_until_it_is_gone(killed):
    with process(f"import time; print(flush=True); time.sleep({60 * killed})") as child:
        if killed:
            assert not is_exiting(child.pid)
            child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert is_exiting(child.pid)
        assert exits_by_itself(child.pid) is not killed
        assert child.pid in all_children(os.getpid())
        progress = ExitProgress(60)
        assert [progress.poll([child.pid]) for _ in range(3)] == [False] * 3
        child.wait()
        assert [progress.poll([child.pid]) for _ in range(2)] == [True, False]


def test_a_delay_of_the_observer_is_no_stall(monkeypatch):
    """On a busy host the agent may lose its CPU during a poll, or before it reads the result."""
    now_s = 0.0
    written = 0

    def work(pid):
        nonlocal now_s
        now_s += 10
        return written, 0

    monkeypatch.setattr(exits, "time", SimpleNamespace(monotonic=lambda: now_s))
    monkeypatch.setattr(exits, "is_exiting", lambda pid: True)
    monkeypatch.setattr(exits, "_is_runnable", lambda pid: False)
    monkeypatch.setattr(exits, "_pinned_pages", lambda: 0)
    monkeypatch.setattr(exits, "_work", work)
    progress = ExitProgress(4)
    assert (progress.poll([1]), progress.idle_s) == (False, 0)
    written += 4096
    assert progress.poll([1])
    now_s += 3
    assert progress.idle_s == 0
    assert (progress.poll([1]), progress.idle_s) == (False, 3)


@pytest.mark.exclusive
def test_unpinning_is_progress_without_any_process():
    """io_uring pins its buffers in the same way as the GPU's driver."""
    libc, nbytes = ctypes.CDLL(None), 64 << 20
    ring = libc.syscall(IO_URING_SETUP, 1, ctypes.create_string_buffer(120))
    if ring < 0:
        pytest.skip("this system has no io_uring")
    buffer = mmap.mmap(-1, nbytes)
    vector = struct.pack("PN", ctypes.addressof(ctypes.c_char.from_buffer(buffer)), nbytes)
    try:
        if libc.syscall(IO_URING_REGISTER, ring, 0, vector, 1):
            pytest.skip("the limit on locked memory is too low")
        progress = ExitProgress(60)
        assert not progress.poll([])
    finally:
        os.close(ring)
    wait_for(lambda: progress.poll([]))


@pytest.mark.slow
@needs_core_files
@pytest.mark.usefixtures("no_other_children")
@pytest.mark.parametrize("timeout_s", [60, 0])
def test_a_core_dump_is_cut_off_only_after_its_timeout(tmp_path, monkeypatch, timeout_s):
    monkeypatch.chdir(tmp_path)
    ends, cut = [], []

    async def main():
        reaper = Reaper(stop_timeout_s=timeout_s, on_core_cut=cut.append)
        command = [sys.executable, "-c", DUMPS]
        pid = reaper.start_program(command, ends.append, environment=os.environ, output=2)
        while not (
            is_dumping_core(pid) and any(f.stat().st_size > 1e6 for f in tmp_path.iterdir())
        ):
            assert not ends
            await asyncio.sleep(0.001)
        reaper.kill(pid)
        assert await reaper.kill_all()
        return pid

    pid = asyncio.run(main())
    (core,) = tmp_path.iterdir()
    whole = is_whole(core)
    core.unlink()
    assert os.WTERMSIG(ends[0]) == (signal.SIGABRT if timeout_s else signal.SIGKILL)
    assert (whole, cut) == ((True, []) if timeout_s else (False, [pid]))


def dumped_bytes(view):
    """How much of a view lies in mappings that the kernel would write to a core file."""
    start = np.frombuffer(view, np.uint8).ctypes.data
    dumped = 0
    for words in map(str.split, Path("/proc/self/smaps").read_text().splitlines()):
        if not words[0].endswith(":"):
            low, high = (int(word, 16) for word in words[0].split("-"))
        elif words[0] == "VmFlags:" and "dd" not in words:
            dumped += max(0, min(high, start + view.nbytes) - max(low, start))
    return dumped


def test_no_kind_of_snapshot_memory_goes_into_a_core_file():
    nbytes = 1 << 20
    slot, block_fd = Region.create("slot", nbytes), memfd_create("block")
    try:
        os.ftruncate(block_fd, LABEL_BYTES + nbytes)
        views = [slot.view, map_fd(slot.fd, nbytes, writable=False), map_lazily(nbytes)]
        views += [map_image(slot.fd, nbytes, block_fd, keep_block=keep) for keep in (False, True)]
        assert [dumped_bytes(view) for view in views] == [0] * 5
        assert dumped_bytes(memoryview(mmap.mmap(-1, nbytes))) == nbytes
        del views
    finally:
        slot.close()
        os.close(block_fd)
