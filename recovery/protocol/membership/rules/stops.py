"""Decides what a stop request does, and how long a stop and the ranks' exits may take."""

from __future__ import annotations

import math

from ftrain.comms.protocol.messages import NodeState
from ftrain.recovery.protocol.membership.decisions import End, Enter, GiveUp
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.pause import PauseClock
from ftrain.recovery.protocol.membership.phase_waits import STOP_TIMEOUT_KEY
from ftrain.recovery.protocol.membership.records import EXIT_FORCED
from ftrain.recovery.protocol.membership.roster import is_at_rest
from ftrain.recovery.protocol.membership.saving import FinalSave
from ftrain.recovery.protocol.membership.transitions import Event, Phase

# A first step that has just ended is reported within this time.
_REPORT_S = 1.0


class Stops:
    """Records a stop request, and runs its grace period on ``clock``.

    A cloud's notice has a period of its own.  The clock runs whichever period ends first.
    """

    def __init__(
        self, journal: Journal, nodes: JobNodes, clock: PauseClock, final: FinalSave
    ) -> None:
        self._journal = journal
        self._nodes = nodes
        self._clock = clock
        self._final = final
        self._grace_ticks = clock.grace_ticks
        self._has_grace_period = False  # something other than a notice has asked for the stop

    def ask(self, phase: Phase, cause: str, *, noticed: bool = False) -> End | None:
        """Record the first request, which the phases then act on.  A forced stop ends the job."""
        if phase is Phase.FINISHED:
            return None
        if cause.startswith("force"):
            return End(EXIT_FORCED, f"stopped by force: {cause}")
        clock = self._clock
        if not self._journal.hard.stop_cause:
            self._journal.update(stop_cause=cause)
            self._final.handover.failed.clear()  # as in `give_up`
            # The grace period of a draining member has been running since its signal.
            drains = self._nodes.drains
            signalled = {node for node in self._nodes.members if not drains.deadline(node)}
            clock.stop_ticks = drains.waited(signalled)
            self._has_grace_period = bool(clock.stop_ticks)
        if not noticed:
            self._has_grace_period = True
            if clock.noticed and self._grace_ticks < clock.left_ticks:
                clock.restart(self._grace_ticks, 0, noticed=False)
        self.follow_notices(phase)
        return None

    def follow_notices(self, phase: Phase) -> None:
        """Keep a stop within the notices of the nodes whose state it saves."""
        hard = self._journal.hard
        if not hard.stop_cause:
            return
        nodes = self._nodes
        clock = self._clock
        first = nodes.drains.first_deadline({*nodes.members, *hard.seats, *nodes.donors(phase)})
        is_limited = self._has_grace_period or clock.noticed
        if first is not None and (not is_limited or first.left_ticks < clock.left_ticks):
            clock.restart(first.period_ticks, first.waited_ticks, noticed=True)

    def notice_left_s(self) -> float | None:
        """The time until the deadline, if a notice limits the stop."""
        return self._clock.left_ticks * self._clock.tick_s if self._clock.noticed else None

    def during_start(self, *, cut_off: bool) -> Enter | None:
        """Stop ranks that are starting, unless their first step is ending: then they can pause.

        A script without a Session gets its signal and its time instead.
        ``cut_off``: a link keeps that step from ending.
        """
        if self._nodes.runs_without_session:
            return Enter(Event.PAUSE, f"stopping: {self._journal.hard.stop_cause}")
        clock = self._clock
        reports = self._nodes.member_reports()
        restored = all(report.updates.step_offset is not None for report in reports)
        may_have_stepped = restored and clock.stop_ticks * clock.tick_s < _REPORT_S
        stepped = any(report.state is NodeState.RUNNING for report in reports)
        has_time = clock.for_stop(reports, self._nodes.committed.newest) > 0
        if has_time and not cut_off and (stepped or may_have_stepped):
            return None
        return Enter(Event.STOP_ASKED, f"stopping before a step: {self._journal.hard.stop_cause}")

    def give_up(self, decision: GiveUp) -> Enter | End | None:
        """Have the job end once its newest snapshot is saved, or at once if it saves none."""
        self._journal.update(giving_up=decision.reason, give_up_code=decision.exit_code)
        if not self._final.enabled:
            return End(decision.exit_code, decision.reason)
        self._final.handover.failed.clear()  # saves during a wait don't use up the last one's tries
        return None if decision.event is None else Enter(decision.event, decision.reason)

    def expect_save(self, save_s: float) -> None:
        """Keep this much of the grace period for the save."""
        self._clock.save_ticks = math.ceil(save_s / self._clock.tick_s)

    def extend(self, left_s: float) -> None:
        """Allow the stop this much more time, even if its grace period ends before."""
        if not self._clock.noticed:
            self._clock.allow(round(left_s / self._clock.tick_s))

    def tick(self, phase: Phase) -> End | None:
        """Run the grace period.  A job that has given up has one only after a stop request."""
        hard = self._journal.hard
        ending = phase in (Phase.STARTING, Phase.PAUSING) or (hard.giving_up and hard.ended < 0)
        if not (ending and hard.stop_cause):
            return None
        self._clock.stop_ticks += 1
        # The other nodes may still complete the save after a short notice has run out.
        is_over = self._clock.left_ticks < 0 and self._clock.stop_ticks > self._grace_ticks
        if is_over and hard.giving_up:
            why = f"what memory holds could not be saved within {self._clock.key}"
            return End(*self._final.end_unsaved(hard, why))
        return None

    def exit_timeout(self) -> tuple[int, str]:
        """The ticks that killed ranks have to exit, and the setting that gives them."""
        timeout = (self._nodes.quarantine.policy.stop_ticks, STOP_TIMEOUT_KEY)
        if not self._journal.hard.ending:
            return timeout
        # The last save needs the rest of the grace period.
        return min(timeout, (self._clock.kill_ticks, self._clock.key))

    def watch_exits(self, phase: Phase, *, parking: bool) -> None:
        """Once per tick: quarantine the nodes whose killed ranks don't exit in time."""
        hard = self._journal.hard
        killing = phase in (Phase.STOPPING, Phase.GATHERING) and not parking
        told = self._nodes.roster.present() if killing else ()
        # An ending job does not wait for ranks that can't write any more.
        awaited = (r for r in told if not (hard.ending and r.exiting_epoch >= hard.epoch))
        alive = [report.node for report in awaited if not is_at_rest(report, hard.epoch)]
        ticks_max, _ = self.exit_timeout()
        self._nodes.quarantine.watch_stops(alive, ticks_max)
