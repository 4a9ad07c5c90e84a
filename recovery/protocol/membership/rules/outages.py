"""Decides how long a job waits for an error that can pass, and saves the job before it waits.

The ranks say which errors those are (``runtime/base/transient_errors.py``).  A run that has
never trained does not wait, because a wrong address gives the same errors as an outage.
"""

from __future__ import annotations

from dataclasses import replace

from ftrain.comms.protocol.waits import Wait
from ftrain.recovery.protocol.membership import records
from ftrain.recovery.protocol.membership.decisions import Decision, GiveUp, Stay
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.outage import Outage, OutagePolicy
from ftrain.recovery.protocol.membership.parking import InPlace
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.recovery.protocol.membership.rules.handovers import Handovers

_KEY = "launch.outage_timeout_s"
_STORE_EVERY_TICKS = 100  # so a new coordinator repeats at most this much of a delay
_CAUSE_CHARACTERS_MAX = 400


class Outages:
    """Counts the failures of an outage, and runs the delay before each restart."""

    def __init__(
        self,
        journal: Journal,
        nodes: JobNodes,
        handovers: Handovers,
        in_place: InPlace,
        policy: OutagePolicy,
        max_restarts: int,
        tick_s: float,
    ) -> None:
        self._journal = journal
        self._nodes = nodes
        self._handovers = handovers
        self._in_place = in_place
        self._policy = policy
        self._restarts_max = policy.restarts or max_restarts
        self._tick_s = tick_s
        self._left_ticks = journal.hard.outage.left_ticks

    @property
    def ongoing(self) -> bool:
        """Whether an earlier failure of the present row was one of an outage."""
        hard = self._journal.hard
        return hard.outage.epoch > 0 and hard.outage.row_epoch == hard.row_epoch

    def explains(self, trouble: Trouble) -> bool:
        """Whether the generation has ended only because of errors that the job waits for."""
        causes = trouble.telling()
        if not (self._policy.timeout_ticks and causes.failures) or causes.nodes:
            return False
        return all(failure.transient for failure in causes.failures) and self._has_trained()

    def _has_trained(self) -> bool:
        hard = self._journal.hard
        if hard.script.trained_epoch or hard.trained_without_session or hard.own_checkpoint:
            return True
        return self._nodes.furthest_step > 0  # this includes a restored step

    def watch_training(self) -> None:
        """The ranks run.  Without a Session, only this tells later launches that they have."""
        if not self._journal.hard.trained_without_session and self._nodes.counted_step > 0:
            self._journal.update(trained_without_session=True)

    def judge(self, trouble: Trouble) -> GiveUp | None:
        """Begin the delay after a failure that an outage :meth:`explains`, or give up."""
        hard = self._journal.hard
        if hard.counted_epoch != hard.epoch:
            return None
        uncounted = hard.failures_in_row - hard.counted_failures + bool(self._policy.restarts)
        restart = uncounted or hard.failures_in_row
        cause = trouble.describe(self._nodes.places)
        is_over = restart > self._restarts_max
        self._left_ticks = 0 if is_over else self._policy.delay_ticks(restart, self._restarts_max)
        outage = Outage(
            epoch=hard.epoch,
            row_epoch=hard.row_epoch,
            uncounted=uncounted,
            restart=restart,
            restarts_max=self._restarts_max,
            left_ticks=self._left_ticks,
            cause=cause[:_CAUSE_CHARACTERS_MAX],
        )
        has_waited = self.ongoing
        self._journal.update(outage=outage)
        if not is_over:
            return None
        reason = records.give_up_reason(cause, hard)
        if has_waited:
            seconds = self._policy.timeout_ticks * self._tick_s
            reason += f", and the error has not passed within {_KEY}={seconds:g}"
        return GiveUp(records.EXIT_FAILED, reason)

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self._left_ticks = max(0, self._left_ticks - 1)
        if self._left_ticks % _STORE_EVERY_TICKS == 0:
            self._store()

    def before_start(self) -> Decision | None:
        """Save the newest snapshot while the delay runs; None once the next start may begin."""
        nodes = self._nodes
        # A draining node is gone before long, so its spare can't wait.
        if not self._left_ticks or {*nodes.drains.longer_than(0)} & {*nodes.members}:
            return None
        # A handover needs the ranks to be gone, and parked ones would hold their memory for long.
        if self._in_place.parking is not None:
            self._in_place.cancel("the job has waited for an error to pass")
        # A new coordinator may not have heard of the node that holds the newest snapshot.
        saves = self._handovers.enabled and not nodes.roster.unheard()
        handover = self._handovers.try_to_save() if saves else None
        return handover or Stay(f"waiting for {self._subject()}")

    def granted(self) -> None:
        """A generation begins, which ends the delay."""
        self._left_ticks = 0
        self._store()

    def wait(self) -> Wait | None:
        """Describe the delay, if one is running."""
        if not self._left_ticks or self._journal.hard.ending:
            return None
        return Wait("outage", self._subject(), self._left_ticks * self._tick_s, _KEY)

    def _subject(self) -> str:
        outage = self._journal.hard.outage
        restart = f"restart {outage.restart} of {outage.restarts_max}"
        return f"an error to pass, before {restart}: {outage.cause}"

    def _store(self) -> None:
        outage = self._journal.hard.outage
        if outage.left_ticks != self._left_ticks:
            self._journal.update(outage=replace(outage, left_ticks=self._left_ticks))
