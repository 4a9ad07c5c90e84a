"""What DiLoCo's groups tell each other in an exchange, and what all of them conclude from it.

An exchange has two collectives, which ``exchange.py`` runs.  The first gathers a :class:`Header`
from every group, and the second sums the weighted pseudo-gradients.  The fleet gives all survivors
the same results and the same member lists, even if a group dies meanwhile.  The functions here are
deterministic, so all groups derive the same :class:`Record` without another message.

The *roster* lists the groups that train, and over which the data is sharded.  A joining group first
*follows* the exchanges while it fetches the outer state, and is then *admitted* to the roster.  A
*history* here is a hash over all exchanges so far, which identifies an outer state.

A *step* counts as ``Session.step`` does, so with gradient accumulation an optimizer step has
several.  The classes are sent between groups and stored in snapshots, so their fields are fixed.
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

    STEP = 0  # for an outer step of one fragment
    FINAL = 1  # for the plain average of one fragment, after the run's last step
    ROLL_CALL = 2  # to see who is present, without tensors: when a fleet forms, and before it ends
    FOLLOW = 3  # the group is joining, so it receives the sum and contributes nothing
    # Only with diloco.own_pace, where a thread answers for a group whose loop has not arrived:
    LATE = 4  # the exchange is to run without this group's contribution
    TRAINING = 5  # the exchange is to wait, because this group may still arrive in time

    @property
    def contributes(self) -> bool:
        """Whether the group has the outer state, and its training loop has reached the exchange."""
        return self < Purpose.FOLLOW


@dataclass(frozen=True, slots=True)
class Header:
    """What one group tells all others at the start of an exchange."""

    purpose: Purpose
    step: int = 0  # the step boundary at which the exchange starts
    fragment: int = 0  # the index of the fragment that is exchanged
    weight: float = 0.0  # the factor by which the group has multiplied its pseudo-gradient
    finite: bool = True  # False: its pseudo-gradient was not finite, and it sends zeros
    history: str = ""  # of the group's outer state
    digest: str = ""  # a hash of this rank's part of the fragment's outer weights
    batch: int = 1  # the samples that the group draws per step, for sharding the data
    samples: int = 1  # the samples per step that count for its weight; by default `batch`
    ends: bool = False  # the group asks to end the run when this exchange is merged
    urgent: bool = False  # groups that are still training should arrive as soon as they can
    step_s: float = 0.0  # the group's time for an optimizer step; 0: not measured yet
    # Since the group's previous header:
    steps: int = 0  # the optimizer steps that it has trained
    skipped: int = 0  # the optimizer steps that it has skipped
    busy_s: float = 0.0  # its time outside exchanges
    waited_s: float = 0.0  # its time in starting and merging exchanges

    @property
    def subject(self) -> tuple[int, int, int, str, str]:
        """The fields that must be equal for two groups' pseudo-gradients to be added."""
        # Groups that resume from their own snapshots may be at different steps in a roll call.
        step = 0 if self.purpose is Purpose.ROLL_CALL else self.step
        return self.purpose, step, self.fragment, self.history, self.digest


@dataclass(frozen=True, slots=True)
class Trainer:
    """One group's entry in the roster.  ``batch`` and ``samples`` are from its :class:`Header`."""

    group: int
    batch: int
    samples: int
    steps: int = -1  # how many of a round's optimizer steps it trains (diloco.own_pace); -1: all


@dataclass(frozen=True, slots=True)
class Effort:
    """What a group has done for one exchange, or for all so far.  It is used only for reports.

    Fields without a comment are those of :class:`Header`.
    """

    group: int
    steps: int = 0
    skipped: int = 0
    samples: int = 0  # its optimizer steps times its samples per step
    weight: float = 0.0
    busy_s: float = 0.0
    waited_s: float = 0.0
    missed: int = 0  # exchanges that it was late for

    @classmethod
    def of(cls, group: int, one: Header) -> Effort:
        """Return the effort that the header ``one`` reports for ``group``."""
        return cls(
            group,
            steps=one.steps,
            skipped=one.skipped,
            samples=one.steps * one.samples,
            weight=one.weight,
            busy_s=one.busy_s,
            waited_s=one.waited_s,
            missed=int(one.purpose is Purpose.LATE),
        )

    def plus(self, other: Effort) -> Effort:
        """Return the field-by-field sum of this effort and another of the same group."""
        return Effort(self.group, *map(add, astuple(self)[1:], astuple(other)[1:], strict=False))


