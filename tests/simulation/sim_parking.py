"""The simulated world with ranks that find their state bad, park, and roll back in place."""

from __future__ import annotations

import random
from dataclasses import replace
from types import SimpleNamespace

from sim_checkers import demand
from sim_cluster import Cluster, Machines
from sim_node import SimNode, SimRank
from sim_schedule import FAULTY_TICKS, Fault, Schedule, draw, draw_steering

from ftrain.comms.protocol.messages import Formation, RankFailure
from ftrain.recovery.protocol.membership.effects import CheckHealth, Exit, HoldRanks

_OBSTACLES = ("parked_dies", "vetoes", "new_epoch_of_data")


class ParkingNode(SimNode):
    """A parked rank does not count as alive; ``parked`` has the processes that are left."""

    parked: frozenset[int] = frozenset()
    waiting: frozenset[int] = frozenset()  # ranks that have found their state bad
    told_to_park = vetoes = False
    earliest_step = 1

    def _perform(self, effect: object) -> None:
        if isinstance(effect, CheckHealth | Exit):
            demand(not self.parked, f"node {self.number} has parked ranks at {effect}")
        if isinstance(effect, HoldRanks):
            self.told_to_park = effect.park
        super()._perform(effect)

    def _fork(self, formation: Formation) -> None:
        self._adopt(formation)
        self.parked = self.waiting = frozenset()
        self.told_to_park = False
        super()._fork(formation)

    def _adopt(self, formation: Formation) -> None:
        if formation.in_place:
            whole = self.parked and self.parked == set(self.ranks)
            demand(bool(whole), f"node {self.number} has no parked ranks for {formation.epoch}")
            demand(formation.store_port == self.formation.store_port, "another process group")
            agents = [
                [(p.node, p.incarnation) for p in f.places] for f in (formation, self.formation)
            ]
            demand(agents[0] == agents[1], f"parked ranks get other peers: {agents}")
            step = formation.restore.version.step
            demand(step >= self.earliest_step, f"step {step} can't be restored in place")
            self.cluster.delivered["rolled back in place"] += 1
        else:
            demand(not self.parked, f"node {self.number} forks beside its parked ranks")
            self.earliest_step, self.vetoes = 1, False

    def _ranks_gone(self, epoch: int) -> None:
        if self.parked and self.cluster.hardware.has("stuck", self.number):
            self.dying_epoch = epoch
            return
        super()._ranks_gone(epoch)
        self.parked = frozenset()

    def _observe(self) -> None:
        if self.told_to_park and any(rank.ended for rank in self.ranks.values()):
            self.member.cannot_park(self.formation.epoch)
        super()._observe()

    def begin_capture(self, rank: SimRank) -> None:
        if rank.rank not in self.waiting:
            super().begin_capture(rank)

    def saves_for_move(self, rank: SimRank) -> bool:
        """A rank takes the snapshot for a swap even if it can't park.  Whether that is over."""
        if rank.moves and rank.rank not in self.waiting:
            rank.saved = self.keep_last(rank)
            return rank.saved
        return True

    def park(self, rank: SimRank) -> None:
        if self.vetoes or rank.moves:
            self.member.cannot_park(rank.epoch)
        else:
            rank.alive = False
            self.parked |= {rank.rank}
            if self.parked == set(self.ranks):
                self.member.ranks_parked(rank.epoch, self.earliest_step)
        self.driver.pump()


