"""Which rank hangs, decided from samples taken outside the ranks; pure.

A rank is restarted on positive evidence only.  Being slow, silent or long is no evidence: an
evaluation, a compile or a user's own save may take minutes.  The evidence, each held for three
quarters of the limit (the rest is for sampling and for the restart itself):

``stopped``  the process is in state T or t.
``gil``      no Python thread ran (the beat stands still) while the process used neither CPU time
             nor I/O: a C call sleeps with the GIL.  With CPU or I/O only after ``gil_busy_s``.
``desync``   at one boundary a rank had enqueued another number of collectives than the rest (at
             once); or all others wait in a collective which this rank has passed or left for ever.
``stall``    all ranks wait in collectives that each of them joined; or user code that took
             ``user_stall_s``, warned about with action ``warn`` after ``user_warn_s``.

Work is not a hang.  The ``gil`` and ``stall`` timeouts stand still while a rank *works*: its GPU
completes kernels, or a process that it has started in this step uses CPU time or I/O.  Older
children, such as DataLoader workers, say nothing about the rank.  Its own CPU time counts only
where it may be compiling: in its first steps, and in a step that has hung before.  A busy loop
looks like work, so each kind of work counts for a limited time.  ``timeouts.py`` extends both
timeouts at a step that has hung before, and for a kind of wait that has ended by itself.

Before the first step of a Session, and in a script without one, only ``stopped`` applies here;
``diagnosis/idle_ranks.py`` has the job-wide rule for those phases.
A restore never stalls while its bytes arrive; other CPU time or I/O counts for a limited time.
Where a host waits says nothing while its GPU is behind it, so such waits are left to the job-wide
rules.

The limit is ``max(hang_s, hang_steps x median step)``.  Time counts only while it is watched: a
gap between two observations (a suspended machine, a starved agent) is cut to four polls, so that
nobody is blamed for what the observer slept through.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from ftrain.comms.protocol.messages import EarlierHangs, FailureKind
from ftrain.comms.protocol.phases import Phase, Where
from ftrain.configs.schema import DetectionConfig
from ftrain.recovery.protocol.diagnosis.collective_counts import deviating
from ftrain.recovery.protocol.timeouts import LOADING, EndedWaits, Timeout, may_be_warming_up

RESTART = "restart"
WARN = "warn"

_SECOND_NS = 1_000_000_000
_GAP_POLLS = 4  # longest gap between two observations that counts in full, in polls
_BEAT_FRESH_NS = _SECOND_NS  # `where` is believed only if sampled by a beat this young
_IDLE_SHARE = 0.05  # of a core: threads that wait for the GIL wake 200 times a second
_IDLE_NS = 20_000_000  # and two ticks of the kernel's CPU accounting
_BOUNDARIES_KEPT = 64
_FIRST_STEPS = 3  # of a process, in which it compiles
_COMPILE_TIMEOUTS = 5  # a rank's own CPU time counts as work for so many times user_stall_s
_WORK_TIMEOUTS = 36  # and that of its children, its GPU and a restore for so many
_WORK_LASTS_NS = _SECOND_NS  # after each sign of it
_CHILD_LOG_BYTES = 32 * 1024  # a child's I/O counts in these units: a log line is not work

# Kinds of wait.
_GIL_ASLEEP, _GIL_BUSY, _ALL_WAITING = "GIL asleep", "GIL busy", "all ranks waiting"

_STOPPED_STATES = frozenset("Tt")
_BUSY_STATES = frozenset("RD")  # wants a core, or waits for a disk
_LOOP_PHASES = frozenset((Phase.STEP, Phase.OPTIMIZER, Phase.BOUNDARY))
_QUIET_PHASES = frozenset(
    (
        Phase.STARTING,
        Phase.UNTRACKED,
        Phase.DECLARED,
        Phase.HOLDING,
        Phase.STOPPED,
        Phase.FINISHED,
        Phase.FLEET,
    )
)


@dataclass(frozen=True, slots=True, kw_only=True)
class RankSample:
    """One look at one rank, from outside."""

    rank: int
    alive: bool = True  # False: the process ended; the words below are its last
    state: str = "S"  # of the main thread, as in /proc/<pid>/stat
    main_cpu_ns: int = 0  # user + system time of the main thread
    process_cpu_ns: int = 0  # of all threads
    io_bytes: int = 0  # read and written by the process so far
    phase: Phase = Phase.STARTING
    step: int = 0  # last boundary reached
    steps_done: int = 0  # completed by this process, and by its GPU
    gil_beat: int = 0  # 0: the beat has not begun
    where: Where = Where.USER
    collectives: int = -1  # enqueued so far; -1 unknown
    boundaries: tuple[tuple[int, int], ...] = ()  # recent (step, collectives at that boundary)
    step_median_ns: int = 0
    pending: bool = False  # a collective is enqueued and not completed, wherever the host is
    gpu_events: int = 0  # counts up while the GPU makes progress
    gpu_behind: bool = False  # it has work, and the job-wide rules can tell what it waits for
    idle_allowed: bool = False  # inside ftrain.allow_idle()
    gpu_work: int = 0  # counts up while the GPU completes kernels between two of its events
    child_cpu_ns: int = 0  # of the processes started in this step, and their descendants
    child_io_bytes: int = 0
    child_runnable: bool = False
    restore_progress: int = 0  # counts up while a restore reads, or its snapshot is rebuilt
    loading: bool = False  # waits for its batch
    first_use: bool = False  # the backend may be connecting for a pending collective
    fast_forwarded: int = 0  # counts up while it draws and drops batches
    retry_s: int = 0  # for which NCCL retries between the job's hosts; 0: it is not used so


@dataclass(frozen=True, slots=True)
class Verdict:
    """What is wrong with one rank."""

    rank: int
    kind: FailureKind  # STOPPED, GIL, DESYNC or STALL
    evidence: str  # plain words
    action: str  # RESTART: stop the group and start it again; WARN: say so, with its stack
    step: int = -1  # DESYNC: after which the ranks' counts of collectives were unequal


class Stillness:
    """Since when something used next to no CPU time and did no I/O.

    A leaky bucket: CPU time fills it, the idle share drains it, and what overflows is movement.
    """

    __slots__ = ("_cpu_ns", "_filled_ns", "_io_bytes", "_seen_ns", "since_ns")

    def __init__(self) -> None:
        self._cpu_ns = self._io_bytes = self._seen_ns = self.since_ns = -1
        self._filled_ns = 0.0

    def update(self, now_ns: int, cpu_ns: int, io_bytes: int, state: str) -> None:
        """Take the totals so far, and the scheduler state."""
        drained_ns = _IDLE_SHARE * (now_ns - self._seen_ns)
        self._filled_ns = max(0.0, self._filled_ns + cpu_ns - self._cpu_ns - drained_ns)
        if (
            self.since_ns < 0
            or state in _BUSY_STATES
            or io_bytes != self._io_bytes
            or self._filled_ns > _IDLE_NS
        ):
            self.since_ns, self._filled_ns = now_ns, 0.0
        self._seen_ns, self._cpu_ns, self._io_bytes = now_ns, cpu_ns, io_bytes


class _Track:
    """What was seen of one rank over time, in watched nanoseconds."""

    def __init__(self, sample: RankSample, now_ns: int) -> None:
        self.sample = sample
        self.main = Stillness()
        self.process = Stillness()
        self._children = Stillness()
        self._children.update(now_ns, 0, 0, "S")
        self.child_worked_ns = self.gpu_worked_ns = self.worked_ns = -_WORK_LASTS_NS  # last seen
        self.stalled_ns = 0  # at this spot, without work
        self.frozen_ns = 0  # since the last beat, without work
        self._spot: tuple[object, ...] = ()
        self.stopped_ns = -1  # since when it is stopped; -1: it is not
        self.beat_since_ns = now_ns
        self.since_ns = now_ns  # since when it is at this spot

    def update(self, sample: RankSample, now_ns: int) -> bool:
        """Take a sample in; returns whether the rank moved on since the one before."""
        stopped = sample.alive and sample.state in _STOPPED_STATES
        if not stopped:
            self.stopped_ns = -1
        elif self.stopped_ns < 0:
            self.stopped_ns = now_ns
        if stopped or sample.gil_beat != self.sample.gil_beat:
            self.beat_since_ns, self.frozen_ns = now_ns, 0
        # While stopped, everything stands still for that one reason: no evidence of another.
        state = "R" if stopped else sample.state
        self.main.update(now_ns, sample.main_cpu_ns, 0, state)
        self.process.update(now_ns, sample.process_cpu_ns, sample.io_bytes, state)
        child_io = sample.child_io_bytes // _CHILD_LOG_BYTES
        child_state = "R" if sample.child_runnable else "S"
        self._children.update(now_ns, sample.child_cpu_ns, child_io, child_state)
        if sample.child_cpu_ns and self._children.since_ns == now_ns:
            self.child_worked_ns = now_ns
        if sample.gpu_work != self.sample.gpu_work:
            self.gpu_worked_ns = now_ns
        in_collective = sample.where is not Where.USER
        progress = sample.step, sample.steps_done, sample.collectives, sample.gpu_events
        restored = sample.restore_progress if sample.phase is Phase.RESTORING else 0
        resumed = restored, sample.fast_forwarded
        spot = (sample.phase, progress, resumed, in_collective, stopped, sample.idle_allowed)
        moved = spot != self._spot
        if moved:
            self._spot = spot
            self.since_ns, self.stalled_ns = now_ns, 0
        self.sample = sample
        return moved

    def works(self, now_ns: int, stall_ns: float) -> bool:
        """Whether its GPU, or a process that it has started in this step, is working."""
        return (
            self.sample.phase in _LOOP_PHASES
            and now_ns - max(self.child_worked_ns, self.gpu_worked_ns) < _WORK_LASTS_NS
            and now_ns - self.since_ns < _WORK_TIMEOUTS * stall_ns
        )

    def computes(self, now_ns: int, stall_ns: float) -> bool:
        """Whether it uses CPU time or I/O itself, other than to wait for its GPU or a disk."""
        return (
            self.sample.phase in _LOOP_PHASES
            and self.process.since_ns == now_ns
            and not (self.sample.gpu_behind or self.sample.state in "DTt")
            and now_ns - self.since_ns < _COMPILE_TIMEOUTS * stall_ns
        )

    def beat_frozen_ns(self, now_ns: int) -> int:
        """How long no Python thread of the rank ran; 0 where that says nothing."""
        sample = self.sample
        if not sample.alive or sample.gil_beat == 0 or sample.phase in _QUIET_PHASES:
            return 0
        return now_ns - self.beat_since_ns

    def waits(self, now_ns: int, timeout_ns: float) -> bool:
        """Whether the main thread has been asleep in a collective, or in backward, for so long."""
        sample = self.sample
        # A GPU's backward runs, and compiles, in another thread.
        worked_ns = self.worked_ns if sample.where is not Where.COLLECTIVE else 0
        return (
            sample.alive
            and sample.phase in _LOOP_PHASES
            and sample.where is not Where.USER
            and now_ns - self.beat_since_ns < _BEAT_FRESH_NS
            and now_ns - max(self.main.since_ns, self.since_ns, worked_ns) > timeout_ns
        )

    @property
    def joined(self) -> bool:
        """Whether it is known to have enqueued a collective since its last boundary."""
        counts = dict(self.sample.boundaries)
        before = counts.get(self.sample.step, -1)
        return 0 <= before < self.sample.collectives


class Watchdog:
    """Judges the ranks of one group in one epoch; make a new one for the next formation.

    ``ranks`` are all ranks of the group.  Every node's agent has its own watchdog, fed with samples
    of its own ranks, and, where it can get them, with samples (:meth:`observe`) or boundary counts
    (:meth:`record_boundary`) of the others'.  Without those, rules that need to know the whole
    group stay silent; none of them guesses.
    """

    def __init__(
        self, config: DetectionConfig, ranks: Iterable[int], hangs: EarlierHangs | None = None
    ) -> None:
        self._config, self._hangs = config, hangs or EarlierHangs()
        self.ended_waits = EndedWaits()
        self._stall = Timeout.of(config, "user_stall_s")
        self._ranks = frozenset(ranks)
        self._now_ns = 0  # watched time
        self._last_ns: int | None = None
        self._tracks: dict[int, _Track] = {}
        self._counts: dict[int, dict[int, int]] = {}  # boundary step -> rank -> collectives
        self._uneven: set[int] = set()  # those steps at which two counts have differed
        self._counting: set[int] = set()  # ranks that ever told a count
        self._said: set[tuple[int, FailureKind, str]] = set()

    def record_boundary(self, rank: int, step: int, collectives: int) -> None:
        """Another node's ``rank`` had enqueued so many collectives at boundary ``step``."""
        if collectives < 0:
            return
        self._counting.add(rank)
        counts = self._counts.setdefault(step, {})
        if collectives != next(iter(counts.values()), collectives):
            self._uneven.add(step)
        counts[rank] = collectives
        while len(self._counts) > _BOUNDARIES_KEPT:
            del self._counts[oldest := min(self._counts)]
            self._uneven.discard(oldest)

    def observe(self, now_ns: int, samples: Sequence[RankSample]) -> list[Verdict]:
        """Add samples, all taken at about ``now_ns``; returns the new verdicts."""
        if not self._config.enabled:
            return []
        before_ns = self._now_ns
        self._advance(now_ns)
        for sample in samples:
            self._take(sample)
        self._count_time(self._now_ns - before_ns)
        self._follow_waits()
        verdicts = list(self._judge())
        fresh = [v for v in verdicts if (v.rank, v.kind, v.action) not in self._said]
        self._said.update((v.rank, v.kind, v.action) for v in fresh)
        return fresh

    def _advance(self, now_ns: int) -> None:
        gap_ns = int(_GAP_POLLS * self._config.poll_s * _SECOND_NS)
        if self._last_ns is not None:
            self._now_ns += min(max(now_ns - self._last_ns, 0), gap_ns)
        self._last_ns = now_ns

    def _take(self, sample: RankSample) -> None:
        track = self._tracks.get(sample.rank)
        if track is None:
            track = self._tracks[sample.rank] = _Track(sample, self._now_ns)
        if track.update(sample, self._now_ns):
            # What it does next is a new case; a count that differed stays the old one.
            self._said = {
                s for s in self._said if s[0] != sample.rank or s[1] == FailureKind.DESYNC
            }
        for step, collectives in sample.boundaries:
            self.record_boundary(sample.rank, step, collectives)

    def _count_time(self, elapsed_ns: int) -> None:
        """Run the timeouts of the ranks that don't work."""
        now_ns, tracks = self._now_ns, self._tracks.values()
        builds = any(t.child_worked_ns == now_ns and self.works(t.sample.rank) for t in tracks)
        for track in tracks:
            sample, may_compile = track.sample, self._may_compile(track.sample)
            if self.works(sample.rank) or (may_compile and track.computes(now_ns, self._stall.ns)):
                track.worked_ns = now_ns
            elif builds and (may_compile or sample.pending):
                # It may wait for the rank that runs the compiler, at a lock file or with the GIL.
                track.frozen_ns = 0
            else:
                track.stalled_ns += min(elapsed_ns, now_ns - track.since_ns)
                track.frozen_ns += min(elapsed_ns, now_ns - track.beat_since_ns)

    def _follow_waits(self) -> None:
        """Measure the waits that the rules below time, to learn which of them end."""
        tracks = self._tracks.values()
        for track in tracks:
            self.ended_waits.progressed(track.sample.rank, track.sample.steps_done)
            if (held_ns := track.beat_frozen_ns(self._now_ns)) < _BEAT_FRESH_NS:
                continue
            busy_ns, asleep_ns = self._gil_held_ns(track)
            self._note_wait(_GIL_ASLEEP, asleep_ns, track)
            # In a step that has hung, CPU time counts as work.  In the next one it does not.
            hung = self._hangs.at(track.sample.step)
            self._note_wait(_GIL_BUSY, held_ns if hung else busy_ns, track)
        if self._ranks <= self._tracks.keys() and all(
            t.waits(self._now_ns, _SECOND_NS) and not (t.sample.gpu_behind or t.sample.first_use)
            for t in tracks
        ):
            waited_ns = self._all_waited_ns()
            for track in tracks:
                self._note_wait(_ALL_WAITING, waited_ns, track)

    def _note_wait(self, kind: str, waited_ns: int, track: _Track) -> None:
        sample = track.sample
        if not may_be_warming_up(self._hangs, sample.step, first_step=not sample.steps_done):
            self.ended_waits.waiting(kind, waited_ns / _SECOND_NS, sample.rank, sample.steps_done)

    def _gil_held_ns(self, track: _Track) -> tuple[int, int]:
        """For how long it has held the GIL without work, and without any CPU time or I/O."""
        frozen_ns = min(track.beat_frozen_ns(self._now_ns), track.frozen_ns)
        still_ns = self._now_ns - max(track.process.since_ns, track.worked_ns)
        return frozen_ns, min(frozen_ns, still_ns)

    def _all_waited_ns(self) -> int:
        return self._now_ns - max(
            max(t.process.since_ns, t.since_ns) for t in self._tracks.values()
        )

    def _allowed(self, kind: str, timeout: Timeout) -> Timeout:
        return self.ended_waits.allow(self._config, kind, timeout)

    def _may_compile(self, sample: RankSample) -> bool:
        return sample.steps_done < _FIRST_STEPS or self._hangs.at(sample.step) > 0

    def _extended(self, timeout: Timeout, step: int) -> Timeout:
        return timeout.extended(self._config, self._hangs, step)

    def is_slow(self, rank: int) -> bool:
        """Whether ``rank`` has not moved for a while, so that its children are worth a look."""
        track = self._tracks.get(rank)
        return (
            track is not None
            and track.sample.phase in _LOOP_PHASES
            and self._now_ns - track.since_ns > track.sample.step_median_ns
        )

    def works(self, rank: int) -> bool:
        """Whether the GPU of ``rank``, or a process that it has started in this step, works."""
        track = self._tracks.get(rank)
        return track is not None and track.works(self._now_ns, self._stall.ns)

    @property
    def now_ns(self) -> int:
        """The time that has been watched."""
        return self._now_ns

    @property
    def limit_ns(self) -> float:
        """How long a hang may last, from the slowest rank's median step."""
        median_ns = max((t.sample.step_median_ns for t in self._tracks.values()), default=0)
        return max(self._config.hang_s * _SECOND_NS, self._config.hang_steps * median_ns)

    def _judge(self) -> Iterator[Verdict]:
        hang = Timeout.of_hang(self._config, self.limit_ns / _SECOND_NS)
        obstructed = False  # a rank that can't run explains what the others wait for
        for track in self._tracks.values():
            frozen = track.beat_frozen_ns(self._now_ns) > _BEAT_FRESH_NS
            obstructed = obstructed or frozen or track.stopped_ns >= 0
            yield from self._judge_stopped(track, hang)
            yield from self._judge_gil(track, hang)
            yield from self._judge_user(track)
        yield from self._judge_counts()
        if not obstructed:
            yield from self._judge_waiting(hang)

    def _judge_stopped(self, track: _Track, hang: Timeout) -> Iterator[Verdict]:
        held_ns = self._now_ns - track.stopped_ns
        if track.stopped_ns >= 0 and held_ns > hang.ns:
            by = "a debugger" if track.sample.state == "t" else "a signal"
            how = f"the process has been stopped by {by} for {_seconds(held_ns)} ({hang.setting})"
            yield Verdict(track.sample.rank, FailureKind.STOPPED, how, RESTART)

    def _judge_gil(self, track: _Track, hang: Timeout) -> Iterator[Verdict]:
        held_ns = track.beat_frozen_ns(self._now_ns)
        if not held_ns:
            return
        frozen_ns, still_ns = self._gil_held_ns(track)
        asleep = self._allowed(_GIL_ASLEEP, self._extended(hang, track.sample.step))
        busy = self._extended(Timeout.of(self._config, "gil_busy_s"), track.sample.step)
        # A CUDA call may spin with the GIL while its GPU waits for the network.
        busy = self._allowed(_GIL_BUSY, busy).with_retries(self._config, track.sample.retry_s)
        how = f"the GIL has been held for {_seconds(held_ns)}"
        if still_ns > asleep.ns:
            how += f" without CPU time or I/O ({asleep.setting})"
        elif frozen_ns > busy.ns:
            how += f", with CPU time or I/O going on ({busy.setting})"
        else:
            return
        yield Verdict(track.sample.rank, FailureKind.GIL, how, RESTART)

    def _judge_user(self, track: _Track) -> Iterator[Verdict]:
        """User code that merely takes long (also imports, compiles, downloads, data loading)."""
        sample = track.sample
        if not sample.alive or sample.phase in _QUIET_PHASES or track.stopped_ns >= 0:
            return
        if sample.idle_allowed:
            return
        may_wait = sample.phase in _LOOP_PHASES or sample.phase is Phase.SAVING
        if may_wait and (sample.where is not Where.USER or sample.pending):
            return  # whoever it waits for is to blame, or nobody
        held_ns, timeout = self._now_ns - track.since_ns, self._stall
        if sample.phase in _LOOP_PHASES:
            timeout = self._extended(timeout, sample.step)
        elif sample.phase is not Phase.RESTORING or held_ns < _WORK_TIMEOUTS * timeout.ns:
            held_ns = min(held_ns, self._now_ns - track.process.since_ns)
        phase = sample.phase.name.lower()
        how = f"no progress in phase {phase} after step {sample.step} for {_seconds(held_ns)}"
        # A restart does not help a rank whose file system has stalled.
        restarts = sample.phase is not Phase.SAVING
        if restarts and min(held_ns, track.stalled_ns) > timeout.ns:
            yield Verdict(sample.rank, FailureKind.STALL, f"{how} ({timeout.setting})", RESTART)
        elif held_ns > self._config.user_warn_s * _SECOND_NS:
            if sample.loading and self.ended_waits.is_usual(LOADING, held_ns / _SECOND_NS):
                return
            if not restarts:
                how += " (detection.user_warn_s)"
            elif track.worked_ns == self._now_ns:
                how += f"; it is working, which delays the restart ({timeout.setting})"
            else:
                how += f"; a restart follows {self._restart_time(track, timeout)}"
            yield Verdict(sample.rank, FailureKind.STALL, how, WARN)

    def _restart_time(self, track: _Track, timeout: Timeout) -> str:
        """When a stalled rank is restarted: at ``timeout``, unless another rule applies first."""
        sample, latest = track.sample, f"at {timeout.seconds:g} s ({timeout.setting})"
        job_wide = self._config.diagnosis and len(self._ranks) > 1
        if track.beat_frozen_ns(self._now_ns) > _BEAT_FRESH_NS:
            return f"{latest}, or sooner if the GIL stays held"
        if job_wide and sample.gpu_behind:
            return f"{latest}, or sooner if its GPU is stuck"
        loader = self._allowed(LOADING, Timeout.of(self._config, "loader_stall_s"))
        restartable = sample.loading and sample.steps_done and not self._hangs.at(sample.step)
        if job_wide and restartable and loader.seconds < timeout.seconds:
            return (
                f"at {loader.seconds:g} s ({loader.setting}) if its data loader is idle while "
                f"other ranks wait, otherwise {latest}"
            )
        return latest

    def _judge_counts(self) -> Iterator[Verdict]:
        """Ranks that had enqueued another number of collectives than most at the same boundary."""
        # All ranks of the group, or, where other nodes' counts never come, all that do tell.
        wanted = self._ranks if self._ranks <= self._counting else self._counting
        for step in sorted(self._uneven):
            counts = self._counts[step]
            if len(wanted) < 2 or not wanted <= counts.keys():
                continue
            if len({counts[rank] for rank in wanted}) == 1:
                continue
            ranks, usual = deviating({rank: counts[rank] for rank in wanted})
            for rank in ranks:
                how = f"{counts[rank]} collectives up to step {step}, other ranks {usual}"
                yield Verdict(rank, FailureKind.DESYNC, how, RESTART, step - 1)
            return

    def _judge_waiting(self, timeout: Timeout) -> Iterator[Verdict]:
        """Ranks that are missing from a collective in which all others wait."""
        tracks = self._tracks
        if any(t.sample.first_use or not t.sample.steps_done for t in tracks.values()):
            timeout = self._stall  # compiling, downloading, connecting
        if not any(_left(track.sample) for track in tracks.values()):
            # A collective that NCCL retries may have completed for the ranks that are ahead.
            retry_s = max((track.sample.retry_s for track in tracks.values()), default=0)
            timeout = timeout.with_retries(self._config, retry_s)
        waiting = {r: t for r, t in tracks.items() if t.waits(self._now_ns, timeout.ns)}
        if not waiting or len(tracks) < 2:
            return
        if any(t.sample.gpu_behind for t in tracks.values()) and not any(
            _left(t.sample) and not t.sample.gpu_behind for t in tracks.values()
        ):
            return
        in_pipeline = any(track.sample.where is Where.PIPELINE for track in waiting.values())
        if in_pipeline and not self._ranks <= tracks.keys():
            return  # later stages finish first, and the slow one may be on another node
        least = min(track.sample.step for track in waiting.values())
        ahead = [r for r, t in tracks.items() if _left(t.sample) or t.sample.step > least]
        if waiting.keys() | set(ahead) != tracks.keys():
            return  # somebody still works: slowness, no evidence
        if ahead:
            how = f"the other ranks have waited in a collective of step {least} for"
            yield from self._blame(ahead, f"{how} {_seconds(timeout.ns)}; this rank left it out")
        elif self._ranks <= tracks.keys():
            yield from self._judge_all_waiting(timeout, least)

    def _judge_all_waiting(self, timeout: Timeout, step: int) -> Iterator[Verdict]:
        """All ranks of the group wait in collectives of one step."""
        tracks = self._tracks
        counts = {rank: track.sample.collectives for rank, track in tracks.items()}
        if min(counts.values()) >= 0 and len(set(counts.values())) > 1:
            least = min(counts.values())
            behind = [rank for rank, count in counts.items() if count == least]
            how = f"waits in collective {least} while others wait in {max(counts.values())}"
            yield from self._blame(behind, how)
            return
        # Nobody is missing.  Where it is not known that all did join (a compile inside backward
        # looks the same), give them longer.
        timeout = self._extended(timeout, step)
        if not all(track.joined for track in tracks.values()):
            timeout = max(timeout, Timeout.of(self._config, "user_warn_s"))
        timeout = self._allowed(_ALL_WAITING, timeout)
        if self._all_waited_ns() > timeout.ns:
            how = f"every rank has waited in the same collective for {_seconds(timeout.ns)}"
            how += f" ({timeout.setting})"
            yield from (Verdict(rank, FailureKind.STALL, how, RESTART) for rank in sorted(tracks))

    def _blame(self, ranks: Iterable[int], how: str) -> Iterator[Verdict]:
        for rank in sorted(ranks):
            yield Verdict(rank, FailureKind.DESYNC, how, RESTART)


def _left(sample: RankSample) -> bool:
    """Whether the rank will join no further collective of the loop."""
    return not sample.alive or sample.phase is Phase.FINISHED


def _seconds(duration_ns: float) -> str:
    return f"{duration_ns / _SECOND_NS:.1f} s"