@dataclass(frozen=True, slots=True)
class Record:
    """The outcome of an exchange, which is equal on all groups and ranks."""

    history: str = ""  # of the outer state after this exchange
    previous: str = ""  # the history before it
    count: int = 0  # exchanges of tensors so far, including this one; roll calls don't count
    round: int = 0  # the fleet's number for the exchange's first collective
    # These three are from the elected header.
    purpose: Purpose = Purpose.ROLL_CALL
    step: int = 0
    fragment: int = 0
    weight: float = 0.0  # the sum is divided by this; 0: there is no outer step
    roster: tuple[Trainer, ...] = ()  # the groups that train from the merge on, by number
    admitted: tuple[int, ...] = ()  # the roster's groups that have just joined
    following: tuple[int, ...] = ()  # groups that are still fetching the outer state
    rejected: tuple[int, ...] = ()  # groups whose pseudo-gradient was not finite
    lost: tuple[int, ...] = ()  # groups that have failed and are not back
    ends: bool = False  # a group has asked to end the run at the merge
    efforts: tuple[Effort, ...] = ()  # for this exchange, of the roster's groups but the admitted
    totals: tuple[Effort, ...] = ()  # for the whole run, of every group that has trained in it
    round_s: float = 0.0  # how long a round should take (diloco.own_pace); 0: not known

    @property
    def groups(self) -> tuple[int, ...]:
        """The numbers of the roster's groups."""
        return tuple(trainer.group for trainer in self.roster)


@dataclass(slots=True)
class Progress:
    """Where one group is in the schedule.  ``DilocoStrategy`` updates it, and snapshots hold it."""

    record: Record = field(default_factory=Record)  # of the newest exchange in the outer state
    roster: tuple[Trainer, ...] = ()  # of the newest merged exchange; empty before training
    # This group's header for the exchange that has started, and is not yet merged into the model.
    pending: Header | None = None
    # The pending exchange ran without this group, whose progress counts in the next one instead.
    missed: bool = False
    # The pending exchange is already in the outer state, which the group fetched after a restart.
    applied: bool = False
    started: int = 0  # the step at which the newest scheduled exchange started
    # For each fragment, the step of this group's previous contribution, plus the steps skipped
    # since.  So the current step minus this is the number of steps that it has not sent yet.
    since: list[int] = field(default_factory=list)
    final: int = -1  # how many fragments the final sync has averaged; -1: it has not begun
    steps: int = 0  # optimizer steps trained since this group's previous header
    skipped: int = 0  # optimizer steps skipped since then
    scheduler_calls: dict[str, int] = field(default_factory=dict)  # see pace.Schedulers.calls
    order_seed: int | None = None  # with which all groups shuffle, if their samplers may differ

    def count(self, *, skipped: bool, update: bool) -> None:
        """Count a step that has ended; ``update`` says that it completes an optimizer step.

        A step that this group has ``skipped`` adds nothing to the weight of its contributions.
        """
        if skipped:
            self.since = [since + 1 for since in self.since]
        self.steps += update and not skipped
        self.skipped += update and skipped

    def weight(self, group: int, purpose: Purpose, fragment: int, step: int, round_: int) -> float:
        """Return the weight of this ``group``'s contribution to ``fragment`` at ``step``.

        That is its samples since its previous contribution to the fragment, as a share of the whole
        roster's samples in a round of ``round_`` steps.  The weights need not add up to 1, because
        the sum is divided by those that are in it.
        """
        samples = {trainer.group: trainer.samples for trainer in self.roster}
        share = samples[group] / sum(samples.values())
        # If no group skips steps, the final sync weights the models by samples per step alone.
        if purpose is Purpose.FINAL and all(trainer.steps < 0 for trainer in self.roster):
            return share
        return share * ((step - self.since[fragment]) / round_)

    def can_resume(self, group: int, fleet: Record) -> bool:
        """Return whether this restarted ``group`` may continue with its own local weights.

        It may if it is still in the roster and has missed no exchange.  ``fleet`` is the record of
        the fleet's newest exchange.
        """
        if group not in fleet.groups or not self.roster:
            return False
        if self.record.history == fleet.history:
            return True

        # The fleet may also be ahead by just the exchange that was pending in this group's
        # snapshot, unless the group took part in that one as a joiner, and so without its state.
        pending = self.pending
        if pending is None or self.applied or self.record.history != fleet.previous:
            return False
        is_pending = (pending.purpose, pending.step) == (fleet.purpose, fleet.step)
        return is_pending and group not in fleet.admitted


