"""Effects: the actions that the membership state machines ask their host processes to perform.

An effect's docstring names the input that answers it, if there is one.  The host must give that
answer even on failure.  It may answer late: the machine drops answers for an earlier epoch.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from ftrain.comms.protocol.messages import (
    Formation,
    Held,
    HeldParity,
    LostStage,
    NodePlace,
    NodeReport,
    Park,
    Phases,
    RankFailure,
    RestorePlan,
    VersionId,
    WriteTask,
)
from ftrain.comms.protocol.ready import Announce as Announce
from ftrain.recovery.protocol.membership.replay import ReplayState

# ---------------------------------------------------------------- of Membership (coordinator)


@dataclass(frozen=True, slots=True)
class ParkedRanks:
    """Ranks of ``formation`` are parked, and can restore ``earliest_step`` or a later one."""

    formation: Formation
    earliest_step: int
    nodes: frozenset[int]  # the nodes with parked ranks
    lost: frozenset[int] = frozenset()  # ranks of those nodes without a process
    reason: Park = Park.ROLLBACK


@dataclass(frozen=True, slots=True)
class Form:
    """Make a formation: a fresh store and a restore plan. Answer: ``Membership.formed``.

    ``epoch`` is persisted already, and never was nor will be used for another formation.
    """

    epoch: int
    places: tuple[NodePlace, ...]  # in rank order
    reports: tuple[NodeReport, ...]  # of all nodes that are there, those without a place too
    restarts: int
    reached: int = 0  # highest boundary of any rank so far
    donors: tuple[NodePlace, ...] = ()  # nodes without ranks whose snapshots ranks may read
    replay: ReplayState = field(default_factory=ReplayState)  # steps to skip and to check
    parked: ParkedRanks | None = None
    fallback: str = ""  # why no ranks are parked despite recovery.in_place

    def continues(self, plan: RestorePlan) -> Formation | None:
        """The formation whose parked ranks can restore ``plan`` in place; None: ranks restart."""
        return self.parked.formation if self.parked and not self.obstacle(plan) else None

    def obstacle(self, plan: RestorePlan) -> str:
        """Why parked ranks can't restore ``plan``; "" if they can, or none were to be parked."""
        parked = self.parked
        if parked is None:
            return self.fallback
        if plan.version is None or plan.stages:
            return "there is no complete snapshot or checkpoint"
        if plan.version.step < parked.earliest_step:
            return f"the ranks' loop can't return to a step before {parked.earliest_step}"
        if len(self.places) != len(parked.formation.places):
            return "the number of nodes has changed"
        return "a node was replaced" if self.new_ranks and not self.regroup else ""

    @property
    def regroup(self) -> bool:
        """Whether parked ranks need new process groups."""
        return self.parked is not None and self.parked.reason is not Park.ROLLBACK

    @property
    def new_ranks(self) -> tuple[int, ...]:
        """The ranks that are not parked on the node that they now belong to."""
        parked = self.parked
        if parked is None:
            return ()
        stays = {(p.node, p.incarnation, p.first_rank) for p in parked.formation.places}
        return tuple(
            rank
            for p in self.places
            for rank in p.ranks
            if rank in parked.lost
            or p.node not in parked.nodes
            or (p.node, p.incarnation, p.first_rank) not in stays
        )

    def in_place(self, formation: Formation) -> Formation:
        """``formation``, for parked ranks if they can continue, or else with the reason."""
        if self.continues(formation.restore) is None:
            return replace(formation, fallback=self.obstacle(formation.restore))
        return replace(formation, in_place=True, regroup=self.regroup, new_ranks=self.new_ranks)

    @property
    def members(self) -> frozenset[int]:
        """The nodes that have a place."""
        return frozenset(place.node for place in self.places)

    @property
    def held(self) -> dict[int, tuple[Held, ...]]:
        """What the memory of each member and donor holds."""
        nodes = self.members.union(donor.node for donor in self.donors)
        return {r.node: r.held for r in self.reports if r.node in nodes}

    @property
    def parity(self) -> dict[int, tuple[HeldParity, ...]]:
        """What parity each member holds."""
        members = self.members
        return {r.node: r.parity for r in self.reports if r.node in members}


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a formation can't be made: an answer to :class:`Form`."""

    why: str
    lasting: bool = False  # trying again is of no use


@dataclass(frozen=True, slots=True)
class PlanHandover:
    """Plan a checkpoint of what the present nodes hold, and record ``epoch`` as its fence.

    Answer: ``Membership.planned``.
    """

    epoch: int
    seats: tuple[int, ...]  # the nodes that took the snapshots, in rank order
    reports: tuple[NodeReport, ...]
    last: bool = False  # the job stops, so a checkpoint that CheckFree completes will do


@dataclass(frozen=True, slots=True)
class Handover:
    """An answer to :class:`PlanHandover`."""

    version: VersionId | None = None  # None: memory has nothing newer than `checkpoint`
    tasks: tuple[tuple[int, WriteTask], ...] = ()  # by node
    checkpoint: VersionId | None = None  # the newest one so far
    reason: str = ""
    missing: str = ""  # why the nodes can complete no snapshot at all
    lost_stages: tuple[LostStage, ...] = ()  # of `version`, which is incomplete then


