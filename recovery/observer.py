"""Looks at ranks from outside: telemetry pages and /proc, never the rank's cooperation.

Each agent observes its own ranks.  It may pass on what other nodes say of theirs, because some
rules need the whole group: samples to :meth:`Observer.poll`, boundary counts (the snapshot
managers' gossip carries them) to :meth:`Observer.record_boundaries`.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import signal
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from ftrain.comms.host.kernel_files import read_bytes
from ftrain.comms.monitoring.telemetry import (
    FILE_BYTES,
    STACK_FILE_SIGNAL,
    STACK_SIGNAL,
    TelemetryPage,
    Word,
)
from ftrain.comms.protocol.diagnosis_messages import (
    QuietRank,
    ReplicaDigest,
    StalledRank,
    StepTimes,
)
from ftrain.comms.protocol.messages import EarlierHangs, NodeStall
from ftrain.comms.protocol.phases import Phase, Where
from ftrain.configs.schema import DetectionConfig
from ftrain.recovery.idleness import IdleTracker
from ftrain.recovery.process_usage import Usage, children_since, usage_of
from ftrain.recovery.progress import ProgressTracker, stall_of
from ftrain.recovery.protocol.diagnosis.idle_ranks import idle_interval_s
from ftrain.recovery.protocol.timeouts import hang_timeout_s
from ftrain.recovery.protocol.watchdog import WARN, RankSample, Verdict, Watchdog
from ftrain.recovery.stalls import StallTracker

_TICK_NS = 1_000_000_000 // os.sysconf("SC_CLK_TCK")
_READ_BYTES = 4096
_BOUNDARIES_READ = 8
_COUNTS_MAX = 64  # boundaries in one report: all that a page holds
_STALLED_SHARE = 0.15  # of the hang timeout, from which a rank's stall is reported
_STACK_BYTES_MAX = 16 * 1024
_STACK_POLLS, _STACK_POLL_S = 75, 0.002


class Observer:
    """Watches the local ranks of one formation.

    ``ranks`` are all ranks of the group, local or not; the local ones are added one by one.
    Close it, and make a new one, when the group is stopped.
    """

    def __init__(
        self, config: DetectionConfig, ranks: Iterable[int], hangs: EarlierHangs | None = None
    ) -> None:
        self._watchdog = Watchdog(config, ranks, hangs)
        self.ended_waits = self._watchdog.ended_waits
        self._watched: dict[int, _Watched] = {}
        self.stalled: tuple[StalledRank, ...] = ()  # at the newest poll
        self.quiet: tuple[QuietRank, ...] = ()  # likewise
        self.stall: NodeStall | None = None  # likewise
        self._config = config
        self.step_s = 0.0  # the longest median step
        self.steps_done = 0  # the least of the ranks
        self._counted: int | None = None  # the newest boundary that new_counts() has returned

    @property
    def without_session(self) -> bool:
        """Whether a rank runs diagnosis without a Session."""
        return bool(self._highest(Word.WITHOUT_SESSION))

    @property
    def step_offset(self) -> int:
        """``TelemetryReport.step_offset``."""
        return self._highest(Word.TIMED_STEP_OFFSET)

    @property
    def uses_gpus(self) -> bool:
        """Whether a rank has initialized CUDA."""
        return bool(self._highest(Word.MAIN_USES_GPU))

    def _highest(self, word: Word) -> int:
        return max((watched.page[word] for watched in self._watched.values()), default=0)

    def add(self, rank: int, pid: int, page: TelemetryPage) -> None:
        """Watch ``rank``; its page stays the caller's. ProcessLookupError: it is gone already."""
        self.remove(rank)
        self._watched[rank] = _Watched(rank, pid, page, self._config)

    def remove(self, rank: int) -> None:
        """Stop watching ``rank``."""
        watched = self._watched.pop(rank, None)
        if watched is not None:
            watched.close()

    def record_boundary(self, rank: int, step: int, collectives: int) -> None:
        """Another node's rank had enqueued so many collectives at boundary ``step``."""
        if rank not in self._watched:
            self._watchdog.record_boundary(rank, step, collectives)

    def record_boundaries(self, step: int, counts: Mapping[int, int]) -> None:
        """Other nodes' ranks (rank -> collectives) at boundary ``step``, and the local ones there.

        Samples alone may pass over that boundary, when steps are much shorter than the polls.
        """
        for rank, collectives in counts.items():
            self.record_boundary(rank, step, collectives)
        for watched in self._watched.values():
            entry = watched.page.boundary(step)
            if entry is not None:
                self._watchdog.record_boundary(watched.rank, step, entry[0])

    def poll(self, now_ns: int, remote: Sequence[RankSample] = ()) -> list[Verdict]:
        """Sample every local rank, and return the new verdicts.

        ``now_ns`` is CLOCK_MONOTONIC.  A verdict to warn has the rank write its stacks to its
        standard error first.  Verdicts on other nodes' ranks are left to their own agents.
        """
        samples = [
            watched.with_children(watched.sample())
            if self._watchdog.is_slow(rank)
            else watched.sample()
            for rank, watched in self._watched.items()
        ]
        verdicts = self._watchdog.observe(now_ns, [*samples, *remote])
        self._follow_stalls(samples)
        self._follow_idleness(now_ns, samples)
        self._follow_progress(samples)
        local = [verdict for verdict in verdicts if verdict.rank in self._watched]
        for verdict in local:
            if verdict.action == WARN:
                watched = self._watched[verdict.rank]
                watched.page[Word.STALL_WARNED_NS] = now_ns
                self.expect_stack(verdict.rank)
                # A signal would end a sleeping main thread's system call with EINTR.
                asleep = watched.sample().state == "S"
                request_stack(watched.pid, thread=asleep * watched.page[Word.HEARTBEAT_THREAD])
        return local

    def _follow_stalls(self, samples: Sequence[RankSample]) -> None:
        self.step_s = max((sample.step_median_ns for sample in samples), default=0) / 1e9
        now_ns, after_ns = self._watchdog.now_ns, _STALLED_SHARE * self._watchdog.limit_ns
        if self.without_session:  # a wait is reported after user_warn_s, however long a step is
            timeout_s = hang_timeout_s(self._config, self.step_s, without_session=True)
            after_ns = 1e9 * min(_STALLED_SHARE * timeout_s, self._config.user_warn_s / 2)
        works = self._watchdog.works
        states = (
            watched.stalls.update(now_ns, sample, after_ns, watched.children, works(sample.rank))
            for watched, sample in zip(self._watched.values(), samples, strict=True)
        )
        self.stalled = tuple(state for state in states if state is not None)
        self.steps_done = min((sample.steps_done for sample in samples), default=0)

    def _follow_idleness(self, clock_ns: int, samples: Sequence[RankSample]) -> None:
        states = [
            watched.idleness.update(self._watchdog.now_ns, clock_ns, sample)
            for watched, sample in zip(self._watched.values(), samples, strict=True)
        ]
        quiet = tuple(filter(None, states))
        self.quiet = () if all(state.exited for state in quiet) else quiet

    def _follow_progress(self, samples: Sequence[RankSample]) -> None:
        trackers = [watched.progress for watched in self._watched.values()]
        for tracker, sample in zip(trackers, samples, strict=True):
            tracker.update(self._watchdog.now_ns, sample)
        self.stall = stall_of(trackers, samples)

    def read_progress(self) -> None:
        """Update ``steps_done`` without a poll, which would judge ranks that have ended."""
        pages = (watched.page for watched in self._watched.values())
        self.steps_done = min((page[Word.STEPS_DONE] for page in pages), default=0)

    def expect_stack(self, rank: int) -> None:
        """The rank is about to be asked for its stack; writing that is no sign of work."""
        if rank in self._watched:
            self._watched[rank].idleness.expect_stack()
            self._watched[rank].progress.expect_stack()

    def order_timing(self) -> None:
        """Have the ranks time their next steps."""
        for watched in self._watched.values():
            watched.page[Word.TIMING_ORDERS] += 1

    def new_records(self) -> tuple[tuple[StepTimes, ...], tuple[ReplicaDigest, ...]]:
        """The step times and digests that the ranks have recorded since the previous call."""
        tables = [(rank, watched.stalls.tables) for rank, watched in self._watched.items()]
        return (
            tuple(row for rank, table in tables for row in table.new_steps(rank)),
            tuple(row for rank, table in tables for row in table.new_digests(rank)),
        )

    def new_counts(self) -> tuple[tuple[int, tuple[int, ...]], ...]:
        """``TelemetryReport.counts`` of the boundaries that all local ranks have newly reached."""
        pages = [watched.page for _, watched in sorted(self._watched.items())]
        newest = min((page[Word.STEP] for page in pages), default=0)
        rows: list[tuple[int, tuple[int, ...]]] = []
        for step in range(max(self._counted or 0, newest - _COUNTS_MAX) + 1, newest + 1):
            counts = tuple((page.boundary(step) or (-1,))[0] for page in pages)
            if min(counts) < 0:
                continue
            if self._counted is None:  # the ranks began in step with each other
                rows.append((pages[0][Word.BEGAN_STEP], (0,)))
            rows.append((step, counts if len(set(counts)) > 1 else counts[:1]))
            self._counted = step
        return tuple(rows)

    def samples(self) -> list[RankSample]:
        """One look at every local rank, for another node's observer."""
        return [watched.sample() for watched in self._watched.values()]

    def close(self) -> None:
        """Stop watching all ranks."""
        for rank in tuple(self._watched):
            self.remove(rank)


