"""The simulated world under ``recovery.in_place``: survivors park, and spares have standby ranks.

A fault of the kind ``"rank_dies@parked"`` waits until the recovery reaches that one of ``POINTS``.
"""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial
from unittest import mock

from sim_checkers import demand
from sim_cluster import Machines
from sim_elastic import ElasticCluster, ElasticNode, draw_elastic
from sim_goal import why_not
from sim_node import SimRank
from sim_parking import ParkingCluster, ParkingNode
from sim_parts import Elastic
from sim_schedule import FAULTY_TICKS, Fault, Schedule, draw_steering

from ftrain.comms.protocol.messages import (
    FailureKind,
    Formation,
    NodeState,
    Park,
    RankFailure,
    StandbyState,
    VersionId,
    WarmState,
)
from ftrain.recovery.protocol.membership.effects import AbortRanks, Form, Incident, KeepStandby
from ftrain.recovery.protocol.membership.elastic import ElasticPolicy
from ftrain.recovery.protocol.membership.roster import Disconnected
from ftrain.recovery.protocol.membership.transitions import Phase

_SET_UP_TICKS = 6
_MOVE_TICKS_MAX = 200
POINTS = {
    "standby": lambda node: node.standby is not None,
    "ready": lambda node: node.standby_ready,
    "holding": lambda node: node.told_to_park == Park.MOVE,
    "aborting": lambda node: node.told_to_park == Park.ABORT,
    "parked": lambda node: node.member.report.state is NodeState.PARKED,
    "forming": lambda node: node.parked and node.cluster.is_forming,
    "joining": lambda node: node.member.report.state is NodeState.STARTING and node.regroups,
}


