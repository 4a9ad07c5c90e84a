"""Coordinator failover in the simulated world."""

import random
from collections import Counter
from dataclasses import replace

import pytest
from sim_checkers import Violation
from sim_cluster import Machines
from sim_failover import FailoverCluster, draw_failover

from ftrain.comms.membership.protocol.leadership import LeaderGuard
from ftrain.comms.membership.protocol.node import NodeMember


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
def test_many_seeds():
    fresh = [random.randrange(10**9) for _ in range(24)]
    print(run([*range(500), *fresh]))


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


@pytest.mark.slow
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