async def read_stack(pid: int, page_fd: int, *, may_continue: bool = True) -> str:
    """The Python stack of a rank's main thread, also if it holds the GIL; "" if it writes none.

    A stopped rank is continued until it has written it, if that is allowed.
    """
    stack = b""
    with suppress(OSError):  # the rank has ended
        stopped = _stat(Path(f"/proc/{pid}/stat").read_bytes())[0] == "T"
        os.ftruncate(page_fd, FILE_BYTES)
        if (stopped and not may_continue) or not request_stack(pid, STACK_FILE_SIGNAL):
            return ""
        try:
            if stopped:
                os.kill(pid, signal.SIGCONT)
            for _ in range(_STACK_POLLS):
                await asyncio.sleep(_STACK_POLL_S)
                before, stack = stack, os.pread(page_fd, _STACK_BYTES_MAX, FILE_BYTES)
                if stack.endswith(b"\n") and stack == before:
                    break
        finally:
            if stopped:
                os.kill(pid, signal.SIGSTOP)
    return stack.decode(errors="replace")


def request_stack(pid: int, number: int = STACK_SIGNAL, thread: int = 0) -> bool:
    """Ask a rank to write all its threads' stacks to its standard error; False: it can't.

    The signal kills a process that does not expect it, so the kernel is asked first.
    ``thread`` gets it; 0: the main thread.
    """
    try:
        status = Path(f"/proc/{pid}/status").read_text(errors="replace")
        caught = next(line for line in status.splitlines() if line.startswith("SigCgt:"))
        if not int(caught.split()[1], 16) >> (number - 1) & 1:
            return False
        _signal_thread(pid, thread or pid, number)
    except FileNotFoundError, ProcessLookupError, StopIteration:
        return False
    return True