class InPlaceNode(ParkingNode):
    """Performs the effects as ``RankRunner`` and ``StandbyRanks`` do."""

    lost: frozenset[int] = frozenset()  # killed beside the survivors
    setting_up: frozenset[int] = frozenset()  # new ranks that had no standby
    standby: Formation | None = None
    standby_ready = False
    warm_up: Formation | None = None
    warm = was_warm = False  # the latter: its present ranks

    @property
    def regroups(self) -> bool:
        """Whether its newest generation has new process groups for parked ranks."""
        return self.formation is not None and self.formation.regroup

    def _perform(self, effect: object) -> None:
        match effect:
            case AbortRanks(epoch, failed):
                demand(self.formation.epoch == epoch, f"node {self.number} aborts other ranks")
                self.told_to_park, self.lost = Park.ABORT, frozenset(failed)
                for rank in failed:
                    if rank in self.ranks:
                        self.ranks[rank].killed = True
            case KeepStandby(formation) if formation is not None and formation.warm_up:
                demand(not (self.parked or self.alive_ranks()), f"node {self.number} is not idle")
                self.standby, self.standby_ready = None, False
                self._warm_up(formation)
            case KeepStandby(formation):
                self.warm_up, self.warm = None, False
                self.standby, self.standby_ready = formation, False
                if formation is not None:
                    idle = not (self.parked or self.alive_ranks())
                    demand(idle, f"node {self.number} forks standby ranks beside others")
                    self._set_up_standby(formation)
            case _:
                super()._perform(effect)

    def _warm_up(self, formation: Formation) -> None:
        def end() -> None:
            if self.warm_up is formation:
                self.warm = True
                self.cluster.delivered["warmed up"] += 1
                self.member.warm_changed(
                    WarmState(formation.world_size, True, self.cluster.saves_s)
                )

        self.warm_up, self.warm = formation, False
        self.cluster.later(self.life, end, self.driver.pump, _SET_UP_TICKS)

    def _set_up_standby(self, formation: Formation) -> None:
        def end() -> None:
            if self.standby is not formation:
                return
            if self.cluster.hardware.has("slow_standby", 0):
                self._set_up_standby(formation)
            else:
                self.report_standby("")

        self.cluster.later(self.life, end, self.driver.pump, _SET_UP_TICKS)

    def report_standby(self, problem: str) -> None:
        """The standby ranks have parked, or have ended with ``problem``."""
        formation, self.standby_ready = self.standby, not problem
        self.standby = None if problem else formation
        first = self._ranks_in(formation)[0]
        self.member.standby_changed(StandbyState(formation.epoch, first, problem))

    def _ranks_in(self, formation: Formation) -> range:
        return next(place.ranks for place in formation.places if place.node == self.number)

    def _adopt(self, formation: Formation) -> None:
        mine, node = self._ranks_in(formation), f"node {self.number}"
        demand(not self.alive_ranks(), f"{node} forks beside ranks of an earlier generation")
        warm = self.standby_ready and self._ranks_in(self.standby) == mine
        self.was_warm = self.warm and formation.regroup
        if self.was_warm:
            demand(self.warm_up.world_size == formation.world_size, f"{node} is warm for others")
            self.cluster.delivered["warm spare adopted"] += 1
        self.standby, self.standby_ready, self.warm_up, self.warm = None, False, None, False
        self.lost = self.setting_up = frozenset()
        if not formation.regroup:
            needs_groups = formation.in_place and self.told_to_park != Park.ROLLBACK
            demand(not needs_groups, f"{node} keeps process groups that are broken")
            super()._adopt(formation)
            return
        kept = set(mine) - set(formation.new_ranks)
        demand(kept == self.parked, f"{node} has {set(self.parked)} parked, and needs {kept}")
        if not kept:
            self.earliest_step, self.vetoes = 1, False
        else:
            before, step = self.formation, formation.restore.version.step
            source = self.cluster.continued.setdefault(formation.epoch, before.epoch)
            demand(source == before.epoch, f"ranks of generations {source}, {before.epoch} meet")
            demand(formation.world_size == before.world_size, "parked ranks get another world size")
            demand(step >= self.earliest_step, f"step {step} can't be restored in place")
        if warm:
            self.cluster.delivered["standby adopted"] += 1
        elif not self.was_warm:
            self.setting_up = frozenset(mine) - kept

    def _restore(self, rank: SimRank, formation: Formation) -> None:
        restore = partial(super()._restore, rank, formation)
        if self.was_warm and self.cluster.take("warm_rank_differs"):
            self.member.warm_failed(formation.epoch, "a warm rank differs")
        elif rank.rank not in self.setting_up:
            restore()
        elif self.cluster.take("refuses_to_join"):
            self.member.cannot_park(formation.epoch, "its set-up calls other collectives")
        else:
            self.cluster.later(self.life, restore, self.driver.pump, _SET_UP_TICKS)

    def park(self, rank: SimRank) -> None:
        if self.told_to_park == Park.ROLLBACK:
            super().park(rank)
        elif self.vetoes or rank.rank in self.waiting:
            self.member.cannot_park(rank.epoch, "its state can't be restored")
        elif rank.boundary >= self.cluster.options.steps_total:
            self.member.cannot_park(rank.epoch)
        elif self.told_to_park == Park.MOVE and self._lacks_snapshot(rank):
            self.begin_capture(rank)
        else:
            rank.alive = False
            self.parked |= {rank.rank}

    def _lacks_snapshot(self, rank: SimRank) -> bool:
        version = VersionId(rank.epoch, rank.boundary)
        withdrawn = version in self.cluster.checkers.withdrawn
        return not withdrawn and rank.rank not in self.memory.sealed(version)

    def _observe(self) -> None:
        super()._observe()
        if self.told_to_park not in (Park.MOVE, Park.ABORT) or not self.ranks:
            return
        for rank in self.alive_ranks():
            if rank.rank in self.lost and not self.cluster.hardware.has("stuck", self.number):
                rank.alive = False
        if not self.alive_ranks() and self.parked | self.lost == set(self.ranks):
            self.member.ranks_parked(self.formation.epoch, self.earliest_step)


