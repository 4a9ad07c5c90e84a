"""A job that is only watched, under seeded faults: only a death ends its ranks."""

import random
from collections import Counter

import pytest
from sim_network import Network

from ftrain.comms.protocol.messages import (
    FailureKind,
    Formation,
    NodeGone,
    Phases,
    RankFailure,
    RestoreLevel,
    RestorePlan,
)
from ftrain.recovery.protocol.membership import effects
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.node import NodeMember
from ftrain.recovery.protocol.membership.roster import Disconnected
from ftrain.recovery.protocol.membership.watching import WatchedMembership

LEASE = 12
TRAINING_TICKS = 250
FAULTS_END = 400
FAULTS = ("crash", "full disk", "cut", "freeze", "delay", "replay", "closed", "rank", "agent")
FAULTS += ("signal", "signal")  # it has fewer targets


class Node:
    """An agent, whose ranks need all others to train, and fail some time after a peer has."""

    def __init__(self, number, incarnation, *, watch=True):
        self.machine = NodeMember(
            node=number, incarnation=incarnation, local_world=1, host="h", watch=watch
        )
        self.epoch = 0
        self.has_ranks = False
        self.exited = False
        self.frozen_until = 0
        self.port = 0
        self.exits_at = None  # after a signal


class World:
    exit_ticks = 1500

    def __init__(self, seed, kind=WatchedMembership):
        self.rng = random.Random(seed)
        self.kind = kind
        self.size = self.rng.randint(1, 4)
        self.max_restarts = self.rng.choice([0, 0, 1, 2])
        self.has_deaths = self.rng.random() < 0.5
        self.delivered = Counter()
        self.network = Network(self.rng, 1, self.delivered)
        self.nodes = [Node(number, 1) for number in range(self.size)]
        self.now = 0
        self.stored = None
        self.is_full = False
        self.down_until = 0
        self.coordinator = None
        self.gone = []  # the supervisors tell each coordinator of these
        self.started = {}  # by generation: the tick
        self.trained = Counter()  # by generation: the ticks
        self.broken = {}  # by generation: the tick of its first death
        self.announced = []
        self.exit_code = None

    def run(self):
        while self.exit_code is None:
            self.now += 1
            assert self.now < 6000, f"no end: {self.coordinator and self.coordinator.reason}"
            if self.now < FAULTS_END and self.rng.random() < 0.04:
                self.inject(self.rng.choice(FAULTS))
            elif self.now == FAULTS_END:
                self.network.heal()
            self.network.deliver(self.now, self.receive)
            self.tick_coordinator()
            self.tick_ranks()
            for number, node in enumerate(self.nodes):
                if node.exits_at == self.now:
                    self.lose_agent(number)
                elif self.is_awake(node):
                    node.machine.tick()
                    self.pump_node(number)
        return self

    def inject(self, fault):
        number = self.rng.randrange(self.size)
        node = self.nodes[number]
        until = self.now + self.rng.randint(1, 5 * LEASE)
        if fault == "crash":
            self.coordinator = None
            self.down_until = until
        elif fault == "full disk":
            self.is_full = True
            self.stored = self.rng.choice([self.stored, None])
        elif fault == "cut":
            self.network.cut(number, "coordinator", until)
        elif fault == "freeze":
            node.frozen_until = until
        elif fault in ("delay", "replay") and not self.is_full:
            # A connection delivers in order, and a new coordinator has new connections.
            getattr(self.network, fault)(until)
        elif fault == "closed" and self.coordinator is not None:
            self.coordinator.receive(Disconnected(number))
        elif fault == "rank" and self.has_deaths and node.has_ranks:
            self.fail(node)
        elif fault == "agent" and self.has_deaths and node.has_ranks:
            self.lose_agent(number)
        elif fault == "signal" and self.may_signal(node):
            node.machine.signal("SIGTERM")
            self.fail(node)
            node.exits_at = self.now + self.rng.randint(1, 3 * LEASE)
        else:
            return
        self.delivered[fault] += 1

    def may_signal(self, node):
        """Node 0 never gets one, so the job as a whole is not stopped."""
        return self.has_deaths and node.has_ranks and node is not self.nodes[0]

    def lose_agent(self, number):
        node = self.nodes[number]
        self.broken.setdefault(node.epoch, self.now)
        incarnation = node.machine.report.incarnation
        self.gone.append(NodeGone(number, incarnation, "its agent has ended"))
        self.nodes[number] = Node(number, incarnation + 1)
        self.nodes[number].exited = not self.max_restarts

    def fail(self, node):
        self.broken.setdefault(node.epoch, self.now)
        node.has_ranks = False
        failure = RankFailure(node.machine.report.node, FailureKind.SIGNAL, "SIGKILL", self.now)
        node.machine.rank_failed(node.epoch, failure)

    def tick_ranks(self):
        running = [node for node in self.nodes if node.has_ranks]
        for epoch in {node.epoch for node in running}:
            members = [node for node in running if node.epoch == epoch]
            has_met = len(members) == self.size and all(node.port for node in members)
            if has_met and epoch not in self.broken:
                self.trained[epoch] += 1
            for node in members:
                if self.trained[epoch] >= TRAINING_TICKS:
                    node.has_ranks = False
                    node.machine.ranks_done(epoch)
                elif self.now > self.broken.get(epoch, self.now) + 200 or not node.port:
                    self.fail(node)
                elif self.trained[epoch] == 5:
                    node.machine.ranks_stepped(epoch, Phases())

    def receive(self, target, message):
        if target == "coordinator" and self.coordinator is not None:
            self.coordinator.receive(message)
            self.pump_coordinator()
        elif target != "coordinator" and self.is_awake(self.nodes[target]):
            self.nodes[target].machine.receive(message)
            self.pump_node(target)

    def is_awake(self, node):
        return self.now >= node.frozen_until and not node.exited

    def tick_coordinator(self):
        if self.coordinator is None and self.now >= self.down_until:
            timeouts = {"join_ticks": 1500, "exit_ticks": self.exit_ticks}
            self.coordinator = self.kind(
                nodes=self.size,
                hard=self.stored,
                max_restarts=self.max_restarts,
                lease_ticks=LEASE,
                **(timeouts if self.kind is not Membership else {}),
            )
        if self.coordinator is not None:
            self.coordinator.receive_all(self.gone)
            self.coordinator.tick()
            self.pump_coordinator()

    def pump_coordinator(self):
        ready = self.coordinator.ready()
        if ready.hard_state is not None and not self.is_full:
            self.stored = ready.hard_state
        for node, message in ready.messages:
            self.network.send(self.now, "coordinator", node, message)
        for effect in ready.effects:
            if isinstance(effect, effects.Form):
                plan = RestorePlan(RestoreLevel.FRESH)
                formation = Formation(effect.epoch, effect.places, "h", 1, plan, effect.restarts)
                self.coordinator.formed(effect.epoch, formation)
            elif isinstance(effect, effects.EndJob):
                self.exit_code = effect.exit_code
            elif isinstance(effect, effects.Announce) and effect.notice.kind == "would_have":
                self.announced.append(effect.notice.data)

    def pump_node(self, number):
        node = self.nodes[number]
        ready = node.machine.ready()
        for _, report in ready.messages:
            self.network.send(self.now, number, "coordinator", report)
        for effect in ready.effects:
            self.perform(node, effect)

    def perform(self, node, effect):
        if isinstance(effect, effects.ForkRanks):
            formation = effect.formation
            earlier = set(self.started) - {formation.epoch}
            assert earlier <= set(self.broken), "ranks start again, although none has died"
            assert len(formation.places) == self.size
            self.started.setdefault(formation.epoch, self.now)
            node.epoch = formation.epoch
            node.port = formation.store_port
            node.has_ranks = True
            node.machine.ranks_forked(node.epoch)
        elif isinstance(effect, effects.FinishCaptures):
            node.machine.captures_finished(effect.epoch, ())
        elif isinstance(effect, effects.KillRanks):
            assert not node.has_ranks or node.epoch in self.broken, "healthy ranks are killed"
            node.has_ranks = False
            node.machine.ranks_gone(effect.epoch, ())
        elif isinstance(effect, effects.HoldRanks):
            raise AssertionError("the ranks are paused")


