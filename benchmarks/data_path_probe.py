"""Samples a process's CPU time by thread and under the GIL, and shows it a host with 64 cores.

Each thread gets SIGPROF by its own CPU clock, so a wait for a core does not count. Each
sample stands for that thread's CPU time since its last one.
``python data_path_probe.py FOLDER --fd N`` runs a snapshot manager that way.
"""

from __future__ import annotations

import ctypes
import os
import re
import signal
import subprocess
import sys
import threading
import time
from array import array
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from ftrain.snapshot import lanes, manager
from ftrain.snapshot.parity.frozen_digests import FrozenDigests

CORES = 64
TRAINING_CORES = 16  # that ranks and data loaders keep busy
_COUNTERS = 1 << 16  # nanoseconds; the first is the GIL's, the others are threads'
_SOURCE = f"""
#define _GNU_SOURCE
#include <signal.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int PyGILState_Check(void);
static long *counts;
static __thread long last __attribute__((tls_model("initial-exec")));
static void sample(int number) {{
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    long *own = counts + 1 + syscall(SYS_gettid) % {_COUNTERS - 1};
    long passed = now.tv_sec * 1000000000 + now.tv_nsec - last;
    last += passed;
    *own += passed;
    __sync_fetch_and_add(counts, passed * PyGILState_Check());
}}
void start(int fd) {{
    struct sigaction action = {{.sa_handler = sample, .sa_flags = SA_RESTART}};
    counts = mmap(0, 8 * {_COUNTERS}, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    sigaction(SIGPROF, &action, 0);
}}
void sample_thread(void) {{
    struct sigevent event = {{.sigev_notify = SIGEV_THREAD_ID, .sigev_signo = SIGPROF}};
    struct itimerspec every_tick = {{{{0, 1000}}, {{0, 1000}}}};
    timer_t timer;
    event._sigev_un._tid = syscall(SYS_gettid);
    timer_create(CLOCK_THREAD_CPUTIME_ID, &event, &timer);
    timer_settime(timer, 0, &every_tick, 0);
}}
"""


@dataclass(slots=True)
class Cost:
    """What one process took."""

    cpu_s: float = 0.0
    thread_s: float = 0.0  # of the busiest
    gil_s: float = 0.0
    link_bytes: int = 0  # sent or received, whichever is more


def build(folder: Path) -> None:
    """Compile the signal handler."""
    command = ["cc", "-shared", "-fPIC", "-O", "-xc", "-", "-lrt", "-o", str(folder / "probe.so")]
    subprocess.run(command, input=_SOURCE, text=True, check=True)


@contextmanager
def probed(folder: Path) -> Iterator[None]:
    """Sample this process."""
    affinity, os.sched_getaffinity = os.sched_getaffinity, lambda pid: set(range(CORES))
    lanes.usable_cores = lambda: CORES
    lanes._others_busy_s = lambda: TRAINING_CORES * time.monotonic()
    with (folder / f"{os.getpid()}.samples").open("w+b") as file:
        file.truncate(8 * _COUNTERS)
        (probe := ctypes.CDLL(str(folder / "probe.so"))).start(file.fileno())
    run = threading.Thread.run
    threading.Thread.run = lambda thread: (probe.sample_thread(), run(thread))
    probe.sample_thread()
    try:
        yield
    finally:
        signal.signal(signal.SIGPROF, signal.SIG_IGN)
        os.sched_getaffinity = affinity


@contextmanager
def measured(folder: Path, pids: Sequence[int]) -> Iterator[list[Cost]]:
    """The list is filled in after the block, with a cost for each of these probed processes."""
    costs: list[Cost] = []
    traffic = _traffic()
    before = [_samples(folder, pid) for pid in pids]
    yield costs
    after = [_samples(folder, pid) for pid in pids]
    moved = _traffic() - traffic
    for pid, (old_s, old), (new_s, new) in zip(pids, before, after, strict=True):
        gil, *threads = (b - a for a, b in zip(old, new, strict=True))
        each_s = (new_s - old_s) / max(1, sum(threads))
        nbytes = max(sum(n for key, n in moved.items() if key[:2] == (pid, way)) for way in _WAYS)
        costs.append(Cost(new_s - old_s, max(threads) * each_s, gil * each_s, nbytes))


def _samples(folder: Path, pid: int) -> tuple[float, array[int]]:
    cpu_s = time.clock_gettime(~pid << 3 | 2)  # the process's CPU clock
    return cpu_s, array("q", (folder / f"{pid}.samples").read_bytes())


_WAYS = "bytes_acked", "bytes_received"


def _traffic() -> Counter[tuple[int, str, str, str]]:
    """The kernel's counts for the open connections between two processes."""
    text = subprocess.run(["ss", "-tinpHO"], capture_output=True, text=True, check=True).stdout
    rows = re.findall(r"^\S+ +\d+ +\d+ +(\S+) +(\S+) +users:.*?pid=(\d+)(.*)", text, re.MULTILINE)
    owners = {(own, peer): pid for own, peer, pid, _ in rows}
    return Counter(
        {
            (int(pid), way, own, peer): int(count)
            for own, peer, pid, rest in rows
            for way, count in re.findall(rf"({'|'.join(_WAYS)}):(\d+)", rest)
            if owners.get((peer, own)) != pid
        }
    )


async def _nothing_frozen(*_: object) -> bytes:
    return b""


if __name__ == "__main__":
    FrozenDigests.of_chunk = _nothing_frozen  # the shared block stands for state that changes
    with probed(Path(sys.argv[1])):
        manager.main(sys.argv[2:])
