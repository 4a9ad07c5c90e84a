"""Facts and duties of Linux processes: parents, ends, priorities."""

from __future__ import annotations

import ctypes
import errno
import os
import resource
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from ftrain.comms.errors import LocalProtocolError
from ftrain.comms.host.kernel_files import cgroup_directories, keyed_numbers, read_bytes, read_text

# What an OSError says when this process, or the system, has no descriptor left.
NO_DESCRIPTOR = frozenset({errno.EMFILE, errno.ENFILE})

# What asks a whole job to save and stop.  SIGUSR2 does so only if the script has no handler for it.
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2)
# A supervisor also stops the job on those that its terminal sends, as torchrun does.
LAUNCHER_SIGNALS = (*STOP_SIGNALS, signal.SIGHUP, signal.SIGQUIT)

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_DESCRIPTORS = 65536  # some programs close as many at start as they may have
_IOPRIO_SET = {"x86_64": 251, "aarch64": 30}  # glibc has no function for this system call


def die_with_parent(expected_parent_pid: int) -> None:
    """Make the kernel SIGKILL this process when its parent dies.

    Call it from the main thread: the setting ends with its thread.  If the parent is already not
    ``expected_parent_pid``, this process kills itself.  The kernel watches the thread that forked,
    so that thread must live as long as the parent.
    """
    if threading.current_thread() is not threading.main_thread():
        raise LocalProtocolError("die_with_parent must be called from the main thread")
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != expected_parent_pid:
        os.kill(os.getpid(), signal.SIGKILL)


def hold_stop_signals(hold: bool) -> None:
    """Block or unblock the stop signals, which would end a starting Python with a traceback."""
    how = signal.SIG_BLOCK if hold else signal.SIG_UNBLOCK
    signal.pthread_sigmask(how, LAUNCHER_SIGNALS)


def ignore_stop_signals() -> None:
    """Outlive the signals that ask the job to stop: systemd and SLURM send them to everybody, but
    saving needs this process. Its parent decides when it ends, by SIGKILL."""
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def has_handler(pid: int, number: int) -> bool:
    """Whether the process ``pid`` has installed a handler for the signal ``number``."""
    for line in read_text(f"/proc/{pid}/status").splitlines():
        if line.startswith("SigCgt:"):
            return bool(int(line.split()[1], 16) >> (number - 1) & 1)
    return False


def become_subreaper() -> None:
    """Make this process the parent of its orphaned descendants, so that it can wait for them."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def lower_priority(nice: int) -> None:
    """Lower this thread's CPU and I/O priority, as far as sandbox and disk scheduler allow."""
    thread = threading.get_native_id()
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, thread, nice)  # on Linux a thread has one of its own
    _lower_io_priority(thread)


def run_in_background() -> None:
    """Give this thread low disk priority and no wake-up preemption, but its full CPU share.

    Its nice value stays.  On a busy host a niced thread starves while it holds the GIL, which
    stalls its whole process, and only a privileged process could undo that.
    """
    let_others_run_on()
    _lower_io_priority(threading.get_native_id())


def _lower_io_priority(thread: int) -> None:
    number = _IOPRIO_SET.get(os.uname().machine)
    if number is not None:
        who_process, lowest_best_effort = 1, 2 << 13 | 7
        ctypes.CDLL(None).syscall(number, who_process, thread, lowest_best_effort)


def let_others_run_on() -> None:
    """Keep this thread's CPU share, but stop it from preempting others when it wakes.

    The thread that wakes it would lose a time slice.  Best effort: a sandbox may forbid this.
    """
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # 0: this thread


def scheduler_times_s(pid: int) -> dict[int, tuple[float, float]]:
    """Each thread's time on a CPU and waiting for one; empty without process or statistics."""
    times = {}
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with (
                suppress(OSError, ValueError),
                open(f"/proc/{pid}/task/{thread}/schedstat") as file,
            ):
                ran_ns, waited_ns = map(int, file.read().split()[:2])
                times[int(thread)] = ran_ns / 1e9, waited_ns / 1e9
    return times


def stat_fields(pid: int | str) -> list[str]:
    """Fields of ``/proc/<pid>/stat`` after the name: state, parent, etc.  Raises OSError."""
    # The name in brackets may hold any bytes.
    return read_bytes(f"/proc/{pid}/stat").rpartition(b")")[2].decode().split()


def start_ticks(pid: int) -> int:
    """When ``pid`` started, in ticks since boot, to detect reuse; ProcessLookupError if gone."""
    try:
        return int(stat_fields(pid)[19])
    except FileNotFoundError, ProcessLookupError:
        raise ProcessLookupError(f"there is no process {pid}") from None


def is_alive(pid: int, started_ticks: int | None) -> bool:
    """Whether the process with that :func:`start_ticks` still runs; a zombie does not."""
    try:
        return start_ticks(pid) == started_ticks and stat_fields(pid)[0] not in "ZX"
    except OSError:
        return False


def pid_namespace() -> str:
    """Identifies this host, boot and container.  A pid means nothing where this differs."""
    parts = [socket.gethostname()]
    with suppress(OSError):  # a sandbox may hide them
        parts.append(os.readlink("/proc/self/ns/pid"))
    with suppress(OSError):
        parts.append(Path("/proc/sys/kernel/random/boot_id").read_text().strip())
    return " ".join(parts)


