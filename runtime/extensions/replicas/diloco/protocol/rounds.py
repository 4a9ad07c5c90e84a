"""What the groups tell each other in an exchange, and what all of them conclude from it.

An exchange is one round of the fleet, with two collectives.  The first gathers a :class:`Header`
from every group.  The second sums the pseudo-gradients.  The fleet gives all survivors the same
results and the same member lists, so they all derive the same :class:`Record`.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import astuple, dataclass, field, replace
from enum import IntEnum
from operator import add


class Purpose(IntEnum):
    """Why a group takes part in an exchange.  If groups differ, the lowest value wins."""

    STEP = 0  # an outer step of one fragment
    FINAL = 1  # the final average of one fragment
    ROLL_CALL = 2  # no tensors: when a fleet forms, and before it ends
    FOLLOW = 3  # a joining group, which receives the result and contributes nothing
    LATE = 4  # likewise, a group whose training loop has not arrived in time
    TRAINING = 5  # it is about to arrive, so the exchange has to wait

    @property
    def contributes(self) -> bool:
        """Whether the group has reached the exchange."""
        return self < Purpose.FOLLOW


@dataclass(frozen=True, slots=True)
class Header:
    """One group's announcement."""

    purpose: Purpose
    step: int = 0
    fragment: int = 0
    weight: float = 0.0  # by which its pseudo-gradient was multiplied
    finite: bool = True
    history: str = ""  # of its outer state
    digest: str = ""  # of the fragment's outer weights
    batch: int = 1  # samples that the group draws per step, for sharding the data
    samples: int = 1  # per step, for its weight
    ends: bool = False  # it asks to end the run when this exchange is merged
    urgent: bool = False  # groups that still train should come as soon as they can
    step_s: float = 0.0  # its time for an optimizer step; 0: not measured yet
    steps: int = 0  # optimizer steps that it has trained since its previous header
    skipped: int = 0  # and those that it has skipped
    busy_s: float = 0.0  # its time for them
    waited_s: float = 0.0  # and in exchanges

    @property
    def subject(self) -> tuple[int, int, int, str, str]:
        """What must be equal for two pseudo-gradients to be added."""
        step = 0 if self.purpose is Purpose.ROLL_CALL else self.step
        return self.purpose, step, self.fragment, self.history, self.digest


@dataclass(frozen=True, slots=True)
class Trainer:
    """A group that trains; the fields are those of its :class:`Header`."""

    group: int
    batch: int
    samples: int
    steps: int = -1  # that it trains of a round's; -1: all


@dataclass(frozen=True, slots=True)
class Effort:
    """What a group has done for one exchange, or for all; see :class:`Header`."""

    group: int
    steps: int = 0
    skipped: int = 0
    samples: int = 0  # its steps times its samples per step
    weight: float = 0.0
    busy_s: float = 0.0
    waited_s: float = 0.0
    missed: int = 0  # exchanges that it was late for

    @classmethod
    def of(cls, group: int, one: Header) -> Effort:
        """What a header reports."""
        steps, late = (one.steps, one.skipped, one.steps * one.samples), one.purpose is Purpose.LATE
        return cls(group, *steps, one.weight, one.busy_s, one.waited_s, int(late))

    def plus(self, other: Effort) -> Effort:
        """The sum of this effort and another of the same group."""
        return Effort(self.group, *map(add, astuple(self)[1:], astuple(other)[1:]))


@dataclass(frozen=True, slots=True)
class Record:
    """The outcome of an exchange, equal on all groups and ranks."""

    history: str = ""  # names the outer state after it: a hash over all exchanges so far
    previous: str = ""  # the history before it
    count: int = 0  # exchanges of tensors so far
    round: int = 0  # the fleet's number for it
    purpose: Purpose = Purpose.ROLL_CALL
    step: int = 0
    fragment: int = 0
    weight: float = 0.0  # by which the sum is divided; 0: there is no update
    roster: tuple[Trainer, ...] = ()  # who shares the data from the merge on
    admitted: tuple[int, ...] = ()  # those of them that have just joined
    following: tuple[int, ...] = ()  # groups that are still fetching the outer state
    rejected: tuple[int, ...] = ()  # groups whose pseudo-gradient was not finite
    lost: tuple[int, ...] = ()  # groups that failed and are not back
    ends: bool = False  # a group has asked to end the run at the merge
    efforts: tuple[Effort, ...] = ()  # of the roster's groups, apart from those admitted
    totals: tuple[Effort, ...] = ()  # of every group that has trained in this run
    round_s: float = 0.0  # that the roster's steps should take; 0: not known

    @property
    def groups(self) -> tuple[int, ...]:
        """The numbers of the roster's groups."""
        return tuple(trainer.group for trainer in self.roster)


