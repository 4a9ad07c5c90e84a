"""The pause with which a drain, a swap, a resize and a stop begin.

The ranks agree on a step boundary and take a snapshot there.  :meth:`Pauses.follow` waits for
that snapshot, for as long as ``pause.py`` allows.
"""

from __future__ import annotations

import math

from ftrain.comms.protocol.messages import NodeState
from ftrain.recovery.protocol.membership.decisions import Decision, Enter, Restart, Stay
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.parking import InPlace
from ftrain.recovery.protocol.membership.pause import PauseClock, has_paused
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.recovery.protocol.membership.rules.checkpoints import Checkpoints
from ftrain.recovery.protocol.membership.rules.last_save import LastSave
from ftrain.recovery.protocol.membership.transitions import Event, Phase


class Pauses:
    """Decides at which step the ranks pause, and when the pause is over.

    In the pause of a drain or a swap, ``hard.leaving`` names the nodes that are to be replaced.
    """

    def __init__(
        self,
        journal: Journal,
        nodes: JobNodes,
        clock: PauseClock,
        in_place: InPlace,
        checkpoints: Checkpoints,
        last_save: LastSave,
    ) -> None:
        self._journal = journal
        self._nodes = nodes
        self._clock = clock
        self._grace_ticks = clock.grace_ticks
        self._in_place = in_place
        self._checkpoints = checkpoints
        self._last_save = last_save
        # The ranks hold, and an awaited checkpoint is written before they get their step.
        self.saves_awaited = False

    def tick(self, phase: Phase) -> None:
        """One unit of logical time has passed."""
        if phase is Phase.PAUSING:
            self._clock.paused_ticks += 1

    def entered(self) -> None:
        """The phase has changed, so the next pause gets its whole time."""
        self._clock.paused_ticks = 0
        self.saves_awaited = False

    def call_off(self) -> Enter | None:
        """Drop a swap whose ranks have come to the end of the script before they could pause."""
        if not (self._journal.hard.leaving and self._nodes.finished()):
            return None
        self._journal.update(leaving=())
        return Enter(Event.ALL_ENDED, "every rank ended before the swap")

    def follow(self) -> Decision | None:
        """Agree on a step boundary, and wait until every rank has its snapshot of that step."""
        hard = self._journal.hard
        # Here a drain or a swap waits for its snapshot.
        if hard.leaving and not self.without_snapshot():
            return self._end("the ranks have saved their step")
        timed_out = self.left_ticks() < 0
        if timed_out and self._nodes.runs_without_session and not self._nodes.all_done():
            self._journal.update(script_killed=bool(hard.stop_cause))
            return self._end("the script has not exited in time")
        if timed_out and not self._last_save.lacks_only_exits:
            self._journal.update(
                timed_out_at=self._nodes.reached_step, timed_out_on_notice=self.clock().noticed
            )
            self._in_place.cancel("no step ended in time")
            return self._end("no step ended in time: saving the newest snapshot")
        if hard.stop_step < 0:
            return self._agree_on_step()
        if hard.leaving:
            self._checkpoints.follow(Phase.PAUSING)
            return None
        # In a stop or a resize, the ranks exit after their snapshot.
        return self._last_save.after_pause(timed_out=timed_out)

    def awaits_script(self) -> bool:
        """Whether a script without a Session may still save, whatever has failed elsewhere."""
        nodes = self._nodes
        hard = self._journal.hard
        if not (hard.stop_cause and nodes.runs_without_session) or self.left_ticks() < 0:
            return False
        current = (r for r in nodes.roster.present(nodes.members) if r.epoch == hard.epoch)
        at_work = (NodeState.STARTING, NodeState.RUNNING)
        return any(report.state in at_work and not report.failures for report in current)

    def without_snapshot(self) -> list[int]:
        """The members whose snapshot a drain or a swap still waits for."""
        return [report.node for report in self._nodes.member_reports() if not has_paused(report)]

    def left_ticks(self) -> float:
        """How much longer the pause waits.  A pause that only adds nodes is in no hurry."""
        nodes = self._nodes
        hard = self._journal.hard
        reports = nodes.member_reports()
        if nodes.runs_without_session and (hard.stop_cause or nodes.drains.waited(nodes.members)):
            # No save follows the script's own.  Machines often outlive a short notice.
            clock = self.clock()
            return max(clock.left_ticks, self._grace_ticks - clock.stop_ticks)
        # Without a snapshot to fall back on, nothing is gained by giving up.
        limited = bool(hard.leaving) or self._last_save.has_fallback
        if limited and hard.stop_cause:
            saving = self._last_save.lacks_only_exits
            return self._clock.for_stop(reports, nodes.committed.newest, saving=saving)
        if limited and nodes.drains.waited(nodes.members):
            return self._for_drain(self.clock())
        if hard.leaving:
            return self._clock.for_swap(reports, nodes.committed.newest)
        return math.inf

    def clock(self) -> PauseClock:
        """The clock that limits the pause: a stop's, or that of the most urgent drain."""
        if self._journal.hard.stop_cause:
            return self._clock
        drains = self._nodes.drains
        leaving = sorted({*drains.longer_than(0)} & {*self._nodes.members})
        clocks = (drains.clock(node, self._clock) for node in leaving)
        return min(clocks, key=lambda one: one.usable_ticks - one.stop_ticks, default=self._clock)

    def _for_drain(self, clock: PauseClock) -> int:
        to_spare = bool(self._nodes.spares()) and not self._journal.hard.size.growing
        return clock.for_drain(self._nodes.member_reports(), clock.stop_ticks, to_spare=to_spare)

    def _agree_on_step(self) -> Decision | None:
        """Once all ranks hold, choose a boundary that none of them has passed."""
        hard = self._journal.hard
        reports = self._nodes.member_reports()
        self.saves_awaited = False
        if not all(report.pausing or report.state is NodeState.DONE for report in reports):
            return None
        step = max(boundary for r in reports for boundary in (r.step_max, *r.boundaries))
        self.saves_awaited = self._checkpoints.delays_pause(step)
        if self.saves_awaited:
            return None
        # A swap that would lose only one step does not wait, since a long evaluation may come next.
        newest = self._nodes.committed.newest
        recent = newest is not None and newest.epoch == hard.epoch and newest.step >= step - 1
        if recent and hard.leaving and self._in_place.move is None:
            return self._end("the newest step is saved")
        self._journal.update(stop_step=step)
        return Stay(f"all ranks stop at step {step}")

    def _end(self, reason: str) -> Decision:
        """Stop the ranks that are left, or keep them for a move in place."""
        hard = self._journal.hard
        if hard.ending or not hard.leaving:
            self._journal.update(leaving=())
            return Enter(Event.BROKEN, reason)
        return Restart(Trouble(), self._in_place.fallback, self._in_place.move)
