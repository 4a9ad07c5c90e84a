"""Has the ranks write a checkpoint from their live state, in place of the snapshot manager."""

from __future__ import annotations

from ftrain.comms.monitoring.telemetry import Phase, Word
from ftrain.comms.protocol.messages import Repair, VersionId
from ftrain.launch.agent.ranks import RankGroup
from ftrain.recovery.protocol.membership.node import NodeMember

POLL_S = 0.1


def ranks_write(group: RankGroup, target: VersionId, committed: VersionId | None = None) -> bool:
    """Whether the order for ``target`` is the ranks' to answer; ``committed``: the newest."""
    if group.epoch != target.epoch:
        return False
    never_commits = group.snapshots_end and (committed is None or committed < target)
    asked = (group.repair is Repair.RANKS_WRITE or never_commits) and group.any_alive
    return asked or _written(group, target) is not None


def poll_ranks(group: RankGroup, target: VersionId, machine: NodeMember, *, running: bool) -> bool:
    """Pass the order on to the ranks; True once ``machine`` has been given the answer."""
    if machine.epoch != group.epoch:  # the pages are another generation's
        machine.flush_refused(f"generation {group.epoch} is over")
        return True
    pages = [rank.page for rank in group.ranks]
    # In this order: a rank reports an update after it has written it.
    missed = [
        rank.rank
        for rank in group.ranks
        if (rank.page[Word.UPDATED_STEP] >= target.step or not (running and rank.alive))
        and rank.page[Word.WRITTEN_STEP] < target.step
    ]
    if (version := _written(group, target)) is not None:
        machine.flushed(version)
    elif missed:
        machine.flush_refused(f"rank {missed[0]} did not write step {target.step}")
    elif machine.flush_superseded or group.all_done:
        machine.flush_refused("a newer order took its place")
    else:
        for page in pages:
            page[Word.WRITE_STEP] = target.step
        if any(page[Word.PHASE] == Phase.SAVING for page in pages):
            machine.flush_progressed()
        return False
    for page in pages:
        page[Word.WRITE_STEP] = 0
    return True


def _written(group: RankGroup, target: VersionId) -> VersionId | None:
    step, *others = {rank.page[Word.WRITTEN_STEP] for rank in group.ranks}
    return VersionId(group.epoch, step) if step >= max(1, target.step) and not others else None
