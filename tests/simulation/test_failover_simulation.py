"""Coordinator failover in the simulated world."""

from collections import Counter
from dataclasses import replace

import pytest
from sim_checkers import Violation, demand
from sim_cluster import Machines
from sim_failover import LEASE_TICKS, FailoverCluster, draw_failover
from sim_schedule import Fault, Options, Schedule

from ftrain.recovery.protocol.membership.leadership import LeaderGuard
from ftrain.recovery.protocol.membership.node import NodeMember
from ftrain.recovery.protocol.membership.roster import Roster

pytestmark = pytest.mark.slow


def run(seeds, **variant):
    delivered = Counter()
    for seed in seeds:
        cluster = FailoverCluster(schedule := draw_failover(seed), **variant)
        try:
            cluster.run()
        except Violation as error:
            error.add_note(str(schedule))
            raise
        delivered += cluster.delivered
    return delivered


def test_some_seeds():
    delivered = run(range(15))
    for kind in ("two leaders", "leader's host dies", "save refused", "directive of an old term"):
        assert delivered[kind], kind


@pytest.mark.soak
def test_many_seeds(fresh_seed):
    print(run([*range(500), *range(fresh_seed, fresh_seed + 24)]))


def training(seed, node_lease):
    options = Options(nodes=3, spares=1, lease_ticks=node_lease)
    cluster = FailoverCluster(Schedule(seed, options, ()))
    cluster._tell_gone = lambda node: None  # a silent host has no supervisor to say so
    while cluster.reached < 5:
        cluster.tick()
    return cluster


def check_a_silent_leader(seed, node_lease):
    cluster = training(seed, node_lease)
    began = cluster.now
    cluster._inject(Fault(0, "leader_host_dies", seed % 3, ticks=1000))
    while cluster.disk.incident is None:
        cluster.tick()
    waited = cluster.now - began
    demand(waited >= node_lease, f"given up after {waited} ticks, within its lease")
    demand(waited < node_lease + LEASE_TICKS - 2, f"two leases in a row: {waited} ticks")
    while not cluster.incidents:
        cluster.tick()
    assert set(cluster.seats) == {0, 1, 2, 3} - {seed % 3}


def check_a_live_host(seed, node_lease, *, lost_probes):
    """Its coordinator dies or loses etcd, and its agent is slow to find the next one."""
    cluster = training(seed, node_lease)
    node, cluster.lost_probes = cluster.nodes[seed % 3], lost_probes
    if seed % 2:
        cluster._inject(Fault(0, "leader_cut_off", node.number, ticks=1000))
    else:
        cluster._kill_coordinator(LEASE_TICKS)
        cluster.led_from(node)
    for _ in range(LEASE_TICKS - 1):
        cluster.tick()
    cluster.network.cut(node.number, "coordinator", cluster.now + node_lease - 7)
    for _ in range(4 * node_lease):
        cluster.tick()
    assert cluster.delivered["probe answered"] == 1
    demand(cluster.disk.epoch == 1 and not cluster.disk.incident, "a live host lost its node")


def check_leases():
    for seed in range(6):
        check_a_silent_leader(seed, LEASE_TICKS)
        check_a_silent_leader(seed, 3 * LEASE_TICKS)
        check_a_live_host(seed, LEASE_TICKS, lost_probes=3)
        check_a_live_host(seed, 3 * LEASE_TICKS, lost_probes=8)


def test_a_silent_leader_costs_one_lease_and_a_live_host_keeps_its_node():
    check_leases()


@pytest.mark.parametrize(
    ("mutate", "violation"),
    [
        (lambda probe: [], "two leases"),
        (lambda probe: [replace(probe, answered=False)], "a live host"),
        (lambda probe: [] if probe.answered else [probe], "a live host"),
        (lambda probe: [probe] * 4, "a live host"),
        (lambda probe: [replace(probe, election_ticks=1000)], "within its lease"),
    ],
    ids=["no probes", "trusts etcd alone", "ignores answers", "one miss is enough", "no lease"],
)
def test_a_mutant_of_the_lease_rule_is_caught(monkeypatch, mutate, violation):
    probed = Roster.probed
    monkeypatch.setattr(Roster, "probed", lambda self, one: [probed(self, p) for p in mutate(one)])
    with pytest.raises(Violation, match=violation):
        check_leases()


class SendsWithoutLease(LeaderGuard):
    def send(self, address, message):
        self._send(address, replace(message, term=self._term))


class ActsWithoutLease(LeaderGuard):
    def perform(self, effect):
        self._perform(effect)


class ForgetsWaitingEffects(LeaderGuard):
    def perform(self, effect):
        if self._lease_valid():
            self._perform(effect)


class IgnoresTerms(NodeMember):
    def receive(self, message):
        super().receive(replace(message, term=0))


@pytest.mark.parametrize(
    ("variant", "violation"),
    [
        ({"guard": SendsWithoutLease}, "sends .* after its end"),
        ({"guard": ActsWithoutLease}, "performs .* after its end"),
        pytest.param({"guard": ForgetsWaitingEffects}, "no progress", marks=pytest.mark.soak),
        ({"machines": Machines(node=IgnoresTerms)}, "obeys term"),
    ],
)
def test_a_mutant_is_caught(variant, violation):
    with pytest.raises(Violation, match=violation):
        run([29, *range(300)], **variant)  # 29 caught the rarest one when last looked for
