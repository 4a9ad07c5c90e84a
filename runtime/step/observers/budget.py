"""Measures updates for the overhead budget, and tells the snapshot manager and the agent.

Measuring has a cost of its own.  So between snapshots, only a sample of the updates is measured.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field

from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.messages import Mtbf
from ftrain.runtime.base.patching.catalog import BUDGET
from ftrain.runtime.step.backends.snapshots import SnapshotBackend
from ftrain.runtime.step.budget.hook_cost import digest_ns, recording_ns
from ftrain.runtime.step.budget.stalls import RunQueue, Stall
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepControl
from ftrain.snapshot.protocol.budget import Budget, Needs, parity_steps, snapshot_cost_s
from ftrain.snapshot.protocol.costs import RECENT_UPDATES, CostMeter, Costs, Update
from ftrain.snapshot.protocol.schedule import ScheduleStatus, Wish

_REVIEW_EVERY_S = 0.2  # while snapshots are taken, or the schedule is not settled
_REPEAT_WISH_S = 1.0  # and the time between other reviews
_LEAD_S, _LEAD_UPDATES = 0.5, 3  # for a new schedule to reach every rank
_UPDATE_STEPS_MAX = 4096  # bounds the memory for a loop that calls no optimizer
_SNAPSHOTS_MIN = 2  # measured before the first wish
_WINDOW_S, _WINDOWS = 3.0, 20  # over which the cost of a fixed schedule is averaged
_QUIET_UPDATES = 8  # measured after a snapshot or parity round, before sampling begins
_GAP_UPDATES, _GAP_NS = 32, 30 * 10**9  # the longest gap between two measured updates


@dataclass(slots=True)
class _PendingUpdate:
    """An update whose step times may still be on the GPU."""

    update: Update = field(default_factory=Update)
    stalls: list[Stall] = field(default_factory=list)  # by snapshots
    bookkeeping: list[Stall] = field(default_factory=list)
    nested: list[Stall] = field(default_factory=list)  # the stalls inside of that
    host_s: float = 0.0  # ftrain's work outside all those
    end_step: int = 0
    measured: bool = True  # False: it stands for all updates of a gap


@dataclass(frozen=True, slots=True)
class _Gap:
    """The updates between two measured ones.  Any news ends it early."""

    first_step: int
    end_step: int
    end_ns: int
    status: ScheduleStatus


@observer(Order.COSTS, BUDGET)
class BudgetObserver(StepObserver):
    """Measures protection costs and requests intervals; idle without a snapshot manager."""

    _lifecycle: StepControl

    def __init__(self, lifecycle: StepControl) -> None:
        super().__init__(lifecycle)
        self._config = self._generation.environment.config
        self._backend: SnapshotBackend | None = None
        self._meter, self._budget = CostMeter(), Budget(self._config)
        self._open = _PendingUpdate()
        self._ended: deque[_PendingUpdate] = deque()
        self._durations: deque[tuple[int, float]] = deque()  # another thread may append
        self._background_s = self._parity_wait_s = 0.0
        self._waited_s = math.inf
        self._snapshots = self._rounds = self._stalls = 0
        self._reviewed_s = self._wished_s = -math.inf
        self._host_ns = 0
        self._wish: Wish | None = None
        self._changed_step = 0  # from which the newest wish may be in force
        self._trial_over_step = math.inf  # from which no trial interval can be in force
        self._windows: deque[tuple[float, float, int]] = deque(maxlen=_WINDOWS)
        self._quiet_updates = 0  # measured in a row
        self._update_steps = 0  # of the update that has just been measured; else 0
        self._gap: _Gap | None = None
        self._mtbf = Mtbf(0, 0)  # at the newest review

    def loop_started(self) -> None:
        """Begin to measure, if there are snapshots."""
        if isinstance(backend := self._generation.backend, SnapshotBackend):
            self._backend, self._run_queue = backend, RunQueue()
            self._host_ns = self._other_work_ns()
            self._begin_update(backend, Update())
            self._generation.records.on_duration = self._durations.append

    def step_counted(self) -> None:
        """End the update, if the optimizer has stepped."""
        if (backend := self._backend) is None:
            return
        if self._gap is not None:
            if self._lifecycle.stepped or self._run.step >= self._gap.end_step + _UPDATE_STEPS_MAX:
                self._end_gap(backend)
            return
        update = self._open.update
        update.steps += 1
        self._update_steps = 0
        before_s, self._waited_s = self._waited_s, self._run_queue.waited_s()
        update.delay_s += max(0.0, self._waited_s - before_s)
        if self._lifecycle.stepped or update.steps >= _UPDATE_STEPS_MAX:
            self._end_update(backend)
        self._stalls = len(self._open.stalls)

    def step_ended(self, now_ns: int, collectives: int) -> None:
        """Now and then, take in the updates that are timed, and review the intervals."""
        if (backend := self._backend) is None:
            return
        if (gap := self._gap) is not None and backend.snapshots == self._snapshots:
            over = self._run.step >= gap.end_step or now_ns >= gap.end_ns
            news = backend.pacer.client.schedule_status is not gap.status
            if over or news or self._page[Word.MTBF_S] < self._mtbf.any_s:
                self._unmute("step_counted")
            return
        if gap is not None:
            self._end_gap(backend)
        update = self._open.update
        if backend.snapshots > self._snapshots:
            self._snapshots, update.snapshot, update.capturing = backend.snapshots, True, True
            self._quiet_updates = 0
        announced = self._page[Word.OVERHEAD_PPM]
        if self._quiet_updates >= _QUIET_UPDATES and (announced or self._config.snapshot.fixed):
            # A review in a sampled update would count as a cost of every step.
            if not self._update_steps:
                return
            self._begin_gap(backend, now_ns)
        since_s = now_ns / 1e9 - self._reviewed_s
        if update.snapshot or since_s >= _REPEAT_WISH_S or not announced:
            self._measure()
            if since_s >= _REVIEW_EVERY_S:
                self._reviewed_s = now_ns / 1e9
                self._review(backend, self._reviewed_s)
        if nested := self._open.stalls[self._stalls :]:
            self._open.nested += nested
            self._waited_s = self._run_queue.waited_s()  # their waits are part of their time

    def before_finish(self) -> None:
        """Report the last updates too."""
        if self._backend is not None:
            if self._gap is not None:
                self._end_gap(self._backend)
            self._measure()

    def close(self) -> None:
        """Stop measuring."""
        if self._backend is not None:
            self._backend.stalls = None
            self._lifecycle.time_bookkeeping(None)
            self._backend, self._generation.records.on_duration = None, lambda timed: None
            self._run_queue.close()

    def _begin_gap(self, backend: SnapshotBackend, now_ns: int) -> None:
        step, status = self._run.step, backend.pacer.client.schedule_status
        self._gap = _Gap(step, step + _GAP_UPDATES * self._update_steps, now_ns + _GAP_NS, status)
        self._open.measured = False
        self._lifecycle.time_bookkeeping(None)
        self._mute("step_counted")

    def _end_gap(self, backend: SnapshotBackend) -> None:
        assert self._gap is not None
        gap = self._open
        gap.update.steps = self._run.step - self._gap.first_step
        self._gap = None
        self._end_update(backend)
        self._open.stalls += gap.stalls  # of a snapshot that has begun at this boundary
        self._stalls = len(self._open.stalls)
        self._waited_s = self._run_queue.waited_s()
        self._unmute("step_counted")

    def _end_update(self, backend: SnapshotBackend) -> None:
        ended, status = self._open, backend.pacer.client.schedule_status
        update, ended.end_step = ended.update, self._run.step
        before_ns, self._host_ns = self._host_ns, self._other_work_ns()
        ended.host_s = (self._host_ns - before_ns) / 1e9
        if not backend.quiet:
            statistics, before_s = backend.statistics(), self._background_s
            self._background_s = (statistics.copy_ns + statistics.hash_ns) / 1e9
            blocked_s = sum(stall.host_s for stall in ended.stalls)
            update.background_s = max(0.0, self._background_s - before_s - blocked_s)
        update.parity_wait_s = backend.pacer.parity_wait_s - self._parity_wait_s
        update.parity_rounds = max(0, status.parity_rounds - self._rounds)
        update.parity_cpu_s = status.parity_cpu_s
        update.parity = update.parity or status.parity_open or update.parity_rounds > 0
        self._rounds, self._parity_wait_s = status.parity_rounds, backend.pacer.parity_wait_s
        self._ended.append(ended)
        self._update_steps = update.steps if ended.measured else 0
        is_quiet = backend.quiet and not (update.capturing or update.parity)
        self._quiet_updates = self._quiet_updates + 1 if is_quiet else 0
        capturing = not backend.quiet and backend.capturing
        self._begin_update(backend, Update(capturing=capturing, parity=status.parity_open))

    def _other_work_ns(self) -> int:
        """The host's time so far for the fixed costs of steps, besides those of the boundaries."""
        # A digest is timed with its boundary, but as an outlier.  recording_ns() spreads it out.
        return self._lifecycle.hooks_ns + recording_ns() - digest_ns()

    def _begin_update(self, backend: SnapshotBackend, update: Update) -> None:
        self._open = _PendingUpdate(update)
        backend.stalls = self._open.stalls
        self._lifecycle.time_bookkeeping(self._open.bookkeeping)

    def _measure(self) -> None:
        while self._durations:
            step, seconds = self._durations.popleft()
            first = self._ended[0] if self._ended else self._open
            first.update.seconds += seconds
            if self._ended and step + 1 >= first.end_step:
                self._add(self._ended.popleft())
        self._page[Word.PROTECTION_NS] = int(self._meter.lost_s * 1e9)

    def _add(self, ended: _PendingUpdate) -> None:
        update = ended.update
        if ended.measured:
            update.blocked_s = _seconds(ended.stalls)
            update.bookkeeping_s = _fixed_cost_s(ended)
            self._meter.add(update)
        else:
            self._meter.add_unmeasured(update.steps, update.seconds)

    def _review(self, backend: SnapshotBackend, now_s: float) -> None:
        page, pacer, strategy = self._page, backend.pacer, self._lifecycle.strategy
        groups = len(strategy.groups) if strategy.has_live_copy else 1
        self._mtbf = mtbf = Mtbf(page[Word.MTBF_S], page[Word.NODE_MTBF_S])
        needs = Needs(
            pacer.client.needs_parity,
            pacer.client.lean,
            groups,
            mtbf,
            two_slots=pacer.client.has_two_slots,
            checkpoint_every_s=page[Word.CHECKPOINT_EVERY_S],
        )
        parity_every = parity_steps(pacer.every, pacer.parity_every)
        if self._meter.snapshots < _SNAPSHOTS_MIN or (costs := self._meter.costs()) is None:
            return
        if self._config.snapshot.fixed:
            share = self._measured_share()
        else:
            self._ask(backend, costs, needs, now_s)
            settled = page[Word.OVERHEAD_PPM] or (
                self._budget.settled and self._is_granted(backend) and not self._replays(costs)
            )
            share = self._budget.share(costs, needs, pacer.every, parity_every) if settled else 0.0
        if share:
            page[Word.SNAPSHOT_COST_US] = round(1e6 * snapshot_cost_s(costs, needs))
            page[Word.STEP_OVERHEAD_PPM] = round(
                1e6 * costs.bookkeeping_s / costs.step_s * (1 - share)
            )
            page[Word.OVERHEAD_PPM] = max(1, round(1e6 * share))

    def _ask(self, backend: SnapshotBackend, costs: Costs, needs: Needs, now_s: float) -> None:
        budget, before, client = self._budget, self._wish, backend.pacer.client
        budget.choose(costs, needs, self._meter.snapshots)
        lead = _LEAD_UPDATES * costs.update_steps + math.ceil(_LEAD_S / costs.step_s)
        wish = Wish(backend.epoch, budget.every, budget.parity_every, self._run.step + lead)
        changed = before is None or before.intervals != wish.intervals
        if changed:
            self._changed_step = wish.from_step
        if not budget.settled:
            self._trial_over_step = math.inf
        elif self._trial_over_step == math.inf:
            self._trial_over_step = wish.from_step + lead + (before.every if before else 0)
        if (changed or now_s >= self._wished_s + _REPEAT_WISH_S) and client.wish(wish):
            self._wish, self._wished_s = wish, now_s

    def _is_granted(self, backend: SnapshotBackend) -> bool:
        """Whether the schedule in force follows this rank's newest wish, or at least is no trial.

        A change to a long interval begins only at its next snapshot, so one is often pending.
        """
        step, schedule = self._run.step, backend.pacer.schedule
        if schedule is None:
            return False
        newest = schedule is backend.pacer.timetable.newest
        followed = newest and step >= self._changed_step and schedule.every >= self._budget.every
        return followed or step >= self._trial_over_step

    def _replays(self, costs: Costs) -> bool:
        """Whether the estimates still include a replay's steps, which scan the whole state."""
        until = plan.replay_until if (plan := self._generation.plan) is not None else -1
        return until >= 0 and self._run.step <= until + RECENT_UPDATES * costs.update_steps

    def _measured_share(self) -> float:
        """The overhead share of recent whole snapshot intervals, except the first; 0 if none."""
        meter, windows = self._meter, self._windows
        seconds, _, snapshots = windows[-1] if windows else (0.0, 0.0, 0)
        if meter.seconds < seconds + _WINDOW_S or meter.snapshots < snapshots + _SNAPSHOTS_MIN:
            return 0.0
        windows.append((meter.seconds, meter.lost_s, meter.snapshots))
        seconds, lost_s, _ = windows[0]
        return (meter.lost_s - lost_s) / (meter.seconds - seconds) if len(windows) > 1 else 0.0


def _fixed_cost_s(ended: _PendingUpdate) -> float:
    """What an update has cost whatever the intervals are."""
    at_boundaries_s = max(0.0, _seconds(ended.bookkeeping) - _seconds(ended.nested))
    on_host_s = sum(s.host_s for s in ended.bookkeeping) - sum(s.host_s for s in ended.nested)
    # A GPU waits for the rest of the host's work as much as it does for that at the boundaries.
    exposed = at_boundaries_s / on_host_s if on_host_s > at_boundaries_s else 1.0
    return at_boundaries_s + exposed * ended.host_s


def _seconds(stalls: list[Stall]) -> float:
    return sum(stall.seconds() for stall in stalls)
