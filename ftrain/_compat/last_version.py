"""Released functions that chose a job's last snapshot.  ftrain uses a handover instead."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from ftrain.recovery.protocol.membership.records import MembershipHard
from ftrain.recovery.protocol.membership.saving import Committed, only_healed
from ftrain.comms.protocol.messages import NodeReport, VersionId


@dataclass(frozen=True, slots=True)
class LastVersion:
    """What there is to save of a job whose ranks are gone: at most one of these is true."""

    to_write: VersionId | None = None  # every node holds it, and it is newer than what is durable
    durable: VersionId | None = None  # nothing newer is known
    nothing: bool = False  # nothing was trained


def last_version(
    members: tuple[NodeReport, ...],
    nodes: int,
    hard: MembershipHard,
    committed: Committed,
    reached: int,
) -> LastVersion:
    """Choose what to save from the snapshots of the present ``members`` of ``nodes`` nodes."""
    durable, newest = hard.durable, newest_everywhere(members, nodes, committed.withdrawn)
    known = max((v for v in (newest, committed.newest) if v is not None), default=None)
    if hard.giving_up and newest is not None and newest.step == 0:
        newest = known = None  # nothing was trained
    if hard.formations == 1 and len(members) == nodes and all(map(only_healed, members)):
        reached = 0  # those steps are other replica groups' to save
    if newest is not None and (durable is None or newest > durable):
        return LastVersion(to_write=newest)
    if durable is not None and (durable >= known if known is not None else durable.step >= reached):
        return LastVersion(durable=durable)
    return LastVersion(nothing=known is None and reached == 0)


def holders(
    present: Collection[NodeReport], members: tuple[int, ...], withdrawn: Collection[VersionId]
) -> tuple[int, ...]:
    """The nodes that together hold the newest complete snapshot; ``members`` where possible.

    A spare holds nothing until its ranks have taken a snapshot, but the node it replaced may.
    """
    versions = {h.version for r in present for h in r.held if h.version not in withdrawn}
    member_set = set(members)
    members_first = sorted(present, key=lambda report: report.node not in member_set)
    for version in sorted(versions, reverse=True):
        by_first_rank: dict[int, NodeReport] = {}
        for report in members_first:
            ranks = {h.rank for h in report.held if h.whole and h.version == version}
            if len(ranks) >= report.local_world:
                by_first_rank.setdefault(min(ranks), report)
        found = tuple(by_first_rank[rank] for rank in sorted(by_first_rank))
        if len(found) == len(members) and _is_everywhere(found, version):
            return tuple(report.node for report in found)
    return members


def newest_everywhere(
    reports: tuple[NodeReport, ...], nodes: int, withdrawn: Collection[VersionId]
) -> VersionId | None:
    """The newest version of which every node holds the images of all its ranks."""
    if not reports or len(reports) < nodes:
        return None
    # A report of what is held may be older than the withdrawal.
    versions = {h.version for h in reports[0].held if h.version not in withdrawn}
    return max((v for v in versions if _is_everywhere(reports, v)), default=None)


def _is_everywhere(reports: tuple[NodeReport, ...], version: VersionId) -> bool:
    whole = [[h for h in r.held if h.whole and h.version == version] for r in reports]
    # Ranks that joined different collectives do not belong together.
    collectives = {h.collectives for held in whole for h in held if h.collectives >= 0}
    return len(collectives) <= 1 and all(
        len({h.rank for h in held}) >= report.local_world
        for held, report in zip(whole, reports, strict=True)
    )
