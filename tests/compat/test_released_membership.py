"""The released subclass for elastic jobs is a membership machine with a size policy."""

from __future__ import annotations

import importlib

import pytest

from ftrain.comms.protocol.messages import NodeReport, NodeState
from ftrain.recovery.protocol.membership.effects import Form
from ftrain.recovery.protocol.membership.membership import Membership


@pytest.mark.parametrize("package", ["comms.membership.protocol", "recovery.protocol.membership"])
def test_an_elastic_membership_starts_with_the_nodes_that_are_there(package):
    elastic = importlib.import_module(f"ftrain.{package}.elastic")
    policy = elastic.ElasticPolicy(nodes_min=1, last_call_ticks=2, timeout_ticks=100)
    machine = elastic.ElasticMembership(
        policy=policy, nodes=3, hard=None, max_restarts=1, lease_ticks=10
    )
    assert isinstance(machine, Membership)
    for node in (0, 1):
        machine.receive(NodeReport(node, 1, 1, 0, NodeState.IDLE, 1, "host", "host:1"))
    for _ in range(2):
        assert not machine.hard.epoch
        machine.tick()
    (form,) = (effect for effect in machine.ready().effects if isinstance(effect, Form))
    assert form.members == {0, 1}
