"""Decides how long a planned pause waits for the ranks to end their step.

A stop, a drain, a swap and a resize all begin with a pause: the ranks agree on a step boundary and
take a snapshot there.  Snapshots may be minutes apart, so giving up on that step is expensive, and
the pause waits for as long as the work that follows it leaves time.

Nothing here is persisted.  A new coordinator starts the clocks again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ftrain.comms.protocol.messages import NodeReport, NodeState, VersionId

GRACE_KEY = "launch.stop_grace_s"
NOTICE_KEY = "the cloud's notice"
_SWAP_STEPS = 3  # the current step, one that a rank has just begun, and a margin for slow ones


@dataclass(slots=True)
class PauseClock:
    """The grace period of a stop or a drain, and the timeout of a pause without one."""

    grace_ticks: int
    tick_s: float
    save_ticks: int = 0  # that the save after a pause is expected to take; 0: unknown
    stop_ticks: int = 0  # since the stop signal
    paused_ticks: int = 0
    extra_ticks: int = 0  # that the scheduler allows beyond the grace period
    noticed: bool = False  # the period is that of a cloud's notice

    def restart(self, grace_ticks: int, waited_ticks: int, *, noticed: bool) -> None:
        """Run another period, of which ``waited_ticks`` have passed."""
        self.grace_ticks = grace_ticks
        self.stop_ticks = waited_ticks
        self.extra_ticks = 0
        self.noticed = noticed

    @property
    def key(self) -> str:
        """What sets the period, for messages."""
        return NOTICE_KEY if self.noticed else GRACE_KEY

    @property
    def reserve_ticks(self) -> int:
        """The part of the grace period that is kept for the save.  A step always gets some time."""
        return min(self.save_ticks or self.grace_ticks // 2, self.grace_ticks * 3 // 4)

    @property
    def usable_ticks(self) -> int:
        """The time from a signal until the save has to begin."""
        return self.grace_ticks - self.reserve_ticks

    @property
    def left_ticks(self) -> int:
        """The rest of a stop's grace period."""
        return self.grace_ticks + self.extra_ticks - self.stop_ticks

    @property
    def kill_ticks(self) -> int:
        """The time that killed ranks have to exit before the last save."""
        return min(self.grace_ticks // 4, max(self.left_ticks, self.reserve_ticks // 2))

    def allow(self, ticks: int) -> None:
        """The stop may take this much longer, even if its grace period ends before."""
        self.extra_ticks = max(0, self.stop_ticks + ticks - self.grace_ticks)

    def for_stop(
        self, members: Sequence[NodeReport], committed: VersionId | None, *, saving: bool = False
    ) -> int:
        """The ticks that a stop still waits.  ``saving``: it waits only for the script's end."""
        # Extra time goes to the save first, but takes nothing from the step.
        reserve = max(
            self.reserve_ticks, min(self.save_ticks, self.reserve_ticks + self.extra_ticks)
        )
        # One step is not worth a late save.
        if not (saving or _unsaved_steps(members, committed)):
            reserve = max(reserve, self.grace_ticks // 2)
        return self.left_ticks - reserve

    def for_drain(self, members: Sequence[NodeReport], waited_ticks: int, *, to_spare: bool) -> int:
        """The ticks that a drain still waits.  A spare needs the leaving node until it trains.

        If the start takes too long for that, the job will stop, and the step gets all the time.
        """
        start_s = max(r.phases.stepped_ns - r.phases.forked_ns for r in members) / 1e9
        start_ticks = max(round(start_s / self.tick_s), self.grace_ticks // 8)
        fits = to_spare and start_ticks <= self.usable_ticks // 2
        return self.usable_ticks - waited_ticks - (start_ticks if fits else 0)

    def for_swap(self, members: Sequence[NodeReport], committed: VersionId | None) -> int:
        """The ticks that a swap still waits: about as long as giving up would cost."""
        steps = _SWAP_STEPS + _unsaved_steps(members, committed)
        cost_s = steps * max(report.step_s for report in members)
        return max(self.grace_ticks, round(cost_s / self.tick_s)) - self.paused_ticks


def has_paused(report: NodeReport) -> bool:
    """Whether a swap need not wait for this node's ranks any longer."""
    return report.saved_for_move or report.state in (NodeState.PARKED, NodeState.DONE)


def timeout_text(steps: int, *, noticed: bool = False) -> str:
    """What the user is told about a pause that has timed out."""
    cost = f"{steps} step{'s' * (steps != 1)}"
    if noticed:
        return f"no step ended in time for {NOTICE_KEY}, which cost {cost}"
    return f"no step ended in time to be saved, which cost {cost}: raise launch.stop_grace_s"


def _unsaved_steps(members: Sequence[NodeReport], committed: VersionId | None) -> int:
    updated = max((report.updates.step for report in members), default=0)
    return max(0, updated - (committed.step if committed is not None else 0))
