"""The simulated world of a job that is resized, and what must hold when its size changes.

Parity is not simulated: a sharded snapshot is lost with any of its nodes.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace

from sim_checkers import demand
from sim_cluster import Cluster, Machines
from sim_memory import restorable
from sim_node import SimNode
from sim_parts import Elastic
from sim_schedule import FAULTY_TICKS, Fault, Schedule, draw, draw_steering

from ftrain.comms.protocol.messages import VersionId
from ftrain.recovery.protocol.membership.effects import Announce, EndJob, Form
from ftrain.recovery.protocol.membership.elastic import ElasticPolicy
from ftrain.recovery.protocol.membership.transitions import Phase

# Faults after which a snapshot may rightly be given up, or the coordinator may not know of it.
_EXCUSES = ("disk full", "torn write", "write found", "stuck")


class ElasticNode(SimNode):
    """A node whose job may have another size than its snapshots."""

    def _fork(self, formation) -> None:
        if formation.world_size != self.memory.world_size or self.cluster.is_stale(self):
            self.memory.images.clear()  # as the manager does with the ranks of another size
            self.memory.smalls.clear()
            self.start_smp()
        super()._fork(formation)


class ElasticCluster(Cluster):
    """``options.nodes`` follows the job's size; the schedule's is the maximum."""

    def __init__(self, schedule: Schedule, policy: ElasticPolicy, machine: Callable) -> None:
        self.policy, self.limits = policy, schedule.options
        self.resizes: list[tuple[int, int]] = []
        self.first_epoch = 0  # of the present size

        def membership(**settings):
            sizes = {"nodes": self.limits.nodes, "spares": self.limits.spares}
            return machine(policy=policy, **settings | sizes)

        super().__init__(schedule, Machines(membership=membership))
        self.nodes = [ElasticNode(self, node.number, 1) for node in self.nodes]
        self.hardware.left = lambda node: None  # checked as any other change of size

    def _restart_the_dead(self) -> None:
        super()._restart_the_dead()
        for node in self.nodes:
            node.__class__ = ElasticNode

    def is_stale(self, node: SimNode) -> bool:
        """Whether a node has snapshots from before the last change of size."""
        return any(i.version.epoch < self.first_epoch for i in node.memory.images.values())

    def _held(self, nodes) -> list:
        there = [n for n in self.nodes if n.life.alive and n.number in nodes]
        return [
            (n.number, [h for h in n.memory.held() if h.version.epoch >= self.first_epoch])
            for n in there
        ]

    def _persist(self, hard) -> None:
        self._crash_point("before_persist")
        size, before = len(hard.seats), self.options.nodes
        if size and (size != before or not self.seats):
            self._check_resize(hard, size)
            spares = self.limits.all_nodes - size
            self.options = replace(self.options, nodes=size, spares=spares)
            self.first_epoch = hard.epoch
        # Quarantine needs no spare here.
        options, self.options = self.options, replace(self.options, spares=1)
        try:
            super()._persist(hard)
        finally:
            self.options = options

    def _check_resize(self, hard, size: int) -> None:
        low, high = self.policy.nodes_min, self.limits.nodes
        demand(low <= size <= high, f"{size} nodes are not within {low} to {high}")
        demand(size in (self.policy.sizes or [size]), f"{size} nodes can't keep the global batch")
        if not self.seats or any(self.delivered[kind] for kind in _EXCUSES):
            return
        options = self.options
        heard = [r for r in self.membership.reports if not self.membership.absence(r.node)]
        current = {r.node for r in heard if self.nodes[r.node].incarnation == r.incarnation}
        found = restorable(self._held(current), options.world_size, sharded=options.sharded)
        newest = max((v for v in found if v.step and self._is_history(v)), default=None)
        kept = max((VersionId(d.epoch, d.step) for d in self._checkpoints()), default=None)
        demand(
            newest is None or (kept is not None and kept >= newest),
            f"resized to {size} nodes with {kept} on disk, and memory had {newest}",
        )

    def _perform(self, effect: object) -> None:
        if isinstance(effect, Form):
            stale = {h.version for held in effect.held.values() for h in held}
            stale = {version for version in stale if version.epoch < self.first_epoch}
            demand(not stale, f"snapshots {sorted(stale)} of another size may be restored")
        elif isinstance(effect, Announce) and effect.notice.kind == "resize":
            self.resizes.append((effect.notice.data["nodes_before"], effect.notice.data["nodes"]))
        super()._perform(effect)

    def _check_end(self, end: EndJob) -> None:
        if "join_timeout_s" in end.reason or "can't be resized" in end.reason:
            self.exit_code = end.exit_code
            demand(self.policy.timeout_ticks < 10**6, f"no need: {end.reason}")
            self.checkers.ended_saved(end.reason)
        else:
            super()._check_end(end)

    def run(self) -> None:
        """In fair weather the job also has to use all the nodes that it may."""
        super().run()
        for _ in range(900):
            machine = self.membership
            if machine.phase is Phase.FINISHED or machine.hard.quarantine.nodes:
                return
            most = max(self.policy.sizes, default=self.limits.nodes)
            if machine.phase is Phase.RUNNING and len(machine.members) == most:
                return
            if machine.sizing.growth_is_postponed:  # a full disk has put it off
                return
            self.tick()
        demand(False, f"the job stays at {machine.members}: {machine.phase}, {machine.reason}")


def draw_elastic(seed: int) -> tuple[Schedule, ElasticPolicy]:
    """A seed's schedule, in which nodes also stay away for long."""
    rng = random.Random(f"elastic {seed}")
    drawn = (draw_steering if seed % 2 else draw)(seed)
    nodes = rng.choice((2, 3, 4))
    options = replace(drawn.options, nodes=nodes, spares=rng.choice((0, 0, 0, 1)), save_at_end=True)
    faults = [fault for fault in drawn.faults if rng.random() < 0.6]
    for _ in range(rng.randint(1, 3)):
        at, ticks = rng.randrange(1, FAULTY_TICKS), rng.choice((30, 60, 100))
        faults.append(Fault(at, "node_dies", rng.randrange(12), 0, ticks))
    policy = ElasticPolicy(
        nodes_min=rng.randint(1, nodes - 1),
        last_call_ticks=rng.choice((1, 5, 20)),
        timeout_ticks=rng.choice((60, 10**6, 10**6)),
    )
    if seed % 3 == 2:  # only some sizes keep the global batch
        sizes = range(policy.nodes_min, nodes + 1)
        policy = replace(policy, sizes=tuple(sorted(rng.sample(sizes, 2))))
    return Schedule(seed, options, tuple(sorted(faults, key=lambda fault: fault.at))), policy


def simulate_elastic(
    schedule: Schedule, policy: ElasticPolicy, machine: Callable = Elastic
) -> ElasticCluster:
    """Run a schedule; raises as :func:`sim_cluster.simulate`."""
    cluster = ElasticCluster(schedule, policy, machine)
    cluster.run()
    return cluster
