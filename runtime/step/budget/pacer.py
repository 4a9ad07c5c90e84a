"""Decides at which boundaries a rank takes snapshots, and whether it waits for parity."""

from __future__ import annotations

import time
from collections.abc import Callable

from ftrain.configs.schema import FtrainConfig
from ftrain.snapshot.client import SnapshotClient
from ftrain.snapshot.protocol.lag import ParityLag
from ftrain.snapshot.protocol.schedule import NEVER, Schedule, Timetable, crossed, serves_checkpoint

# With a fixed interval of up to this many steps, a checkpoint waits for the next regular snapshot.
_AWAITED_STEPS_MAX = 16


class Pacer:
    """Follows the job's schedule.  Without one, the configured or default intervals apply."""

    def __init__(
        self, config: FtrainConfig, client: SnapshotClient, warn: Callable[[str], None]
    ) -> None:
        self.every = config.snapshot.fixed_steps  # the snapshot interval in force, in steps
        self.schedule: Schedule | None = None  # in force; it changes only between optimizer updates
        self.next_is_due = True  # every update gets a snapshot
        self.requested = False  # the next update gets a snapshot
        self.is_held: Callable[[], bool] | None = None  # while true, only a last snapshot is due
        self.timetable = Timetable()
        self.parity_wait_s = 0.0  # in all
        self._config, self._checkpoints = config.snapshot, config.checkpoint
        self.client, self._warn = client, warn
        self._lag = ParityLag(self._config)
        self._previous: int | None = None  # the newest boundary that could have a snapshot
        self._extra_step: int | None = None  # of the newest snapshot outside the schedule
        self._lag_unchecked = False  # in the current update
        self._quiet_steps = range(0)  # boundaries without a snapshot, as long as the status is:
        self._quiet_status = client.schedule_status

    @property
    def parity_every(self) -> int:
        """The parity interval in force, in steps."""
        return self.schedule.parity_every if self.schedule else 1

    @property
    def may_wait(self) -> bool:
        """Whether :meth:`wait_for_parity` may block in any step."""
        return self.client.lean or (self._config.fixed and self.client.needs_parity)

    def may_wait_in(self, step: int) -> bool:
        """Whether :meth:`wait_for_parity` may block the update of ``step``.

        A fixed schedule waits only for parity that lags, so most of its steps are quiet too.
        """
        if not self.may_wait:
            return False
        if self.client.lean:
            return True
        required = self._lag.required_step(step)
        return required is not None and not self.client.has_parity_for(required)

    def start_at(self, step: int) -> None:
        """Training starts or resumes at boundary ``step``."""
        self._previous = step
        self._quiet_steps = range(0)
        self._lag.start_at(step)

    def at_boundary(self, step: int, *, last: bool, copied_step_s: float) -> bool:
        """Whether boundary ``step`` gets a snapshot; the arguments are those of ``capture``."""
        forced = last or self.requested
        self.requested = False
        if self.is_held is not None and not last:
            if self.is_held():
                self.start_at(step)
                self._lag_unchecked = False
                return False
            self.is_held = None
        if may_wait := self.may_wait:
            self.wait_for_parity(step - 1)  # for a step that did not call the optimizer
        is_quiet = step in self._quiet_steps and not (may_wait and self.client.lean)
        if is_quiet and not (forced or self._has_news):
            self._lag_unchecked = not copied_step_s
            self._previous = step
            return False
        self._quiet_status = self.client.schedule_status
        while self.client.schedules:
            self.timetable.add(self.client.schedules.popleft())
        self._lag_unchecked = not (last or copied_step_s)
        due = self._is_due(step, copied_step_s)
        if (due or forced) and not self.timetable.is_due(self._before(step), step):
            self._extra_step = step
        if self._previous is not None and step > self._previous:
            self.next_is_due = self.every <= step - self._previous
        self._previous = step
        self._quiet_steps = range(step + 1, self._next_event(step))
        return due or forced

    @property
    def _has_news(self) -> bool:
        return self.client.schedule_status is not self._quiet_status or bool(self.client.schedules)

    def _next_event(self, step: int) -> int:
        """The first boundary after ``step`` that may get a snapshot, unless there is news."""
        follows_schedule = self.schedule is not None and self.schedule.every > 1
        if self._quiet_status.checkpoint_step >= 0:
            return step + 1
        if follows_schedule:
            found = self.timetable.next_event(step)
        else:  # a longer interval, as in a replica group, is a multiple of this one
            found = step + self._config.fixed_steps - step % self._config.fixed_steps
        if self._checkpoints.enabled and (every := self._checkpoints.every_steps):
            return min(found, step + every - step % every)
        return found

    def _before(self, step: int) -> int:
        return step - 1 if self._previous is None else min(self._previous, step - 1)

    def _is_due(self, step: int, copied_step_s: float) -> bool:
        previous = self._before(step)
        self.schedule = schedule = self.timetable.at(step)
        waiting = self.client.schedule_status.checkpoint_step
        if schedule is not None and schedule.every > 1:
            self.every = schedule.every
            regular = self.timetable.is_due(previous, step) and not self._collides(schedule, step)
            due = regular or serves_checkpoint(waiting, previous, step)
        else:
            self.every = self._fixed_interval(copied_step_s)
            due = crossed(self.every, previous, step)
            if self._config.fixed_steps > _AWAITED_STEPS_MAX:
                due = due or serves_checkpoint(waiting, previous, step)
        durable = self._checkpoints.every_steps if self._checkpoints.enabled else 0
        return due or crossed(durable, previous, step)

    def _collides(self, schedule: Schedule, step: int) -> bool:
        """With two slots, a regular snapshot is left out within half an interval of a checkpoint's.

        It would cost another parity round, and each snapshot waits for that of the one before.
        """
        if schedule.parity_every or schedule.every >= NEVER:
            return False
        near = schedule.every // 2
        every = self._checkpoints.every_steps if self._checkpoints.enabled else 0
        follows = self._extra_step is not None and 0 < step - self._extra_step < near
        return follows or (every > 0 and -step % every < near)

    def _fixed_interval(self, copied_step_s: float) -> int:
        every = self._config.fixed_steps
        if copied_step_s:
            # A power of two: ranks that measure differently still capture many versions together.
            spared = int(self._config.replicated_every_s / (every * copied_step_s))
            return every << max(0, spared.bit_length() - 1)
        return every * self._lag.lean_intervals if self.client.lean else every

    def wait_for_parity(self, step: int | None = None) -> None:
        """Once per update, wait if completing ``step`` would leave parity too far behind.

        Under the budget there is no such bound, and only lean mode waits, for a free slot.
        """
        unchecked, self._lag_unchecked = self._lag_unchecked, False
        step = self._previous if step is None else step
        if not unchecked or step is None:
            return
        needs_slot = self.client.lean and self._is_due(step + 1, 0.0)
        required = self._lag.required_step(step, needs_slot=needs_slot)
        if required is None or not (self._config.fixed or needs_slot):
            return
        began_s = time.monotonic()
        stuck_at = self.client.wait_for_parity(required, self._lag.timeout_s(began_s))
        self.parity_wait_s += (now_s := time.monotonic()) - began_s
        if message := self._lag.record(now_s, step, stuck_at):
            self._warn(message)
