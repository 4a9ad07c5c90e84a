"""Describes what a job waits for in each phase, for the terminal and ``ftrain status``."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence

from ftrain.comms.protocol.messages import (
    NodeReport,
    NodeState,
    RestorePlan,
    Transfer,
    TransferKind,
)
from ftrain.comms.protocol.waits import Wait, stall_limit
from ftrain.recovery.protocol.membership.cuts import Link
from ftrain.recovery.protocol.membership.flush import CheckpointCommit
from ftrain.recovery.protocol.membership.pause import GRACE_KEY
from ftrain.recovery.protocol.membership.roster import AT_REST, Roster, name_nodes

STOP_TIMEOUT_KEY = "detection.stop_timeout_s"
_FORK_SERVER_LIMIT = "up to 5 min in all"
_START_LIMIT = "no deadline unless a hang is detected"


def for_exit(roster: Roster, left_s: float, key: str, *, parking: bool) -> Wait | None:
    """The ranks that have to exit or park; None if all have."""
    present = (r for r in roster.present() if r.node not in roster.stuck)
    slow = [r.node for r in present if r.state not in (*AT_REST, NodeState.PARKED)]
    if not slow:
        return None
    verb = "pause at a step boundary" if parking else "exit and free their memory"
    what = f"the ranks on {name_nodes(slow)} to {verb}"
    if key == STOP_TIMEOUT_KEY and any(report.exit_progress for report in roster.reports(slow)):
        return Wait("ranks_exit", what, key=key, limit=stall_limit(left_s))
    return Wait("ranks_exit", what, left_s, key)


def for_start(behind: Sequence[NodeReport], *, forming: bool) -> Wait:
    """The members that do not train yet."""
    if warming := [r.node for r in behind if r.warming]:
        what = f"the script's libraries to be imported on {name_nodes(warming)}"
        return Wait("start", what, limit=_FORK_SERVER_LIMIT, routine=True)
    if forming:
        return Wait("start", "the checkpoint directory and the ranks' store", routine=True)
    what = f"the script's setup and first step on {name_nodes(r.node for r in behind)}"
    return Wait("start", what, key="detection.user_stall_s", limit=_START_LIMIT, routine=True)


def for_restore(behind: Sequence[NodeReport], plan: RestorePlan) -> Wait | None:
    """A long rebuild, or else a long read; None without either."""
    step = plan.version.step if plan.version else 0
    planned = {rebuild.node for rebuild in plan.rebuilds}
    rebuilding = (report for report in behind if report.node in planned)
    if transfers := _transfers(rebuilding, TransferKind.REBUILD):
        what = f"step {step} to be rebuilt from parity"
    elif transfers := _transfers(behind, TransferKind.READ):
        what = f"the {'snapshot' if plan.in_memory else 'checkpoint'} of step {step} to be read"
    else:
        return None
    wait = Wait("start", what, limit="no deadline while it advances", routine=True)
    return wait.with_slowest(transfers)


def for_suspect_link(link: Link, left_s: float) -> Wait:
    """A link that may yet come back.  After ``left_s``, the job stops counting on it."""
    then = "and then for another spare or the checkpoint"
    return Wait("link", f"node {link.node} to reach node {link.peer}, {then}", left_s)


def for_cut_link(link: Link, left_s: float, *, starting: bool) -> Wait:
    """A cut link in a job that has no other spare.  After ``left_s``, the job stops."""
    what = "the ranks' first step, or a spare" if starting else "the link to come back, or a spare"
    return Wait("link", f"{what}: {link}", left_s, "launch.replace_timeout_s")


def _transfers(reports: Iterable[NodeReport], kind: TransferKind) -> dict[int, Transfer]:
    return {r.node: one for r in reports for one in r.transfers if one.kind == kind}


def for_pause(
    busy: Collection[int], left_s: float | None, *, exits: bool = True, key: str = GRACE_KEY
) -> Wait:
    """The nodes that were asked to pause.  After ``left_s``, the newest snapshot is used."""
    what = f"the ranks on {name_nodes(busy)} to finish their step and {'exit' if exits else 'save'}"
    if left_s is None or math.isinf(left_s):
        return Wait("pause", what)
    return Wait("pause", what, left_s, key)


def for_save(
    checkpoint: CheckpointCommit,
    writers: Collection[int],
    tick_s: float,
    *,
    routine: bool,
    reports: Iterable[NodeReport] = (),
) -> Wait | None:
    """The checkpoint that is being written; None without one."""
    flush, publishing = checkpoint.round, checkpoint.publishing
    if publishing is not None:
        return Wait("save", f"the manifest of step {publishing.version.step} to be written")
    if flush is None:
        return None
    answered = flush.answered
    late = name_nodes({*writers} - answered or writers)
    writing = (report for report in reports if report.node not in answered)
    return Wait(
        "save",
        f"{late} to write the checkpoint of step {flush.target.step}",
        key="checkpoint.stall_timeout_s",
        limit=stall_limit(checkpoint.timeout_ticks * tick_s),
        routine=routine,
    ).with_slowest(_transfers(writing, TransferKind.WRITE))