@dataclass(frozen=True, slots=True)
class ReportStall:
    """Tell the user of a stall, with the script lines of some ranks.  It has no answer."""

    epoch: int
    what: str
    then: str  # what the job does now
    stacks_of: tuple[tuple[int, int], ...]  # ranks, with their nodes
    step: int
    stalled_s: float
    notify: bool


@dataclass(frozen=True, slots=True)
class Discard:
    """Delete the files of failed checkpoints up to this fence and step.  It has no answer."""

    fence: int
    step: int


@dataclass(frozen=True, slots=True)
class Publish:
    """Publish the manifest of a version whose files all of ``nodes`` have written under ``fence``.

    Answer: ``Membership.published`` or ``Membership.publish_failed``; an equal manifest that is
    there already counts as published (a coordinator that was killed in between asks again).
    """

    fence: int
    version: VersionId
    nodes: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Incident:
    """Something broke and every node runs again: one record."""

    epoch: int  # that broke
    step: int  # highest boundary that a rank had reached in it
    cause: str  # in words
    failures: tuple[RankFailure, ...]
    nodes: tuple[tuple[int, str], ...]  # nodes that were lost, and why
    phases: tuple[tuple[int, Phases], ...]  # by node
    formation: Formation  # that replaced it
    steps_recomputed: int
    healed_step: int = 0  # of a state that other replica groups gave it; 0: none did
    progress_known: bool = True  # False: no Session loop, so `steps_recomputed` means nothing
    samples_lost: int = 0  # in skipped batches
    timed_out: bool = False  # it was planned, but no step ended in time to be saved
    timed_out_on_notice: bool = False

    @property
    def restore(self) -> RestorePlan:
        """Where the state came from, and why."""
        return self.formation.restore

    @property
    def new_epoch(self) -> int:
        """The epoch that runs now."""
        return self.formation.epoch


@dataclass(frozen=True, slots=True)
class EndJob:
    """The job is over; every node is being told to finish. Comes again after a coordinator restart.

    Exit codes: 0 done, 1 failed, 75 saved (run it again), 130 forced.
    """

    exit_code: int
    reason: str


# ---------------------------------------------------------------- of NodeMember (agent)


@dataclass(frozen=True, slots=True)
class ForkRanks:
    """Fork this node's ranks, except for parked and standby ones that ``formation`` continues with.

    Answers: ``ranks_forked``, then ``ranks_stepped``, then ``ranks_done``; or ``rank_failed``.
    """

    formation: Formation


@dataclass(frozen=True, slots=True)
class UpdatePeers:
    """Same epoch, but some snapshot manager has a new address."""

    formation: Formation


@dataclass(frozen=True, slots=True)
class FinishCaptures:
    """Let survivors finish their own and dead ranks' captures. Answer: ``captures_finished``."""

    epoch: int
    dead: tuple[int, ...]  # global ranks


@dataclass(frozen=True, slots=True)
class KillRanks:
    """End every rank of the node, of whatever epoch. Answer: ``ranks_gone``, when none is left."""

    epoch: int


@dataclass(frozen=True, slots=True)
class HoldRanks:
    """Tell the ranks to hold at their next boundary. Answer: ``holding``, after they were told."""

    epoch: int
    park: Park = Park.NO  # once released they park, and the answer is ``ranks_parked``
    signal: str = "SIGTERM"  # what a script without a Session loop gets instead


@dataclass(frozen=True, slots=True)
class AbortRanks:
    """Kill the ``failed`` ranks, and have the others abort their collectives and park.

    Answer: ``ranks_parked`` once the failed ones are gone, or ``cannot_park``.
    """

    epoch: int
    failed: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class KeepStandby:
    """Replace this spare's standby ranks with those of ``formation``; None: with none.

    Answer: ``standby_changed``, or ``warm_changed`` for a warm-up.
    """

    formation: Formation | None


@dataclass(frozen=True, slots=True)
class ReleaseRanks:
    """Let the ranks run to ``stop_step`` and end. Answer: ``ranks_done``, or ``rank_failed``."""

    epoch: int
    stop_step: int


@dataclass(frozen=True, slots=True)
class FlushVersion:
    """Write ``version``, or the first committed one after it, to durable files under ``fence``.

    Answer: ``flushed`` or ``flush_refused``; only one is asked for at a time.
    """

    version: VersionId
    fence: int
    task: WriteTask | None = None
    full_copies: bool = False  # of replicated state; else only this node's stripe
    launch: str = ""  # as in the directive
    bucket: str | None = None  # as in the directive


@dataclass(frozen=True, slots=True)
class CheckHealth:
    """Run the user's health command; no rank is alive. Answer: ``health_checked``."""

    number: int


@dataclass(frozen=True, slots=True)
class Exit:
    """End the agent; no rank is left."""

    code: int
