"""Plans a checkpoint that the nodes write without ranks, and without the nodes that are lost.

The snapshot is the one that a job of the same size would restore.  Each rank's file comes from its
image, from parity, or, if other ranks hold the same tensors, from its small state alone.
As in any checkpoint, the nodes that hold replicated state each write a stripe of it.
Under CheckFree, a lost stage's ranks have only their small state, and the checkpoint is incomplete.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from ftrain.comms.protocol.messages import (
    NodePlace,
    NodeReport,
    Rebuild,
    RestorePlan,
    VersionId,
    WriteTask,
)
from ftrain.configs.schema import RecoveryConfig
from ftrain.recovery.protocol.bad_versions import BadVersions, Choice
from ftrain.recovery.protocol.checkfree import lost_stages
from ftrain.recovery.protocol.membership.effects import Handover, PlanHandover
from ftrain.recovery.protocol.plan import DurableVersion
from ftrain.recovery.protocol.planner import Memory, plan_restore

_STEP_S = 1e6  # as the planner's price of a step, so that it takes the newest snapshot


def plan_handover(
    request: PlanHandover,
    durable: Sequence[DurableVersion],
    bad: BadVersions,
    recovery: RecoveryConfig | None = None,
) -> tuple[Handover, Choice]:
    """What each node has to write, and the planner's choice; ``durable``: newest first."""
    reports, ranks = request.reports, request.reports[0].local_world
    places = [NodePlace(n, 0, at * ranks, ranks, "", "") for at, n in enumerate(request.seats)]
    held, parity = {r.node: r.held for r in reports}, {r.node: r.parity for r in reports}
    reached = max((h.version.step for report in reports for h in report.held), default=0)
    memory = Memory(tuple(places), held, parity, reached, _STEP_S)
    choice = bad.choose(memory, durable, recovery if request.last else None)
    plan, version = choice.plan, choice.plan.version
    if version is None or not plan.in_memory:
        return Handover(checkpoint=version, missing=_missing(memory, plan)), choice
    if not choice.remarks and any(
        VersionId(d.epoch, d.step) == version and not d.stages for d in durable
    ):
        return Handover(checkpoint=version), choice
    if version.step == 0:  # the script makes the initial state again
        return Handover(), choice
    how = ", with lost nodes' parts rebuilt from parity" if plan.rebuilds else ""
    tasks = _tasks(plan, places, reports)
    before = (VersionId(d.epoch, d.step) for d in durable)
    checkpoint = next((one for one in before if one not in bad.withdrawn), None)
    lost = lost_stages(plan, memory)
    how += "".join(f", without stage {one.stage}" for one in lost)
    reason = f"step {version.step}{how}"
    return Handover(version, tasks, checkpoint, reason, lost_stages=lost), choice


def _missing(memory: Memory, plan: RestorePlan) -> str:
    """What the newest snapshot lacks; "" if one is complete, and only no newer than the disk."""
    alone = plan_restore(memory, None)
    if alone.in_memory:
        return ""
    lacks = alone.reason.split("; ")[1:2]
    return plan.lost or "".join(lacks) or "no node has a snapshot"


def _tasks(
    plan: RestorePlan, places: Sequence[NodePlace], reports: Sequence[NodeReport]
) -> tuple[tuple[int, WriteTask], ...]:
    rebuilt = {rebuild.node for rebuild in plan.rebuilds}
    open_ranks = {
        place.first_rank + local
        for place in places
        if place.node not in rebuilt
        for local in range(place.local_world)
    }
    records = {r.node: [h for h in r.held if h.version == plan.version] for r in reports}
    images: dict[int, list[int]] = defaultdict(list)
    small: dict[int, list[int]] = defaultdict(list)
    for whole, assigned in ((True, images), (False, small)):
        for node, held in records.items():
            assigned[node] = [h.rank for h in held if h.whole == whole and h.rank in open_ranks]
            open_ranks.difference_update(assigned[node])
    rebuilds, peers = _assign_rebuilds(plan.rebuilds, reports)
    local_world = places[0].local_world
    absent = tuple(sorted(set(range(len(places) * local_world)).difference(*images.values())))
    return tuple(
        (
            node,
            WriteTask(
                tuple(images[node]),
                tuple(small[node]),
                tuple(rebuilds[node]),
                tuple(peers[node].items()),
                local_world,
                absent,
            ),
        )
        for node in records
        if images[node] or small[node] or rebuilds[node]
    )


def _assign_rebuilds(
    orders: Sequence[Rebuild], reports: Sequence[NodeReport]
) -> tuple[dict[int, list[Rebuild]], dict[int, dict[int, str]]]:
    """A lost node's ranks are divided among the survivors of its parity group, which also get the
    group's addresses."""
    rebuilds: dict[int, list[Rebuild]] = defaultdict(list)
    peers: dict[int, dict[int, str]] = defaultdict(dict)
    for order in orders:
        group, ranks = {}, set[int]()
        for report in reports:
            for node in (n for p in report.parity if p.round == order.round for n in p.nodes):
                if node.node == order.lost:
                    group[report.node] = report.smp_address
                    ranks.update(node.ranks)
        by_load = sorted(group, key=lambda one: sum(len(r.ranks) for r in rebuilds[one]))
        for turn, writer in enumerate(by_load[: len(ranks)]):
            own = tuple(sorted(ranks)[turn :: len(group)])
            rebuilds[writer].append(Rebuild(order.round, order.lost, writer, ranks=own))
            peers[writer] |= group
    return rebuilds, peers
