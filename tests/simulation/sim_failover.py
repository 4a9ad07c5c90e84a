"""The simulated world with an elected coordinator.

A leader that is cut off from the store keeps running after its successor has begun, and still hears
the nodes.  The store refuses its saves, and nothing else stops it but its own guard.
"""

from __future__ import annotations

import random
from dataclasses import replace

from sim_checkers import demand
from sim_cluster import Cluster, Crashed, Machines
from sim_schedule import FAULTY_TICKS, Fault, Schedule, draw

from ftrain.comms.driver import Driver
from ftrain.comms.protocol.messages import Directive
from ftrain.recovery.protocol.membership.leadership import HostProbe, LeaderGuard
from ftrain.recovery.protocol.membership.membership import Membership

LEASE_TICKS = 12
DOUBT_TICKS = 4  # after which a leader without the store is no longer sure of its lease
KINDS = ("leader_cut_off", "leader_host_dies")


def draw_failover(seed: int) -> Schedule:
    """A seed's schedule, with some of its faults traded for those of the leader."""
    drawn, rng = draw(seed), random.Random(f"failover {seed}")
    faults = [fault for fault in drawn.faults if rng.random() < 0.7]
    for kind in rng.choices(KINDS, (3, 1), k=rng.randint(2, 5)):
        at, ticks = rng.randrange(1, FAULTY_TICKS), rng.choice((6, 10, 30, 60))
        faults.append(Fault(at, kind, rng.randrange(12), ticks=ticks))
        if rng.random() < 0.5:  # its last directives arrive after those of its successor
            faults.append(Fault(max(1, at - 10), "replay", ticks=10))
    return Schedule(seed, drawn.options, tuple(sorted(faults, key=lambda fault: fault.at)))


class Leader(Driver):
    """One coordinator process and its term."""

    def __init__(self, world, machine, persist, send, perform):
        world.term += 1
        self.world, self.term, self.machine = world, world.term, machine
        self.cut_at, self.cut_until = -1, -1
        self.guard = world.guard(self.term, self.lease_valid, self._checked(send), self._do)
        self._really_perform = perform

        def save(hard):
            if self.deposed:
                raise Crashed
            persist(hard)

        super().__init__(machine, save, self.guard.send, self.guard.perform)

    @property
    def deposed(self):
        return self.term != self.world.term

    def lease_valid(self):
        doubts = self.cut_at + DOUBT_TICKS <= self.world.now < self.cut_until
        return not (doubts or self.deposed)

    def tick(self):
        if self.guard.resume():
            super().tick()

    def _checked(self, send):
        def checked(address, message):
            demand(not self.deposed, f"term {self.term} sends {message.order} after its end")
            send(address, message)

        return checked

    def _do(self, effect):
        demand(not self.deposed, f"term {self.term} performs {effect} after its end")
        self._really_perform(effect)


class FailoverCluster(Cluster):
    def __init__(self, schedule, machines=None, guard=LeaderGuard):
        self.term, self.guard = 0, guard
        self.former = []  # leaders that don't know yet that they were replaced
        self.predecessor = None  # the node whose host the next leader probes
        self.lost_probes = 0  # the network drops so many more
        self._probe_from_term = 0
        self._terms_heard = {}  # by node and incarnation
        super().__init__(schedule, replace(machines or Machines(), driver=self._make_driver))

    def _make_driver(self, machine, *parts):
        leads = isinstance(machine, Membership)
        return Leader(self, machine, *parts) if leads else Driver(machine, *parts)

    def tick(self):
        leader = self.coordinator
        expired = leader.cut_at + LEASE_TICKS <= self.now < leader.cut_until
        if expired and self.membership is not None:
            self.delivered["two leaders"] += 1
            self.former.append(leader)
            self._kill_coordinator(0)
            self._start_coordinator()
        self.former = [one for one in self.former if self.now < one.cut_until]
        self._to_former(lambda one: (one.machine.request_flush(), one.tick()))
        self._probe()
        super().tick()

    def _probe(self):
        node = self.predecessor
        if node is None or self.membership is None or self.term != self._probe_from_term:
            return
        answered = node.life.alive and not self.lost_probes
        self.lost_probes = max(0, self.lost_probes - 1)
        self.delivered["probe answered" if answered else "probe missed"] += 1
        self.predecessor = None if answered else node
        probe = HostProbe(node.number, answered, LEASE_TICKS)
        self._guarded(lambda: self.coordinator.receive(probe))

    def led_from(self, node):
        self.predecessor, self._probe_from_term = node, self.term + 1

    def _to_former(self, call):
        for leader in list(self.former):
            try:
                call(leader)
            except Crashed:
                self.delivered["save refused"] += 1
                self.former.remove(leader)

    def _deliver(self, target, message):
        if target == "coordinator":
            self._to_former(lambda one: one.receive(message))
        if not (isinstance(message, Directive) and self.nodes[target].life.alive):
            super()._deliver(target, message)
            return
        node = self.nodes[target]
        heard = self._terms_heard.get((target, node.incarnation), 0)
        self._terms_heard[target, node.incarnation] = max(heard, message.term)
        before = node.member.phase, node.flush
        super()._deliver(target, message)
        if message.term < heard:
            self.delivered["directive of an old term"] += 1
            obeyed = (node.member.phase, node.flush) != before
            demand(not obeyed, f"node {target} obeys term {message.term} after term {heard}")

    def _fault_leader_cut_off(self, fault, node):
        leader = self.coordinator
        if self.membership is not None and self.now >= leader.cut_until:
            self.delivered["leader cut off"] += 1
            self.delivered["stall"] += 1  # excuses the same as a coordinator that stands still
            leader.cut_at, leader.cut_until = self.now, self.now + fault.ticks
            self.led_from(node)

    def _fault_leader_host_dies(self, fault, node):
        if self.membership is not None and node.life.alive:
            self.delivered["leader's host dies"] += 1
            self._kill_coordinator(LEASE_TICKS)
            self.led_from(node)
            self._fault_node_dies(fault, node)
