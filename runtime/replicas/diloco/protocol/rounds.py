"""What the groups tell each other in an exchange, and what all of them conclude from it.

An exchange is one round of the fleet, with two collectives.  The first gathers a :class:`Header`
from every group.  The second sums the pseudo-gradients.  The fleet gives all survivors the same
results and the same member lists, so they all derive the same :class:`Record`.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum


class Purpose(IntEnum):
    """Why a group takes part in an exchange.  If groups differ, the lowest value wins."""

    STEP = 0  # an outer step of one fragment
    FINAL = 1  # the final average of one fragment
    ROLL_CALL = 2  # no tensors: when a fleet forms, and before it ends
    FOLLOW = 3  # a joining group, which receives the result and contributes nothing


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
    applied: bool = False  # the pending exchange is already in the outer state
    started: int = 0  # step of the newest scheduled exchange
    since: list[int] = field(default_factory=list)  # per fragment: step of its previous exchange
    final: int = -1  # fragments that the final sync has averaged; -1: it has not begun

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


def elect(headers: Mapping[int, Header]) -> Header | None:
    """The header that defines the exchange; None if no group has an outer state."""
    active = [one for _, one in sorted(headers.items()) if one.purpose is not Purpose.FOLLOW]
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
    return replace(record, history=history, previous=before.history, count=before.count + 1)