class ParkingCluster(Cluster):
    """Also has the faults ``bad_state`` and those of ``_OBSTACLES``."""

    node_class = ParkingNode

    def __init__(self, schedule: Schedule, machines: Machines) -> None:
        super().__init__(schedule, machines)
        self._parked_at: dict[int, int] = {}  # by epoch
        self._restart_the_dead()

    def _restart_the_dead(self) -> None:
        super()._restart_the_dead()
        for node in self.nodes:
            node.__class__ = self.node_class
            node.driver._perform = node._perform

    def _form(self, membership, form) -> None:
        def formed(epoch, answer):
            if isinstance(answer, Formation):
                if not form.regroup and (parked := form.continues(answer.restore)):
                    answer = replace(answer, store_port=parked.store_port)
                answer = form.in_place(answer)
            membership.formed(epoch, answer)

        host = SimpleNamespace(formed=formed, phase=membership.phase, hard=membership.hard)
        super()._form(host, form)

    def _step(self, node: ParkingNode, rank: SimRank, group: list[SimRank]) -> None:
        involved = node.told_to_park or rank.rank in node.waiting
        if rank.in_step or rank.boundary < 0 or rank.killed or not involved:
            super()._step(node, rank, group)
        elif rank.capturing >= 0:
            node.seal(rank)
        elif node.told_to_park and rank.stop_at >= 0:
            if rank.boundary < min(rank.stop_at, self.options.steps_total):
                rank.in_step = True
                return
            ahead = [r.rank for r in group if r.joined > rank.boundary]
            demand(not ahead, f"rank {rank.rank} parks while {ahead} wait in a collective")
            first = self._parked_at.setdefault(rank.epoch, rank.boundary)
            demand(first == rank.boundary, f"ranks park at steps {first} and {rank.boundary}")
            if node.saves_for_move(rank):
                node.park(rank)

    def _fault_bad_state(self, fault: Fault, node: ParkingNode) -> None:
        ranks = [r for r in node.alive_ranks() if r.boundary >= 0] if node.life.alive else []
        for rank in ranks[: 1 + fault.other % 2]:
            self.delivered["bad state"] += 1
            self.hardware.failed(node.number, rank.epoch)
            node.waiting |= {rank.rank}
            failure = RankFailure(rank.rank, "non_finite", "NaN", self.now, step=rank.boundary)
            node.member.rank_waits(rank.epoch, failure)
            node.driver.pump()

    def _fault_parked_dies(self, fault: Fault, node: ParkingNode) -> None:
        """Once it has been parked for ``fault.ticks``."""

        def poll(parked_ticks: int) -> None:
            if node.parked and parked_ticks >= fault.ticks:
                self.delivered["parked rank dies"] += 1
                victim = min(node.parked)
                node.parked -= {victim}
                node.kill(victim, "signal", "SIGKILL")
            elif self.now < fault.at + 60:
                ticks = parked_ticks + 1 if node.parked else 0
                self.later(node.life, lambda: poll(ticks), node.driver.pump, 1)

        poll(0)

    def _fault_vetoes(self, fault: Fault, node: ParkingNode) -> None:
        node.vetoes = True

    def _fault_new_epoch_of_data(self, fault: Fault, node: ParkingNode) -> None:
        if not node.parked:
            node.earliest_step = self.furthest + 3


def draw_parking(seed: int) -> Schedule:
    """A seed's schedule with fewer faults, and with bad states and what follows them closely."""
    drawn, rng = (draw_steering if seed % 2 else draw)(seed), random.Random(f"parking {seed}")
    faults = [fault for fault in drawn.faults if rng.random() < 0.3]
    for at in rng.sample(range(15, FAULTY_TICKS), 4):
        faults.append(Fault(at, "bad_state", rng.randrange(12), rng.randrange(12)))
        if rng.random() < 0.4:
            faults.append(Fault(at, rng.choice(_OBSTACLES), rng.randrange(12), 0, rng.randrange(6)))
        elif rng.random() < 0.5:
            faults.append(replace(rng.choice(drawn.faults), at=at + rng.randrange(15)))
    return replace(drawn, faults=tuple(sorted(faults, key=lambda fault: fault.at)))


def simulate_parking(schedule: Schedule, machines: Machines | None = None) -> ParkingCluster:
    """Run a schedule; raises :class:`Violation`, or whatever error a machine raises."""
    cluster = ParkingCluster(schedule, machines or Machines())
    cluster.run()
    return cluster