@dataclass(slots=True)
class Progress:
    """Where one group is in the schedule; part of every snapshot."""

    record: Record = field(default_factory=Record)  # of the newest exchange in the outer state
    roster: tuple[Trainer, ...] = ()  # of the newest merged exchange
    pending: Header | None = None  # started, and not merged into the local weights
    missed: bool = False  # it went on without this group, whose progress counts in the next one
    applied: bool = False  # the pending exchange is already in the outer state
    started: int = 0  # step of the newest scheduled exchange
    since: list[int] = field(default_factory=list)  # per fragment: step of its previous exchange
    final: int = -1  # fragments that the final sync has averaged; -1: it has not begun
    steps: int = 0  # for this group's next header
    skipped: int = 0
    scheduler_calls: dict[str, int] = field(default_factory=dict)
    order_seed: int | None = None  # of the samples, if the groups' samplers may differ

    def count(self, *, skipped: bool, update: bool) -> None:
        """A step has ended.  A skipped one adds nothing to a contribution's weight."""
        if skipped:
            self.since = [since + 1 for since in self.since]
        self.steps += update and not skipped
        self.skipped += update and skipped

    def weight(self, group: int, purpose: Purpose, fragment: int, step: int, round_: int) -> float:
        """A group's samples since its previous contribution to a fragment, as a share of those of
        all groups in ``round_`` steps.  The sum is divided by the weights that are in it."""
        samples = {trainer.group: trainer.samples for trainer in self.roster}
        share = samples[group] / sum(samples.values())
        if purpose is Purpose.FINAL and all(trainer.steps < 0 for trainer in self.roster):
            return share
        return share * ((step - self.since[fragment]) / round_)

    def can_resume(self, group: int, fleet: Record) -> bool:
        """Whether this group has missed no exchange of a fleet whose newest one is ``fleet``."""
        if group not in fleet.groups or not self.roster:
            return False
        if self.record.history == fleet.history:
            return True
        sent = self.pending
        if sent is None or self.applied or self.record.history != fleet.previous:
            return False
        same = (sent.purpose, sent.step) == (fleet.purpose, fleet.step)
        return same and group not in fleet.admitted


def is_decided(headers: Mapping[int, Header]) -> bool:
    """Whether the gathered headers are final.  Otherwise they are gathered again."""
    purposes = {one.purpose for one in headers.values()}
    if Purpose.TRAINING in purposes:
        return False
    return Purpose.LATE not in purposes or min(purposes).contributes


def elect(headers: Mapping[int, Header]) -> Header | None:
    """The header that defines the exchange; None if no group has an outer state."""
    active = [one for _, one in sorted(headers.items()) if one.purpose.contributes]
    votes = Counter(one.subject for one in active)
    return min(active, key=lambda one: (one.purpose, -votes[one.subject]), default=None)


def conclude(
    before: Record,
    elected: Header,
    survivors: Mapping[int, Header],
    ready: Collection[int],
    lost: Collection[int],
    number: int,
) -> Record:
    """The record of round ``number``, whose sum holds the contributions of ``survivors``.

    ``ready`` are the joining groups that have the whole outer state.
    """
    headers = dict(sorted(survivors.items()))
    joining = [group for group, one in headers.items() if one.purpose is Purpose.FOLLOW]
    following = tuple(group for group in joining if group not in ready)
    record = replace(
        before,
        round=number,
        purpose=elected.purpose,
        step=elected.step,
        fragment=elected.fragment,
        weight=sum(one.weight for one in headers.values()),
        roster=tuple(
            Trainer(group, one.batch, one.samples)
            for group, one in headers.items()
            if group not in following
        ),
        admitted=tuple(group for group in joining if group in ready),
        following=following,
        rejected=tuple(group for group, one in headers.items() if not one.finite),
        lost=tuple(sorted(lost)),
        ends=any(one.ends for one in headers.values()),
    )
    if elected.purpose is Purpose.ROLL_CALL:
        return record
    facts = before.history, number, record.step, record.fragment, record.groups
    history = hashlib.blake2b(repr(facts).encode(), digest_size=8).hexdigest()
    efforts = tuple(Effort.of(group, one) for group, one in headers.items() if group not in joining)
    totals = {one.group: one for one in before.totals}
    totals |= {one.group: one.plus(totals.get(one.group, Effort(one.group))) for one in efforts}
    return replace(
        record,
        history=history,
        previous=before.history,
        count=before.count + 1,
        efforts=efforts,
        totals=tuple(one for _, one in sorted(totals.items())),
    )