def is_decided(headers: Mapping[int, Header]) -> bool:
    """Return whether the exchange goes ahead with these headers, or they are gathered again.

    It waits for a group that is still training.  It also waits if some groups are late and none has
    arrived, as after the death of the only group that had.
    """
    purposes = {header.purpose for header in headers.values()}
    if Purpose.TRAINING in purposes:
        return False
    return Purpose.LATE not in purposes or min(purposes).contributes


def elect(headers: Mapping[int, Header]) -> Header | None:
    """Return the header that defines the exchange; None if no group contributes.

    The lowest purpose wins, then the most common subject, and then the lowest group number.  So a
    group whose outer weights were corrupted is outvoted by two others.  Between just two groups,
    nothing tells which is right, and the lower number wins.
    """
    candidates = [header for _, header in sorted(headers.items()) if header.purpose.contributes]
    votes = Counter(header.subject for header in candidates)
    return min(
        candidates, key=lambda header: (header.purpose, -votes[header.subject]), default=None
    )


def conclude(
    before: Record,
    elected: Header,
    survivors: Mapping[int, Header],
    ready: Collection[int],
    lost: Collection[int],
    number: int,
) -> Record:
    """Return the record of an exchange.  Every group calls this, with equivalent arguments.

    Args:
        before: the previous record.
        elected: the result of :func:`elect`.
        survivors: the headers of the groups that took part in the sum, by group.
        ready: the joining groups that have the whole outer state, and are to be admitted.
        lost: the groups that have failed and are not back.
        number: the fleet's number for the exchange's first collective.
    """
    headers = dict(sorted(survivors.items()))
    joining = [group for group, header in headers.items() if header.purpose is Purpose.FOLLOW]
    following = tuple(group for group in joining if group not in ready)
    record = replace(
        before,
        round=number,
        purpose=elected.purpose,
        step=elected.step,
        fragment=elected.fragment,
        weight=sum(header.weight for header in headers.values()),
        roster=tuple(
            Trainer(group, header.batch, header.samples)
            for group, header in headers.items()
            if group not in following
        ),
        admitted=tuple(group for group in joining if group in ready),
        following=following,
        rejected=tuple(group for group, header in headers.items() if not header.finite),
        lost=tuple(sorted(lost)),
        ends=any(header.ends for header in headers.values()),
    )
    # A roll call changes neither the outer state nor its history.
    if elected.purpose is Purpose.ROLL_CALL:
        return record

    facts = before.history, number, record.step, record.fragment, record.groups
    history = hashlib.blake2b(repr(facts).encode(), digest_size=8).hexdigest()
    efforts = tuple(
        Effort.of(group, header) for group, header in headers.items() if group not in joining
    )
    totals = {total.group: total for total in before.totals}
    for effort in efforts:
        totals[effort.group] = effort.plus(totals.get(effort.group, Effort(effort.group)))
    return replace(
        record,
        history=history,
        previous=before.history,
        count=before.count + 1,
        efforts=efforts,
        totals=tuple(total for _, total in sorted(totals.items())),
    )
