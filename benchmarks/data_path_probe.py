"""Samples a process's CPU time by thread and under the GIL, and shows it a host with 64 cores.

The kernel sends SIGPROF to the thread that is running, so a wait for a core does not count.
``python data_path_probe.py FOLDER --fd N`` runs a snapshot manager that way.
"""

from __future__ import annotations

import ctypes
import os
import re
import signal
import subprocess
import sys
import time
from array import array
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from ftrain.snapshot import lanes, manager

CORES = 64
TRAINING_CORES = 16  # that ranks and data loaders keep busy
_COUNTERS = 1 << 16  # the first is the GIL's, the others are threads'
_SOURCE = f"""
#define _GNU_SOURCE
#include <signal.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>
int PyGILState_Check(void);
static unsigned *counts;
static void sample(int number) {{
    __sync_fetch_and_add(counts, PyGILState_Check());
    counts[1 + syscall(SYS_gettid) % {_COUNTERS - 1}]++;
}}
void start(int fd) {{
    struct sigaction action = {{.sa_handler = sample, .sa_flags = SA_RESTART}};
    counts = mmap(0, 4 * {_COUNTERS}, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    sigaction(SIGPROF, &action, 0);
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
    command = ["cc", "-shared", "-fPIC", "-O", "-xc", "-", "-o", str(folder / "probe.so")]
    subprocess.run(command, input=_SOURCE, text=True, check=True)


@contextmanager
def probed(folder: Path) -> Iterator[None]:
    """Sample this process."""
    affinity, os.sched_getaffinity = os.sched_getaffinity, lambda pid: set(range(CORES))
    lanes.usable_cores = lambda: CORES
    lanes._others_busy_s = lambda: TRAINING_CORES * time.monotonic()
    with (folder / f"{os.getpid()}.samples").open("w+b") as file:
        file.truncate(4 * _COUNTERS)
        ctypes.CDLL(str(folder / "probe.so")).start(file.fileno())
    signal.setitimer(signal.ITIMER_PROF, 0.001, 0.001)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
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
    return cpu_s, array("I", (folder / f"{pid}.samples").read_bytes())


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


if __name__ == "__main__":
    with probed(Path(sys.argv[1])):
        manager.main(sys.argv[2:])
