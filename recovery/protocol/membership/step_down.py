"""The coordinator's part in giving memory back: one level for the whole job, which only falls.

Each node's snapshot manager decides when to step down (``snapshot/memory_planner.py``).  The lowest
level goes into the formation, and so to all nodes.  Snapshots end only between two generations,
once the newest state is in a checkpoint.

Where an OOM kill ends a node's whole container, nobody is left to report it.  So a node says when
it is near its limit, and the job steps down if that was the last that it heard of the node.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ftrain.comms.protocol.messages import (
    FailureKind,
    MemoryLevel,
    NodeReport,
    NodeState,
    VersionId,
)
from ftrain.recovery.protocol.membership.handover import keeping
from ftrain.recovery.protocol.membership.records import MembershipHard, NearLimit, StepDown

_SAME_LIMIT = 1.02  # the kernel keeps a different amount for itself on each host
_RANKS_RUN = (NodeState.STARTING, NodeState.RUNNING)
_LEVELS = {
    MemoryLevel.LEAN: "two snapshot slots per rank",
    MemoryLevel.NO_PARITY: "no parity, so a lost node goes back to the newest checkpoint",
    MemoryLevel.CHECKPOINTS: "no snapshots, so any failure goes back to the newest checkpoint",
}


def hear(hard: MembershipHard, report: NodeReport) -> tuple[MembershipHard, str]:
    """Follow a node's level; returns the new state, and a warning or ""."""
    memory = report.memory
    was_killed = any(failure.kind == FailureKind.OOM for failure in report.failures)
    if was_killed and report.epoch == hard.epoch and not hard.snapshots:
        return replace(hard, step_down=None), ""  # the job is too large without them too
    if memory.epoch != hard.epoch or not hard.snapshots:
        return hard, ""
    known = hard.step_down
    if memory.short and (known is None or memory.level < known.level):
        known = StepDown(memory.level, report.memory_limit_bytes, len(hard.seats))
        hard = replace(hard, step_down=known)
    is_new_kill = memory.killed and hard.excused_epoch < hard.epoch
    if memory.level >= hard.memory and not is_new_kill:
        return hard, ""
    hard = lowered(hard, memory.level)
    if memory.killed:
        hard = replace(hard, excused_epoch=hard.epoch)
    return hard, memory.warning and f"node {report.node}: {memory.warning}"


def follow_near_limit(hard: MembershipHard, report: NodeReport) -> MembershipHard:
    """Record whether an OOM kill would be the likely cause if this report were the agent's last."""
    agent = report.node, report.incarnation
    near = [one for one in hard.near_limit if (one.node, one.incarnation) != agent]
    level = report.memory.after_kill
    runs = report.state in _RANKS_RUN and report.memory.epoch == report.epoch
    # A pod that is deleted or preempted gets SIGTERM, and then perhaps SIGKILL.
    is_leaving = bool(report.signals or hard.stop_cause)
    if level is not None and runs and not is_leaving:
        near.append(NearLimit(*agent, StepDown(level, report.memory_limit_bytes, len(hard.seats))))
    ordered = tuple(sorted(near, key=lambda one: (one.node, one.incarnation)))
    return hard if ordered == hard.near_limit else replace(hard, near_limit=ordered)


def after_unseen_kills(hard: MembershipHard) -> tuple[MembershipHard, str]:
    """All present nodes are at rest, so an agent that is still near its limit was killed there.

    Returns the new state, and a warning or "".
    """
    if not hard.near_limit:
        return hard, ""
    killed = min(hard.near_limit, key=lambda one: one.step_down.level)
    level = killed.step_down.level
    hard = replace(hard, near_limit=())
    if hard.step_down is None or level < hard.step_down.level:
        hard = replace(hard, step_down=killed.step_down)
    warning = (
        f"node {killed.node} ended without warning near its memory limit, probably in an OOM kill "
        "of its whole container"
    )
    if not hard.formations:  # `recall` follows, and knows whether this launch has more memory
        return hard, warning
    hard = lowered(hard, level)
    return hard, f"{warning}, so the job now has {_LEVELS[hard.memory]}"


def lowered(hard: MembershipHard, level: MemoryLevel) -> MembershipHard:
    """The state with at most ``level``, for the ranks that run now too."""
    level = min(level, hard.memory)
    formation = hard.formation and replace(hard.formation, memory=level)
    return replace(hard, memory=level, formation=formation)


def ends_snapshots(hard: MembershipHard) -> bool:
    """Whether the next generation is the first without snapshots."""
    return hard.snapshots and hard.memory is MemoryLevel.CHECKPOINTS


def with_checkpoint(hard: MembershipHard) -> MembershipHard:
    """Ranks without snapshots have published a checkpoint, so the restored snapshot may go."""
    formation = hard.formation
    if formation is None or formation.snapshots or not formation.restore.in_memory:
        return hard
    return replace(hard, formation=replace(formation, superseded=True))


def after_resize(hard: MembershipHard) -> MembershipHard:
    """A state of another size is planned anew, unless the job has needed the memory."""
    if not hard.takes_snapshots:
        return hard
    return replace(hard, memory=hard.step_down.level if hard.step_down else MemoryLevel.FULL)


def slots_are_busy(
    hard: MembershipHard, members: Sequence[NodeReport], newest: VersionId | None
) -> bool:
    """Whether both slots of a lean job are taken, until parity protects the ``newest`` snapshot."""
    if hard.memory is not MemoryLevel.LEAN or newest is None:
        return False
    return any(
        r.protection.parity_steps and (not r.protected or r.protected < newest) for r in members
    )


def judge(hard: MembershipHard) -> tuple[MembershipHard, bool]:
    """The ranks are gone.  Returns the new state, and whether snapshots have caused that."""
    if hard.excused_epoch != hard.epoch:
        return hard, False
    counted = hard.counted_epoch == hard.epoch
    row, same = hard.failures_in_row - counted, hard.same_in_row - counted
    return replace(hard, failures_in_row=row, same_in_row=same), True


def recall(hard: MembershipHard, members: Sequence[NodeReport]) -> tuple[MembershipHard, str]:
    """Before a launch's first generation: take over an earlier launch's step down, or forget it.

    Returns the new state, and a warning or "".
    """
    known = hard.step_down
    if known is None or hard.formations or hard.memory <= known.level:
        return hard, ""
    limit_bytes = min(report.memory_limit_bytes for report in members)
    if limit_bytes > _SAME_LIMIT * known.limit_bytes or len(members) > known.nodes:
        return replace(hard, step_down=None), ""
    return lowered(hard, known.level), (
        f"an earlier launch ran short of memory, so this one has {_LEVELS[known.level]}. For "
        "full protection, raise the job's memory limit, or delete state/memory.json in the run "
        "directory"
    )


def unsaved(reports: Sequence[NodeReport], durable: VersionId | None) -> tuple[NodeReport, ...]:
    """The reports with only the snapshots that are worth their memory in a job without any."""
    saved = durable or VersionId(0, 0)
    return tuple(keeping(report, lambda one: one > saved and one.step > 0) for report in reports)
