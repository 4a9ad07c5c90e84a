"""What a healed world has to come to, and what is said when it does not."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from ftrain.comms.protocol.messages import VersionId
from ftrain.recovery.protocol.membership.transitions import Phase

if TYPE_CHECKING:
    from sim_cluster import Cluster


def goal_of(cluster: Cluster) -> Callable[[], bool]:
    """Every member commits a snapshot ten steps further, and a new step is checkpointed.

    Or the job is over and every agent gone, those of spares too.
    """
    target = min(cluster.reached + 10, cluster.options.steps_total)
    began, captured = cluster.now, set(cluster.sealed)

    def met() -> bool:
        membership = cluster.membership
        if membership is None:
            return False
        if membership.phase is Phase.FINISHED:
            return not any(n.life.alive for n in cluster.nodes) and not cluster.nodes_down
        if membership.phase is not Phase.RUNNING or membership.hard.stop_cause:
            return False
        if (cluster.now - began) % 10 == 0:
            membership.request_flush()
        epoch = membership.hard.epoch
        wanted = VersionId(epoch, target)
        newest = max((v for _, v in cluster.checkers.published), default=None)
        members = [n for n in cluster.nodes if n.number in cluster.seats]
        ranks = [r for r in cluster.alive_ranks() if not r.killed]
        return (
            all(r.boundary >= target and r.epoch == epoch for r in ranks)
            and all(n.commit.newest and n.commit.newest >= wanted for n in members)
            and newest is not None
            and newest.epoch == epoch
            and newest not in captured
        )

    return met


def why_not(cluster: Cluster) -> str:
    """Where everything stands."""
    m = cluster.membership
    lines = ["coordinator down" if m is None else f"{m.phase}: {m.reason}; {m.hard}"]
    lines.append(f"newest checkpoint: {cluster.checkers.newest_saved}")
    for n in cluster.nodes:
        ranks = [(r.rank, r.epoch, r.boundary, r.alive, r.in_step) for r in n.ranks.values()]
        lines.append(
            f"node {n.number}.{n.incarnation} alive={n.life.alive} {n.member.phase} epoch "
            f"{n.member.epoch} newest {n.commit.newest} ranks {ranks} flush {n.flush}"
        )
    return "\n    ".join(lines)
