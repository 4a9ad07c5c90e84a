"""``diloco.own_pace``: how many steps of a round each group trains, and when it is late.

All groups count the same steps.  A slower one skips some of them, so schedules, the position in
the data and the end of the run are those of the fleet.

An exchange begins with *polls*: all-gathers of headers, which a group that is ready repeats, and
which a thread of every other group answers.  The first poll in which nobody is still training
decides who contributes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import Header, Purpose, Record
from ftrain.runtime.extensions.replicas.diloco.protocol.schedule import Schedule

_ROUND_UP = 0.25  # steps: one too many delays all groups, and one too few only this one
_KEEP_BELOW, _KEEP_ABOVE = 0.3, 0.9  # steps by which a plan may be off and stay as it is
_KEEP_SHARE = 0.03  # the same, as a share of its steps.  A new plan discards prefetched batches
_FINISH_SHARE = 0.1  # of a round: a group that is awaited still trains so many steps
_GRACE_SHARE, _GRACE_MIN_S = 0.25, 1.0  # of a round: a group is awaited so long before it is late
_POLLS_PER_ROUND, _POLL_MIN_S, _POLL_MAX_S = 20, 0.05, 1.0
_SCALE_MAX = 1.5  # times an outer rate of 0.7, Nesterov's method is still stable at any momentum


def rescaled(record: Record, headers: Mapping[int, Header]) -> Record:
    """``record`` with an average that stands for as many steps as the fastest group has trained.

    Groups with few steps have moved less far, and would otherwise lower the outer rate.
    """
    # A weight divided by the samples per step is proportional to the group's steps.
    senders = [(one.weight, one.weight / one.samples) for one in headers.values() if one.weight]
    if record.purpose is not Purpose.STEP or not senders:
        return record
    most = max(steps for _, steps in senders)
    divisor = sum(weight * (steps / most) for weight, steps in sorted(senders))
    return replace(record, weight=max(divisor, record.weight / _SCALE_MAX))


def planned(record: Record, before: Record, headers: Mapping[int, Header], steps: int) -> Record:
    """``record`` with each group's steps per round, of which the fastest group trains all."""
    times = {g: h.step_s for g, h in headers.items() if h.step_s and h.purpose.contributes}
    fastest_s = min(times.values(), default=0.0)
    old = {one.group: one.steps for one in before.roster}

    def steps_of(group: int) -> int:
        if headers[group].purpose is Purpose.LATE:  # it may stay away, and needs no samples then
            return 0
        if times.get(group, fastest_s) == fastest_s:
            return steps
        ideal, kept = steps * fastest_s / times[group], old.get(group, 0)
        margin = _KEEP_SHARE * kept
        if kept > 0 and -_KEEP_BELOW - margin <= ideal - kept <= _KEEP_ABOVE + margin:
            return kept
        return max(1, int(ideal + _ROUND_UP))

    roster = tuple(replace(one, steps=steps_of(one.group)) for one in record.roster)
    return replace(record, roster=roster, round_s=steps * fastest_s)


@dataclass(slots=True)
class Attendance:
    """One group's answers to polls.  The training loop calls :meth:`claim` and :meth:`submit`."""

    group: int
    schedule: Schedule
    deadline_s: float
    record: Record  # the newest
    began_s: float  # when that exchange was complete
    missed: int = 0  # exchanges that are complete, and that the training loop has yet to reach
    claimed: bool = False
    own: Header | None = None
    standing_in: bool = False  # it has answered LATE, and the outcome is not known yet
    awaited_s: float | None = None  # since when another group is waiting

    def claim(self) -> bool:
        """The loop has reached an exchange, and :attr:`standing_in` is false.  Returns whether it
        is in time; :meth:`submit` then has to follow."""
        self.claimed = not self.missed
        self.missed = max(0, self.missed - 1)
        return self.claimed

    def submit(self, header: Header) -> None:
        """This group is ready."""
        self.claimed, self.own = True, header

    def must_hurry(self, steps_left: int) -> bool:
        """Whether to skip the optimizer steps that are left before the next exchange."""
        slack = self.schedule.overlap + _FINISH_SHARE * self.schedule.inner_steps
        # Once this group has reached the exchange that others wait for, it is no longer behind.
        awaited = self.awaited_s is not None and not self.claimed
        return self.missed > 0 or (awaited and steps_left > slack)

    @property
    def poll_s(self) -> float:
        """The time between the polls of a group that is ready."""
        return min(max(self.record.round_s / _POLLS_PER_ROUND, _POLL_MIN_S), _POLL_MAX_S)

    def answer(self, now_s: float) -> Header | None:
        """The header for the next poll; None while the contribution is being computed."""
        if self.claimed:
            return self.own and replace(self.own, urgent=self._is_urgent(self.own, now_s))
        self.standing_in = self.missed > 0 or self._is_overdue(now_s)
        return Header(Purpose.LATE if self.standing_in else Purpose.TRAINING)

    def undecided(self, headers: Mapping[int, Header], now_s: float) -> None:
        """A poll has ended without an exchange."""
        self.standing_in = False
        if not any(one.urgent for group, one in headers.items() if group != self.group):
            self.awaited_s = None
        elif self.awaited_s is None:
            self.awaited_s = now_s

    def concluded(self, record: Record, now_s: float) -> None:
        """An exchange or a roll call is complete."""
        if not self.standing_in:
            self.claimed, self.own = False, None
        elif record.purpose is not Purpose.ROLL_CALL:
            self.missed += 1
        self.record, self.began_s = record, now_s
        self.standing_in, self.awaited_s = False, None

    def _is_urgent(self, own: Header, now_s: float) -> bool:
        """A group with few steps may be early, and must not hurry the others then."""
        steps = next((one.steps for one in self.record.roster if one.group == self.group), -1)
        if own.purpose is Purpose.ROLL_CALL or not 0 <= steps < self.schedule.inner_steps:
            return True
        return now_s >= self.began_s + self.record.round_s / self.schedule.fragments

    def _is_overdue(self, now_s: float) -> bool:
        if self.awaited_s is None:
            return False
        schedule = self.schedule
        round_s = self.record.round_s or self.awaited_s - self.began_s
        overlap_s = round_s * schedule.overlap / schedule.inner_steps
        grace_s = max(round_s * _GRACE_SHARE + overlap_s, _GRACE_MIN_S)
        # The others train on during the overlap, so a group may stay that far behind for good.
        # Only then do they wait, which is what the deadline limits.
        return now_s >= self.awaited_s + min(grace_s, overlap_s + self.deadline_s)