def allow_many_descriptors() -> None:
    """Raise this process's limit of open descriptors, as far as it may and not beyond reason.

    A node with many ranks holds several for each of them. Children inherit the limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _DESCRIPTORS if hard == resource.RLIM_INFINITY else min(hard, _DESCRIPTORS)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def set_oom_score_adj(score: int) -> bool:
    """Ask the kernel to prefer (positive) or spare (negative) this process when memory runs out.

    Returns whether it agreed: lowering needs a privilege that containers seldom have.
    """
    try:
        Path("/proc/self/oom_score_adj").write_text(str(score))
    except OSError:
        return False
    return True


def describe_exit(status: int) -> str:
    """A wait status in words: ``SIGKILL``, ``exit code 3``."""
    return describe_returncode(os.waitstatus_to_exitcode(status))


def describe_returncode(code: int) -> str:
    """An exit code in words; negative means a signal, as in :mod:`subprocess`."""
    if code >= 0:
        return f"exit code {code}"
    try:
        return signal.Signals(-code).name
    except ValueError:  # real-time signals have no names of their own
        return f"signal {-code}"


def usable_cores(root: Path = Path("/")) -> int:
    """The cores that this process may run on, or the fewer that a cgroup's CPU quota (v1 or v2)
    pays for: more busy threads than that are throttled. ``root`` is for tests."""
    cores = len(os.sched_getaffinity(0))
    for directory in cgroup_directories(root, "cpu"):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            try:
                text = " ".join((directory / name).read_text() for name in names)
                quota, period = map(int, text.split())
            except OSError, ValueError:  # not there, or "max"
                continue
            if quota > 0:
                cores = min(cores, max(1, quota // period))
    return cores


@dataclass(frozen=True, slots=True)
class OomKills:
    """How many processes the kernel has killed for lack of memory so far; 0: it does not count."""

    own: int  # in this cgroup and those below it
    host: int  # anywhere that can be seen

    def explain(self, before: OomKills) -> str:
        """How surely a SIGKILL between ``before`` and now was such a kill; empty: it was not."""
        if self.own > before.own:
            return "killed by the kernel because memory ran out"
        if self.host > before.host:
            return "killed, probably by the kernel because memory ran out"
        return ""


def oom_kills(root: Path = Path("/")) -> OomKills:
    """The present counts, to be compared with earlier ones."""
    counts = list(_cgroup_oom_kills(root))
    host = keyed_numbers(root / "proc/vmstat")["oom_kill"]
    return OomKills(counts[0] if counts else 0, max([host, *counts]))


def own_oom_kills(root: Path = Path("/")) -> int:
    """``oom_kills().own``, which takes far fewer files to read."""
    return next(_cgroup_oom_kills(root), 0)


def _cgroup_oom_kills(root: Path) -> Iterator[int]:
    """The counts of this process's cgroup and of those around it."""
    for directory in cgroup_directories(root, "memory"):
        for name in ("memory.events", "memory.oom_control"):
            counts = keyed_numbers(f"{directory}/{name}")
            # A cgroup without the memory controller has no count, and belongs to the next one's.
            if "oom_kill" in counts:
                yield counts["oom_kill"]


def oom_kills_all(root: Path = Path("/")) -> bool:
    """Whether an OOM kill of one process ends its whole cgroup, as Kubernetes asks of cgroup v2."""
    files = (directory / "memory.oom.group" for directory in cgroup_directories(root, "memory"))
    return any(read_text(file).strip() == "1" for file in files)


def python_command() -> list[str]:
    """The interpreter, keeping the user's directory off the module path (a ``queue.py`` there must
    not shadow the standard library's), unless that is where ftrain itself is run from."""
    root = Path(__file__).parents[2].resolve().parent  # contains the package ftrain
    first = Path(sys.path[0] or ".").resolve()
    options = [] if first == root else ["-P"]
    # PYTHON_LAZY_IMPORTS is meant for the script.  torch can't be imported under it.
    if getattr(sys.flags, "lazy_imports", 0) > 0 or "lazy_imports" in sys._xoptions:
        options += ("-X", "lazy_imports=normal")
    return [sys.executable, *options]


def start_module(
    module: str,
    arguments: Sequence[str],
    *,
    environment: Mapping[str, str],
    pass_fds: Sequence[int] = (),
    stdout: int | None = None,
    stderr: int | None = None,
    block_stop_signals: bool = False,
) -> subprocess.Popen[bytes]:
    """Start ``python -m module`` as a child that the kernel kills when the calling thread ends.

    The parent-death signal is set before ``exec``: a child that set it itself would outlive its
    parent for as long as its imports take.  The child has its own process group, so Ctrl-C at the
    terminal does not reach it.  With ``block_stop_signals`` it must call
    ``hold_stop_signals(False)`` once it can handle them.
    """
    return subprocess.Popen(
        [*python_command(), "-m", module, *arguments],
        stdin=subprocess.DEVNULL,
        stdout=stdout,
        stderr=stderr,
        env=environment,
        pass_fds=pass_fds,
        process_group=0,
        preexec_fn=tie_to_this_thread(block_stop_signals=block_stop_signals),
    )


def tie_to_this_thread(*, block_stop_signals: bool = False) -> Callable[[], None]:
    """A ``preexec_fn`` that has the kernel kill the child when the calling thread ends."""
    parent = os.getpid()
    prctl = ctypes.CDLL(None).prctl

    def before_exec() -> None:
        # System calls only: another thread may have held any lock at the fork.
        prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL), 0, 0, 0)
        if os.getppid() != parent:
            os._exit(1)
        if block_stop_signals:
            hold_stop_signals(True)

    return before_exec


def _prctl(option: int, argument: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(option, ctypes.c_ulong(argument), 0, 0, 0) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"prctl({option}): {os.strerror(number)}")