class InPlaceCluster(ParkingCluster):
    """Also has the faults of the methods below, and those that wait for a point."""

    node_class = InPlaceNode

    def __init__(self, schedule: Schedule, machines: Machines) -> None:
        self.saves_s = schedule.options.warm_saves_s
        self.continued: dict[int, int] = {}  # generation -> that of its parked ranks
        self._pending: list[Fault] = []
        self._forms: dict[int, Form] = {}
        in_place = partial(machines.membership, in_place=True, warm_spares=self.saves_s is not None)
        super().__init__(schedule, replace(machines, membership=in_place))

    @property
    def is_forming(self) -> bool:
        """Whether the coordinator is planning a generation."""
        return self.membership is not None and self.membership.phase is Phase.FORMING

    def run(self) -> None:
        """In fair weather every move also ends, and no idle process is left."""
        super().run()
        for _ in range(_MOVE_TICKS_MAX):
            machine, nodes = self.membership, [node for node in self.nodes if node.life.alive]
            leaving = {entry.node for entry in machine.hard.quarantine.nodes}
            leaving |= {node.number for node in nodes if node.member.report.signals}
            idle = any(node.parked or node.standby for node in nodes if node.dying_epoch < 0)
            moved = leaving.isdisjoint(machine.members) and machine.phase is Phase.RUNNING
            if machine.phase is Phase.FINISHED or (moved and not idle):
                return
            self.tick()
        demand(False, f"a move does not end: {why_not(self)}")

    def tick(self) -> None:
        super().tick()
        for fault in list(self._pending):
            kind, point = fault.kind.split("@")
            if any(node.life.alive and POINTS[point](node) for node in self.nodes):
                self._pending.remove(fault)
                self.delivered[f"fault at {point}"] += 1
                self._inject(replace(fault, kind=kind, at=self.now))

    def _inject(self, fault: Fault) -> None:
        if "@" in fault.kind:
            self._pending.append(fault)
        else:
            super()._inject(fault)

    def _heal(self) -> None:
        self._pending.clear()
        super()._heal()

    def _step(self, node: InPlaceNode, rank: SimRank, group: list[SimRank]) -> None:
        if node.told_to_park != Park.ABORT:
            super()._step(node, rank, group)
            return
        blocked = rank.killed or self.hardware.has("slow_abort", node.number)
        if not blocked and self.rng.random() < self.options.step_probability:
            node.park(rank)

    # ------------------------------------------------------------------ checks

    def _perform(self, effect: object) -> None:
        if isinstance(effect, Form):
            self._forms[effect.epoch] = effect
            if effect.regroup:
                self._check_kept(effect)
        elif isinstance(effect, Incident) and effect.new_epoch > effect.epoch:
            self._check_incident(effect)
        super()._perform(effect)

    def _keep_their_seats(self, form: Form) -> set[int]:
        """But for a node that needs new processes, and leaves all its snapshots to a warm spare."""
        reports, parked = {report.node: report for report in form.reports}, form.parked
        moved = {
            old
            for old, new in zip(self.seats, form.places, strict=False)
            if form.regroup and old in reports and (warm := reports[new.node].warm) and warm.ready
            if old not in parked.nodes or reports[old].lost_ranks
            if not reports[old].held or (old in form.held and warm.saves_s >= 1)
        }
        return super()._keep_their_seats(form) - moved

    def _check_kept(self, form: Form) -> None:
        before = form.parked.formation
        reports = [report for report in form.reports if report.epoch == before.epoch]
        kinds = {failure.kind for report in reports for failure in report.failures}
        demand(FailureKind.CORRUPTION not in kinds, "ranks are kept after replicas have differed")
        parked = {(r.node, r.incarnation) for r in reports if r.state is NodeState.PARKED}
        had = {(p.node, p.incarnation, rank) for p in before.places for rank in p.ranks}
        for place in form.places:
            agent = place.node, place.incarnation
            for rank in set(place.ranks) - set(form.new_ranks):
                there = agent in parked and (*agent, rank) in had
                demand(there, f"rank {rank} is neither new nor parked on node {place.node}")

    def _check_incident(self, incident: Incident) -> None:
        formation = incident.formation
        told = formation.in_place != bool(formation.fallback)
        demand(told, f"the incident has no path, or two: {formation}")
        parked, version = self._forms[formation.epoch].parked, formation.restore.version
        if parked is not None and parked.reason is Park.MOVE:
            last = VersionId(parked.formation.epoch, self._parked_at[parked.formation.epoch])
            exact = version == last or last in self.checkers.withdrawn
            demand(exact, f"a planned move at {last} restores {version}")
        path = f"{parked.reason.name.lower()} in place" if formation.in_place else "fell back"
        self.delivered[path] += 1

    # ------------------------------------------------------------------ faults

    def _fault_rank_hangs(self, fault: Fault, node: InPlaceNode, kind: str = "stall") -> None:
        """The process stays until it is killed."""
        if node.life.alive and (victims := node.alive_ranks()):
            victim = victims[fault.other % len(victims)]
            self.delivered["rank hangs"] += 1
            self.hardware.failed(node.number, victim.epoch)
            victim.killed = True
            node.member.rank_failed(victim.epoch, RankFailure(victim.rank, kind, kind, self.now))
            node.driver.pump()

    def _fault_replicas_differ(self, fault: Fault, node: InPlaceNode) -> None:
        self._fault_rank_hangs(fault, node, FailureKind.CORRUPTION)

    def _fault_standby_dies(self, fault: Fault, node: InPlaceNode) -> None:
        for spare in self.nodes:
            if spare.life.alive and spare.standby is not None:
                self.delivered["standby dies"] += 1
                spare.report_standby("the standby ended")
                spare.driver.pump()

    def _fault_warm_dies(self, fault: Fault, node: InPlaceNode) -> None:
        for spare in self.nodes:
            if spare.life.alive and spare.warm_up is not None:
                self.delivered["warm spare dies"] += 1
                spare.warm_up, spare.warm = None, False
                spare.member.warm_changed(None)
                spare.driver.pump()

    def _fault_host_dies(self, fault: Fault, node: InPlaceNode) -> None:
        """With its supervisor, so only the closed connections tell."""
        with mock.patch.object(self, "_tell_gone"):
            self._fault_node_dies(fault, node)
        self._fault_connections_reset(fault, node)

    def _fault_connections_reset(self, fault: Fault, node: InPlaceNode) -> None:
        self.network.send(self.now, "front", "coordinator", Disconnected(node.number))

    def _fault_slow_standby(self, fault: Fault, node: InPlaceNode) -> None:
        self.hardware.add(fault, 0)

    _fault_slow_abort = ParkingCluster._break_hardware
    _fault_refuses_to_join = _fault_warm_rank_differs = ParkingCluster._arm


