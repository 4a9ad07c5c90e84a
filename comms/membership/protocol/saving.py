"""Tracks which snapshots and checkpoints count, and words the job's final message."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from ftrain._compat import moved_names
from ftrain.comms.membership.protocol.records import EXIT_FAILED, MembershipHard
from ftrain.comms.protocol.messages import (
    FailureKind,
    Formation,
    NodeReport,
    RankFailure,
    RestoreLevel,
    RestorePlan,
    VersionId,
)

_PARENTS_MAX = 64


class Committed:
    """The newest version that any node knows to be committed, but for those that ranks withdrew."""

    def __init__(self) -> None:
        self.newest: VersionId | None = None
        self.withdrawn: set[VersionId] = set()  # they count for nothing, however they were saved

    def hear(self, report: NodeReport) -> None:
        """A node says which is its newest, and what its ranks withdrew."""
        self.withdrawn.update(report.withdrawn)
        if self.newest in self.withdrawn:
            self.newest = None  # until a node says which is
        version = report.committed
        if version is not None and version not in self.withdrawn:
            self.newest = max(version, self.newest or version)


def ended_at(reports: Collection[NodeReport], agreed: int) -> int | None:
    """The boundary at which all ranks ended; -1: by themselves; None: they did not end at one.

    It may be one before the ``agreed`` one: a replica group that waits for others makes no step.
    """
    found = {report.stopped_at for report in reports}
    return max(found) if len(found) == 1 or found <= {-1, agreed} else None


def formed(hard: MembershipHard, formation: Formation, reached: int, step: int) -> MembershipHard:
    """What is known once a formation is made that goes on from ``step``, when ranks had come to
    boundary ``reached``."""
    restore = formation.restore
    return replace(
        hard,
        durable=_durable_now(hard.durable, restore),
        incomplete=restore.version if restore.stages and restore.path else hard.incomplete,
        formation=formation,
        parents=(*hard.parents, (formation.epoch, restore.parent))[-_PARENTS_MAX:],
        seats=tuple(place.node for place in formation.places),
        formations=hard.formations + 1,
        rollbacks=hard.rollbacks + (formation.in_place and not formation.regroup),
        incident=hard.incident and hard.incident.rewound(reached, step),
    )


def _durable_now(known: VersionId | None, restore: RestorePlan) -> VersionId | None:
    """The newest durable version to count on, given what a formation goes on from.

    A run that goes on from a durable version has no newer one that is any good: what was known may
    be damaged, and what is there may have been written without a launcher.
    """
    if restore.in_memory:
        return known
    return restore.version if restore.level == RestoreLevel.DURABLE else None


def unsaved_end(step: int, durable: VersionId | None, why: str) -> str:
    """How a run ended whose last version is not durable."""
    found = f"the newest checkpoint is step {durable.step}" if durable else "there is no checkpoint"
    return (
        f"every rank is done, but the end of the run, step {step}, is not saved ({found}): "
        f"{why or 'it was not captured'}; the same command recomputes the missing steps"
    )


def no_snapshots_warning(failures: Collection[RankFailure]) -> str:
    """What to tell the user if one of these ranks had no memory for its snapshot; else ""."""
    cause = next((failure.cause for failure in failures if failure.kind == FailureKind.MEMORY), "")
    return cause and (
        "snapshots do not fit in memory, so this launch goes on without them: the ranks pause to "
        "write each checkpoint, and a failure goes back to the newest checkpoint. The cause: "
        f"{cause}"
    )


def saved_end(hard: MembershipHard, step: int, *, before: bool) -> str:
    """How a job ended that was stopped or given up, with ``step`` durable."""
    if hard.giving_up and hard.give_up_code != EXIT_FAILED:  # a usage error gives its own advice
        return f"{hard.giving_up}; step {step} is saved"
    if hard.giving_up:
        return f"{hard.giving_up}; step {step} is saved: run again once that is fixed"
    if before:
        return f"stopped ({hard.stop_cause}): step {step} was saved before"
    return f"stopped ({hard.stop_cause}) with step {step} saved"


def next_launch(durable: VersionId | None) -> str:
    """Where the next launch begins, for a job that ends without its newest state."""
    if durable is None:
        return "there is no checkpoint, so the next launch starts at step 0"
    return f"the next launch uses the checkpoint of step {durable.step}"


def stand_ins(
    formation: Formation, present: Collection[NodeReport], version: VersionId
) -> tuple[int, ...]:
    """The nodes that can write ``version`` after the ranks of ``formation`` have ended.

    If the ranks restored it and had no step left, a spare never held it: the node it replaced does.
    """
    members = {place.node for place in formation.places}
    others = {
        held.rank: report.node
        for report in present
        for held in report.held
        if report.node not in members and held.whole and held.version == version
    }
    return tuple(
        p.node if p.node in formation.restore.sources else others.get(p.first_rank, p.node)
        for p in formation.places
    )


def only_healed(report: NodeReport) -> bool:
    """Whether a node's ranks are beyond what they restored without having made a step."""
    return report.step > report.kept_max and not report.phases.stepped_ns


__getattr__ = moved_names(__name__)