def check(world):
    has_finished = any(ticks >= TRAINING_TICKS for ticks in world.trained.values())
    assert world.exit_code == (0 if has_finished else 1)
    if not world.is_full:  # else a new coordinator can't know of earlier restarts
        assert len(world.started) <= world.max_restarts + 1
        assert has_finished or len(world.broken) == world.max_restarts + 1, "a restart was left"


@pytest.mark.parametrize("first", [0, 200, 1600])
def test_only_a_death_ends_the_ranks_and_the_job_ends_as_they_do(first):
    delivered = Counter()
    causes = Counter()
    for seed in range(first, first + 200):
        world = World(seed)
        try:
            check(world.run())
        except AssertionError as error:
            error.add_note(f"seed {seed}, tick {world.now}")
            raise
        delivered += world.delivered
        causes.update((one["cause"], one["went_on"]) for one in world.announced)
    assert min(delivered[fault] for fault in FAULTS) >= 40, delivered
    assert causes.keys() == {("silent_node", False), ("silent_node", True), ("failure", False)}


class SlowToStop(World):
    """Node 1 gets a signal, and its agent exits while node 0 is still stopping its ranks."""

    def __init__(self):
        super().__init__(0)
        self.size, self.max_restarts = 2, 0
        self.nodes = [Node(0, 1), Node(1, 1)]

    def inject(self, fault):
        """No random faults."""

    def tick_ranks(self):
        super().tick_ranks()
        if self.now == 100:
            self.nodes[0].frozen_until = self.now + LEASE // 2
            self.nodes[1].machine.signal("SIGTERM")
            self.fail(self.nodes[1])
            self.nodes[1].exits_at = self.now + LEASE // 3


