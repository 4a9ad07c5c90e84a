"""Makes a real process slow to exit, and reads core files."""

import ctypes
import os
import resource
import struct
from contextlib import contextmanager
from pathlib import Path

import pytest

PTRACE_SEIZE, WAIT_ALL = 0x4206, 0x40000000
CORE_PATTERN = Path("/proc/sys/kernel/core_pattern")

needs_core_files = pytest.mark.skipif(
    not CORE_PATTERN.read_text().startswith("core")
    or resource.getrlimit(resource.RLIMIT_CORE)[1] != resource.RLIM_INFINITY,
    reason="this system writes no core files into the working directory",
)

# For the script of a rank, which does not import pytest.
SOURCE = '''
import mmap, os, resource, subprocess

def hold_much_memory(kept=[]):
    """The kernel has to unmap 8 GB at the exit, as it has to unpin a large rank's slots."""
    from ftrain.comms.host.syscalls import memfd_create
    from ftrain.snapshot.memory import map_fd, populate
    os.ftruncate(fd := memfd_create("much"), 128 << 20)
    for _ in range(64):
        kept.append(map_fd(fd, 128 << 20))
        populate(kept[-1])

def share_the_cpu(nice):
    """For 15 s this process, also in the kernel, gets a small part of one CPU.

    On a busy host it would otherwise starve for so long that it rightly counts as stuck.
    """
    cpu = {min(os.sched_getaffinity(0))}
    os.sched_setaffinity(0, cpu)
    process = f"/proc/{os.getpid()}"
    spin = f"timeout --foreground 15 sh -c 'while [ -e {process} ]; do :; done'"
    restore = f"renice 0 $(ls {process}/task)"  # which only root may do
    subprocess.Popen(["sh", "-c", f"{spin} || {restore} >/dev/null 2>&1"], process_group=0)
    for thread in map(int, os.listdir("/proc/self/task")):
        try:
            os.sched_setaffinity(thread, cpu)
            os.setpriority(os.PRIO_PROCESS, thread, nice)
        except OSError:
            pass

def abort_with_core():
    resource.setrlimit(resource.RLIMIT_CORE, (resource.RLIM_INFINITY,) * 2)
    os.abort()
'''


@contextmanager
def unreaped(pid):
    """The parent can't reap the process meanwhile, as if a driver were still busy with it.

    Signals other than SIGKILL would stop it.
    """
    if ctypes.CDLL(None).ptrace(PTRACE_SEIZE, pid, None, None):
        pytest.skip("this system does not let a test trace its own processes")
    try:
        yield
    finally:
        os.kill(pid, 9)
        os.waitpid(pid, WAIT_ALL)


def core_segments(core):
    """For each segment of an ELF core file: its address, its offset, and its size in the file."""
    with core.open("rb") as file:
        head = file.read(1 << 20)
    (table,) = struct.unpack_from("Q", head, 32)
    (count,) = struct.unpack_from("H", head, 56)
    rows = (struct.unpack_from("IIQQQQ", head, table + 56 * n) for n in range(count))
    return [(address, offset, nbytes) for _, _, offset, address, _, nbytes in rows]


def is_whole(core):
    return core.stat().st_size >= max(offset + nbytes for _, offset, nbytes in core_segments(core))