class _ElasticNode(ElasticNode, InPlaceNode):
    pass


class ElasticInPlaceCluster(ElasticCluster, InPlaceCluster):
    """The same for a job that may change its size."""

    node_class = _ElasticNode

    def _restart_the_dead(self) -> None:
        InPlaceCluster._restart_the_dead(self)


_FIRST = ("rank_dies", "rank_raises", "rank_hangs", "node_dies", "cut", "slow", "slow", "drain")
_SECOND = (
    *_FIRST,
    *("parked_dies", "vetoes", "new_epoch_of_data", "bad_state", "replicas_differ", "stuck"),
    *("standby_dies", "slow_standby", "slow_abort", "refuses_to_join", "smp_dies", "cut_smp"),
    *("warm_dies", "warm_rank_differs", "host_dies", "connections_reset"),
    *("coordinator_dies", "coordinator_dies", "stop", "delay", "replay", "form_fails", "stall"),
)


def draw_in_place(seed: int) -> tuple[Schedule, ElasticPolicy | None]:
    """A seed's schedule of failures and moves, and of faults during the recovery from them."""
    rng = random.Random(f"in place {seed}")
    drawn, elastic = draw_elastic(seed) if seed % 4 == 3 else (draw_steering(seed), None)
    policy = replace(drawn.options.quarantine, health_checks=rng.random() < 0.05)
    options = replace(drawn.options, quarantine=policy, spares=rng.choice((0, 1, 1, 2)))
    options = replace(options, drain_ticks=3, work_ticks_max=min(3, options.work_ticks_max))
    options = replace(options, warm_saves_s=(None, 0.0, 5.0)[seed % 3])
    faults = [fault for fault in drawn.faults if rng.random() < 0.15]

    def fault(at: int, kind: str) -> Fault:
        ticks = rng.choice((1, 3, 10, 40, 60))
        return Fault(at, kind, rng.randrange(12), rng.randrange(12), ticks, "now")

    for at in range(rng.randrange(20, 40), FAULTY_TICKS, 45):
        kind = rng.choice(_FIRST)
        faults.append(replace(fault(at, kind), node=rng.randrange(options.nodes)))
        first = ("standby", "ready", "holding") if kind in ("slow", "drain") else ("aborting",) * 2
        for _ in range(rng.randrange(3)):
            point = rng.choice((*first, "parked", "forming", "joining"))
            faults.append(fault(at, f"{rng.choice(_SECOND)}@{point}"))
    return Schedule(seed, options, tuple(sorted(faults, key=lambda one: one.at))), elastic


def simulate_in_place(schedule: Schedule, elastic: ElasticPolicy | None = None) -> InPlaceCluster:
    """Run a schedule; raises :class:`Violation`, or whatever error a machine raises."""
    if elastic is None:
        cluster = InPlaceCluster(schedule, Machines())
    else:
        cluster = ElasticInPlaceCluster(schedule, elastic, Elastic)
    cluster.run()
    return cluster