def test_a_signal_stays_the_cause_after_the_agent_has_exited():
    world = SlowToStop().run()
    assert world.stored.incident.nodes == ((1, "was lost: SIGTERM"),)


class LastWork(World):
    """Node 0's agent is frozen while its ranks work on alone, and thaws after the job's end."""

    exit_ticks = LEASE

    def __init__(self, seed, *, watch):
        super().__init__(seed)
        self.size, self.has_deaths = 2, False
        self.nodes = [Node(0, 1, watch=watch), Node(1, 1)]
        self.node_codes = []

    def tick_ranks(self):
        first, second = self.nodes
        if second.has_ranks and first.has_ranks and self.now > FAULTS_END + 10 * LEASE:
            first.frozen_until = 6000
            second.has_ranks = False
            second.machine.ranks_done(second.epoch)

    def perform(self, node, effect):
        super().perform(node, effect)
        if isinstance(effect, effects.Exit) and node is self.nodes[0]:
            self.node_codes.append(effect.code)

    def thaw(self):
        self.nodes[0].frozen_until = 0
        for _ in range(5 * LEASE):
            self.now += 1
            self.tick_coordinator()
            self.network.deliver(self.now, self.receive)


@pytest.mark.parametrize("fails", [False, True])
def test_ranks_at_work_outlive_the_job_and_decide_their_nodes_exit_code(fails):
    for seed in range(10):
        world = LastWork(seed, watch=True).run()
        world.thaw()
        node = world.nodes[0]
        assert (world.exit_code, node.has_ranks, world.node_codes) == (0, True, [])
        world.fail(node) if fails else node.machine.ranks_done(node.epoch)
        for _ in range(3):  # each answer leads to the next effect
            world.pump_node(0)
        assert world.node_codes == [int(fails)]


def test_a_node_that_ends_its_ranks_with_the_job_is_caught():
    with pytest.raises(AssertionError, match="healthy ranks are killed"):
        LastWork(0, watch=False).run().thaw()


class StopsAtAnySignal(WatchedMembership):
    _hear_signals = Membership._hear_signals


def test_a_machine_that_stops_all_nodes_for_the_signal_of_one_is_caught():
    with pytest.raises(AssertionError, match="a restart was left"):
        list(map(check, (World(seed, StopsAtAnySignal).run() for seed in range(200))))


class ObeysLeases(WatchedMembership):
    def _deaths(self):
        return self._nodes.trouble(started=False)


class StopsUnknownRanks(WatchedMembership):
    def ready(self):
        return Membership.ready(self)


class AdoptsNothing(WatchedMembership):
    def _unknown(self):
        return []


@pytest.mark.parametrize("mutant", [Membership, ObeysLeases, StopsUnknownRanks, AdoptsNothing])
def test_a_machine_that_decides_by_itself_is_caught(mutant):
    with pytest.raises(AssertionError, match=r"healthy ranks are killed|none has died"):
        list(map(World.run, (World(seed, mutant) for seed in range(200))))