def _signal_thread(pid: int, thread: int, number: int) -> None:
    """After a SIGCONT, a signal to the process goes to whichever thread wakes first."""
    tgkill = getattr(ctypes.CDLL(None), "tgkill", None)  # glibc 2.30
    if tgkill is None or tgkill(pid, thread, int(number)) != 0:
        os.kill(pid, number)


class _Vitals(NamedTuple):
    """What the kernel says of a process; the default is one that is gone."""

    state: str = "X"
    main_cpu_ns: int = 0
    process_cpu_ns: int = 0
    io_bytes: int = 0


class _Watched:
    """One local rank: descriptors of its /proc files, which stay its own if the pid is reused."""

    def __init__(self, rank: int, pid: int, page: TelemetryPage, config: DetectionConfig) -> None:
        self.rank = rank
        self.pid = pid
        self.page = page
        self.stalls = StallTracker(page)
        self.idleness = IdleTracker(page, lambda: usage_of(pid), idle_interval_s(config))
        self.progress = ProgressTracker(page, lambda: usage_of(pid), config.user_stall_s)
        self._fds: list[int] = []
        try:
            for name in ("stat", f"task/{pid}/stat"):
                self._fds.append(_open(f"/proc/{pid}/{name}"))
        except FileNotFoundError:
            self.close()
            raise ProcessLookupError(f"rank {rank}: there is no process {pid}") from None
        try:
            self._fds.append(_open(f"/proc/{pid}/io"))
        except FileNotFoundError, PermissionError:
            pass  # then I/O is not evidence of life; CPU time still is

    def sample(self) -> RankSample:
        page = self.page
        step = page[Word.STEP]
        recent = range(max(0, step - _BOUNDARIES_READ + 1), step + 2)
        found = ((each, page.boundary(each)) for each in recent)
        vitals, pending = self._vitals(), self.stalls.tables.pending()
        return RankSample(
            rank=self.rank,
            alive=vitals.state not in "ZX",
            state=vitals.state,
            main_cpu_ns=vitals.main_cpu_ns,
            process_cpu_ns=vitals.process_cpu_ns,
            io_bytes=vitals.io_bytes + page[Word.MANAGER_PROGRESS],  # I/O on the rank's behalf
            phase=Phase(page[Word.PHASE]),
            step=step,
            steps_done=page[Word.STEPS_DONE],
            gil_beat=page[Word.GIL_BEAT],
            where=Where(page[Word.WHERE]),
            collectives=page[Word.COLLECTIVES],
            boundaries=tuple((each, entry[0]) for each, entry in found if entry is not None),
            step_median_ns=page[Word.STEP_MEDIAN_NS],
            pending=bool(pending),
            first_use=any(one.first_use for one in pending),
            loading=bool(page[Word.LOADING_SINCE_NS]),
            gpu_events=page[Word.GPU_EVENTS_PASSED],
            gpu_work=page[Word.GPU_WORK_DONE],
            gpu_behind=bool(page[Word.GPU_STALLED_NS]) and not page[Word.GPU_OPAQUE],
            restore_progress=page[Word.RESTORE_BYTES] + page[Word.MANAGER_PROGRESS],
            idle_allowed=page[Word.IDLE_ALLOWED] > 0,
            fast_forwarded=page[Word.FAST_FORWARDED],
            retry_s=page[Word.NCCL_RETRY_S],
        )

    def with_children(self, sample: RankSample) -> RankSample:
        """``sample`` with the usage of the processes that the rank has started in this step."""
        began_ns = max(self.page[Word.STEP_BEGAN_NS], self.page[Word.SESSION_NS])
        if not (children := children_since(self.pid, max(began_ns, self.page[Word.RESTORED_NS]))):
            return sample
        usage = usage_of(*children)
        return replace(
            sample,
            child_cpu_ns=usage.cpu_ns,
            child_io_bytes=usage.bytes_since(Usage()),
            child_runnable=usage.wants_cpu(Usage()),
        )

    def children(self) -> tuple[int, int]:
        """CPU time and I/O of the rank's child processes, such as DataLoader workers."""
        cpu_ns = io_bytes = 0
        with suppress(OSError):
            for child in map(int, read_bytes(f"/proc/{self.pid}/task/{self.pid}/children").split()):
                with suppress(OSError):  # it has ended
                    cpu_ns += _stat(read_bytes(f"/proc/{child}/stat"))[1]
                    io_bytes += _io_bytes(read_bytes(f"/proc/{child}/io"))
        return cpu_ns, io_bytes

    def _vitals(self) -> _Vitals:
        try:
            whole, main = (_read(fd) for fd in self._fds[:2])
            io_bytes = _io_bytes(_read(self._fds[2])) if len(self._fds) > 2 else 0
        except ProcessLookupError, PermissionError:
            return _Vitals()  # PermissionError: /proc/<pid>/io of a process that is ending
        state, process_cpu_ns = _stat(whole)
        return _Vitals(state, _stat(main)[1], process_cpu_ns, io_bytes)

    def close(self) -> None:
        for fd in self._fds:
            os.close(fd)
        self._fds.clear()


def _open(path: str) -> int:
    return os.open(path, os.O_RDONLY | os.O_CLOEXEC)


def _read(fd: int) -> bytes:
    return os.pread(fd, _READ_BYTES, 0)


def _stat(text: bytes) -> tuple[str, int]:
    """State, and user + system time in ns, of a /proc stat file."""
    fields = text.rpartition(b")")[2].split()  # the name in brackets may hold anything
    return fields[0].decode(), (int(fields[11]) + int(fields[12])) * _TICK_NS


def _io_bytes(text: bytes) -> int:
    """Bytes read and written: by system calls, and from and to the disk."""
    counted = (b"rchar:", b"wchar:", b"read_bytes:", b"write_bytes:")
    lines = (line.split() for line in text.splitlines())
    return sum(int(line[1]) for line in lines if line[0] in counted)
