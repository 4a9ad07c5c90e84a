"""``diloco.own_pace``: how many steps of a round each group trains, and when a group is late.

All groups count the same steps, but a slower group skips some of them.  So the learning rate
schedules, the position in the data and the end of the run are those of the whole fleet.  A group's
*plan* is the number of optimizer steps that it trains in each round.

An exchange begins with *polls*, which are all-gathers of headers:

1. A group whose training loop has reached the exchange is *ready*, and polls repeatedly.
2. In every other group a thread answers TRAINING, which makes the exchange wait.
3. Once a ready group's header is *urgent*, the others are *awaited*.  They skip their remaining
   steps, unless only a few are left.
4. A group that has been awaited for a grace period answers LATE.  Its thread then *stands in* for
   it: the thread receives the sum, and the loop merges that when it arrives.
5. The first poll in which no group answers TRAINING decides who contributes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import Header, Purpose, Record
from ftrain.runtime.extensions.replicas.diloco.protocol.schedule import Schedule

# A plan is rounded down after adding this, in steps.  It is less than a half, because one step too
# many delays all groups, whereas one too few only idles this group.
_ROUND_UP = 0.25
# A new plan discards prefetched batches.  So a plan is kept while the ideal one is at most so many
# steps below or above it, plus this share of its steps.
_KEEP_BELOW = 0.3
_KEEP_ABOVE = 0.9
_KEEP_SHARE = 0.03
# An awaited group still trains its remaining steps if they fit into the overlap and this share of
# a round.
_FINISH_SHARE = 0.1
# The grace period is the overlap and this share of a round's time, but at least the minimum.
_GRACE_SHARE = 0.25
_GRACE_MIN_S = 1.0
# A ready group polls so often in a round's time, with a pause that stays within these limits.
_POLLS_PER_ROUND = 20
_POLL_MIN_S = 0.05
_POLL_MAX_S = 1.0
# The average is scaled up by at most this.  With so many times an outer learning rate of 0.7,
# Nesterov's method is still stable at any momentum.
_SCALE_MAX = 1.5


def rescaled(record: Record, headers: Mapping[int, Header]) -> Record:
    """Return ``record`` with a divisor that scales the average up to the fastest group's steps.

    Groups with few steps have moved less far, and would otherwise lower the outer learning rate.
    ``headers`` are those of the groups in the sum.  The final sync is not scaled.
    """
    # Each contributing group's weight, and a number that is proportional to its steps.
    senders = [
        (header.weight, header.weight / header.samples)
        for header in headers.values()
        if header.weight
    ]
    if record.purpose is not Purpose.STEP or not senders:
        return record
    most = max(steps for _, steps in senders)
    # Sorting fixes the order of the additions, so that all groups get the same bits.
    divisor = sum(weight * (steps / most) for weight, steps in sorted(senders))
    return replace(record, weight=max(divisor, record.weight / _SCALE_MAX))


def planned(record: Record, before: Record, headers: Mapping[int, Header], steps: int) -> Record:
    """Return ``record`` with each group's plan, and the time that a round should take.

    The fastest group trains all ``steps`` of a round, and the others as many as fit into that time.
    ``before`` is the previous record, and ``headers`` are those of the groups in the sum.
    """
    times = {
        group: header.step_s
        for group, header in headers.items()
        if header.step_s and header.purpose.contributes
    }
    fastest_s = min(times.values(), default=0.0)
    old_plans = {trainer.group: trainer.steps for trainer in before.roster}

    def plan_of(group: int) -> int:
        # A late group may stay away, and any samples that were assigned to it would be left out.
        if headers[group].purpose is Purpose.LATE:
            return 0
        # A group whose speed is not known yet counts as the fastest.
        if times.get(group, fastest_s) == fastest_s:
            return steps

        ideal = steps * fastest_s / times[group]
        kept = old_plans.get(group, 0)
        margin = _KEEP_SHARE * kept
        if kept > 0 and -_KEEP_BELOW - margin <= ideal - kept <= _KEEP_ABOVE + margin:
            return kept
        return max(1, int(ideal + _ROUND_UP))

    roster = tuple(replace(trainer, steps=plan_of(trainer.group)) for trainer in record.roster)
    return replace(record, roster=roster, round_s=steps * fastest_s)


@dataclass(slots=True)
class Attendance:
    """Decides how one group answers polls.  ``Poller`` owns it, and guards it with a lock.

    The training loop calls :meth:`must_hurry` between optimizer steps, and :meth:`claim` and then
    :meth:`submit` at an exchange.  The polling thread calls :meth:`answer` before each poll, and
    :meth:`undecided` or :meth:`concluded` after it.  All times are monotonic.
    """

    group: int
    schedule: Schedule
    deadline_s: float  # diloco.deadline_s
    record: Record  # of the newest exchange or roll call
    began_s: float  # when that was complete
    missed: int = 0  # exchanges that are complete, and that the training loop has yet to reach
    claimed: bool = False  # the loop has reached the next exchange in time
    own: Header | None = None  # the loop's header for that exchange, once it is ready
    standing_in: bool = False  # the thread has answered LATE, and the outcome is not known yet
    awaited_s: float | None = None  # since when this group is awaited; None: it is not

    def claim(self) -> bool:
        """Note that the loop has reached an exchange, and return whether it is in time.

        If it is, :meth:`submit` has to follow.  Call this only while :attr:`standing_in` is False.
        """
        self.claimed = not self.missed
        self.missed = max(0, self.missed - 1)
        return self.claimed

    def submit(self, header: Header) -> None:
        """Note that this group is ready, and sends ``header`` in the polls from now on."""
        self.claimed = True
        self.own = header

    def must_hurry(self, steps_left: int) -> bool:
        """Return whether to skip the optimizer steps that are left before the next exchange."""
        slack = self.schedule.overlap + _FINISH_SHARE * self.schedule.inner_steps
        # Once this group has reached the exchange that others wait for, it is no longer behind.
        awaited = self.awaited_s is not None and not self.claimed
        return self.missed > 0 or (awaited and steps_left > slack)

    @property
    def poll_s(self) -> float:
        """The time between the polls of a group that is ready."""
        return min(max(self.record.round_s / _POLLS_PER_ROUND, _POLL_MIN_S), _POLL_MAX_S)

    def answer(self, now_s: float) -> Header | None:
        """Return the header for the next poll; None while the contribution is being computed."""
        if self.claimed:
            if self.own is None:
                return None
            return replace(self.own, urgent=self._is_urgent(self.own, now_s))
        self.standing_in = self.missed > 0 or self._is_overdue(now_s)
        return Header(Purpose.LATE if self.standing_in else Purpose.TRAINING)

    def undecided(self, headers: Mapping[int, Header], now_s: float) -> None:
        """Note a poll that has not led to an exchange, and whether this group is awaited."""
        self.standing_in = False
        if not any(header.urgent for group, header in headers.items() if group != self.group):
            self.awaited_s = None
        elif self.awaited_s is None:
            self.awaited_s = now_s

    def concluded(self, record: Record, now_s: float) -> None:
        """Note that an exchange or a roll call is complete, with or without the training loop."""
        if not self.standing_in:
            self.claimed = False
            self.own = None
        elif record.purpose is not Purpose.ROLL_CALL:
            self.missed += 1
        self.record = record
        self.began_s = now_s
        self.standing_in = False
        self.awaited_s = None

    def _is_urgent(self, own: Header, now_s: float) -> bool:
        """Return whether this group, which is ready with the header ``own``, hurries the others.

        A group that skips steps may be early, so it first lets the planned time pass.
        """
        roster = self.record.roster
        plan = next((trainer.steps for trainer in roster if trainer.group == self.group), -1)
        skips_steps = 0 <= plan < self.schedule.inner_steps
        if own.purpose is Purpose.ROLL_CALL or not skips_steps:
            return True
        return now_s >= self.began_s + self.record.round_s / self.schedule.fragments

    def _is_overdue(self, now_s: float) -> bool:
        """Return whether this group has been awaited for longer than its grace period."""
        if self.awaited_s is None:
            return False
        schedule = self.schedule
        # Before any speed is known, take the time that the waiting group needed to get here.
        round_s = self.record.round_s or self.awaited_s - self.began_s
        overlap_s = round_s * schedule.overlap / schedule.inner_steps
        grace_s = max(round_s * _GRACE_SHARE + overlap_s, _GRACE_MIN_S)
        # The others train on during the overlap, so a group may stay that far behind for good.
        # Only after it do they really wait, and the deadline limits only that wait.
        return now_s >= self.awaited_s + min(grace_s, overlap_s + self.deadline_s)
