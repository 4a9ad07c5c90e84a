"""When to log the schedule of snapshots and parity, when to warn of its cost, and the words.

No I/O.
"""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.checkpoint.interval import COSTLY_S_MAX, follows_writes
from ftrain.comms.protocol.messages import NO_MTBF, Mtbf
from ftrain.configs.schema import CheckpointConfig, SnapshotConfig
from ftrain.launch.common.output.formatting import age_text, count_text
from ftrain.launch.common.run_files.events import ScheduleData, ScheduleEvent
from ftrain.recovery.protocol.failure_history import MTBF_S_MAX

_LARGE_CHANGE = 2.0
_QUIET_S = 60.0  # at least, between two announcements, unless the failure rate has risen
# Protection gets a warning once it has lost this much time, at this multiple of its budget.
_COSTLY_S = 60.0
_COSTLY_BUDGETS = 1.5


def schedule_of(
    snapshot_steps: int,
    parity_steps: int,
    step_s: float,
    overhead: float,
    step_overhead: float = 0.0,
    mtbf: Mtbf = NO_MTBF,
) -> ScheduleData:
    """The record for two intervals in steps, when a step takes ``step_s``."""
    return ScheduleData(
        snapshot_steps=snapshot_steps,
        snapshot_s=round(snapshot_steps * step_s, 6),
        parity_steps=parity_steps,
        parity_s=round(parity_steps * step_s, 6),
        overhead=overhead,
        step_overhead=step_overhead,
        mtbf_s=round(mtbf.any_s) if snapshot_steps else 0,
        node_mtbf_s=round(mtbf.node_s) if parity_steps else 0,
    )


def schedule_text(schedule: ScheduleData, cost_remark: str = "") -> str:
    """``snapshots every 12 steps (about 6 s); cost 0.7 %; assuming a failure every 10.0 min``."""
    steps, text = schedule.snapshot_steps, "snapshots only for checkpoints"
    if steps:
        every = "step" if steps == 1 else f"{steps} steps"
        text = f"snapshots every {every} (about {duration_text(schedule.snapshot_s)})"
        if schedule.parity_steps:
            text += f", parity every {duration_text(schedule.parity_s)}"
    text += f"; cost {_percent(schedule.overhead)}{cost_remark}"
    if schedule.mtbf_s:
        text += f"; assuming a failure every {age_text(schedule.mtbf_s)}"
    if schedule.node_mtbf_s:
        text += f" and a node loss every {age_text(schedule.node_mtbf_s)}"
    return text


def duration_text(seconds: float) -> str:
    """Two significant digits: 20 ms, 6.2 s, 40 s, 5.0 min."""
    if seconds >= 10:
        return age_text(seconds)
    return f"{seconds:.2g} s" if seconds >= 0.0995 else f"{1e3 * seconds:.2g} ms"


@dataclass(frozen=True, slots=True)
class ScheduleRules:
    """Decides which measurements are worth an event, and which a warning."""

    snapshot: SnapshotConfig
    checkpoint: CheckpointConfig

    def announcement(self, now: ScheduleData, last: ScheduleEvent | None, now_s: float) -> str:
        """The line that is due at Unix time ``now_s``, or ""; ``last``: the launch's newest."""
        if self.snapshot.fixed:
            return self._fixed_text(now) if last is None and self.over_budget(now) else ""
        if last is not None:
            troubled = now.mtbf_s * _LARGE_CHANGE < last.data.mtbf_s
            quiet = 0 <= now_s - last.wall_s < _QUIET_S and not troubled
            if quiet or not self._has_changed(last.data, now):
                return ""
        if not now.snapshot_steps:
            return self._no_snapshots_text()
        remark = ""
        if self._is_bookkeeping(now):
            remark = (
                f", more than {self._budget_text} because steps are so short that the bookkeeping "
                f"in each takes {_percent(now.step_overhead)}"
            )
        grows = last is None and 0 < now.mtbf_s < MTBF_S_MAX / 2 and not self.checkpoint.mtbf_s
        hint = " for now: the intervals grow while nothing fails" if grows else ""
        return schedule_text(now, remark) + hint

    def is_warning(self, now: ScheduleData) -> bool:
        """Whether the line says that the run has no regular snapshots, so the user must see it."""
        return not (self.snapshot.fixed or now.snapshot_steps)

    def cost_warning(self, now: ScheduleData, lost_s: float, elapsed_s: float) -> str:
        """A warning if ``lost_s`` of the last ``elapsed_s`` is enough to act on; else ""."""
        if lost_s < _COSTLY_S or lost_s < _COSTLY_BUDGETS * self.snapshot.budget * elapsed_s:
            return ""
        head = (
            f"protection has taken {age_text(lost_s)} of the last {age_text(elapsed_s)} "
            f"({_percent(min(1.0, lost_s / max(elapsed_s, 1e-9)))}), more than {self._budget_text}"
        )
        if now.step_overhead > now.overhead / 2:
            return (
                f"{head}, mostly because steps are so short that the bookkeeping in each takes "
                f"{_percent(now.step_overhead)}: do more work in a step, as with a larger batch"
            )
        if self.snapshot.fixed:
            return f"{head}: {self._fixed_advice()}"
        return (
            f"{head}: take fewer snapshots with a snapshot.every_steps above {now.snapshot_steps}, "
            "or raise snapshot.overhead_max to accept the cost"
        )

    @property
    def _budget_text(self) -> str:
        if self.snapshot.overhead_max is None:
            return f"the budget of {100 * self.snapshot.budget:g} %"
        return f"snapshot.overhead_max={self.snapshot.overhead_max:g}"

    def over_budget(self, now: ScheduleData) -> bool:
        """Whether the overhead exceeds the budget by enough to show in the printed figure."""
        return round(now.overhead, 3) > self.snapshot.budget

    def _is_bookkeeping(self, now: ScheduleData) -> bool:
        return self.over_budget(now) and now.step_overhead > self.snapshot.budget / 2

    def _has_changed(self, old: ScheduleData, new: ScheduleData) -> bool:
        """Slower steps alone change no schedule, and good news about the cost needs no line."""
        if not (old.snapshot_steps or new.snapshot_steps):
            return False
        return (
            (old.snapshot_steps != new.snapshot_steps and _far(old.snapshot_s, new.snapshot_s))
            or (old.parity_steps != new.parity_steps and _far(old.parity_s, new.parity_s))
            or (self._is_bookkeeping(new) and not self._is_bookkeeping(old))
        )

    def _fixed_text(self, now: ScheduleData) -> str:
        head = f"snapshots and parity cost {_percent(now.overhead)} of the time"
        head = head if now.parity_steps else head.replace(" and parity", "")
        head += f", more than {self._budget_text}"
        if now.step_overhead > now.overhead / 2:
            return (
                f"{head}, mostly because steps are so short that the bookkeeping in each takes "
                f"{_percent(now.step_overhead)}: raise snapshot.overhead_max to accept that"
            )
        return f"{head}: {self._fixed_advice()}"

    def _fixed_advice(self) -> str:
        keys = {
            "snapshot.every_steps": self.snapshot.every_steps,
            "snapshot.parity_lag_max": self.snapshot.parity_lag_max,
        }
        given = " and ".join(f"{key}={value}" for key, value in keys.items() if value is not None)
        return (
            f"remove {given} to let ftrain choose the schedule, or raise "
            "snapshot.overhead_max to accept the cost"
        )

    def _no_snapshots_text(self) -> str:
        head, config = f"{self._budget_text} is too small for regular snapshots", self.checkpoint
        if not config.enabled:
            return f"{head}, and checkpoints are off: a failure costs all training. Raise it"
        every = duration_text(config.every_s)
        if follows_writes(config) and self.snapshot.overhead_max is None:
            every = duration_text(COSTLY_S_MAX)
        if config.durable_every_steps:
            every = count_text(config.durable_every_steps, "step")
        return (
            f"{head}, so they are taken only for checkpoints: while those succeed, a failure "
            f"costs up to {every} of training. Raise it to risk less"
        )


def _far(a_s: float, b_s: float) -> bool:
    return max(a_s, b_s) >= _LARGE_CHANGE * min(a_s, b_s)


def _percent(share: float) -> str:
    return f"{100 * share:.1f} %"
