"""Who a launch's coordinator waits for, and joiners that can't connect, in the simulated fleet."""

from __future__ import annotations

from dataclasses import replace

import pytest
from fleet_world import LIMITS, World
from test_fleet_world import QUIET, ended_well

from ftrain.comms.fleet.protocol.coordinator import FleetCoordinator
from ftrain.comms.fleet.protocol.messages import Farewell, Order, PeerStatus
from ftrain.comms.fleet.protocol.place import Place

JOIN_TICKS = 1000


def launched(founders=(0,), join_ticks=JOIN_TICKS):
    """A coordinator with the settings that a launch gives it."""

    def make(**options):
        limits = replace(LIMITS, join_ticks=join_ticks)
        own = {"members_expected": len(founders) or 1, "founders": founders, "limits": limits}
        return FleetCoordinator(**options | own)

    return make


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [15, pytest.param(300, marks=pytest.mark.soak)])
def test_every_schedule_ends_well_with_a_launchs_settings(seeds):
    for seed in range(seeds):
        ended_well(seed, make_coordinator=launched())


def advance(world, ticks):
    """A refused group is started again, as its launch would do."""
    for _ in range(ticks):
        world._tick()
        world._bring_back()


@pytest.mark.parametrize(("founders", "first_view"), [((0,), (0, 1)), ((), (1,))])
def test_a_fleet_does_not_begin_without_the_first_launchs_group(founders, first_view):
    """Without the rule, the second case, the late group would adopt the other's older state."""
    world = World(1, replace(QUIET, members=2), make_coordinator=launched(founders))
    world.peers[0].stopped_until = 500  # far longer than the time to gather
    advance(world, 490)
    if founders:
        assert "the coordinator's launch" in world.peers[1].machine.why_waiting
        assert "the coordinator's launch" in world.coordinator.waits(0.05)[0].what
    world.run()
    assert world.views[min(world.views)].numbers == first_view


def test_a_joiner_that_came_first_does_not_get_the_first_launch_refused():
    machine = FleetCoordinator(founders=[0])
    orders = {}
    for peer, terms in ((1, (("accumulate", "2"),)), (0, (("accumulate", "4"),))):
        machine.connected(peer, 1)
        machine.receive(PeerStatus(peer, 1, 1, Place(peer, 1, "", "", ""), terms=terms))
        orders |= {peer: told.order for peer, told in machine.ready().messages}
    assert orders == {0: Order.PREPARE, 1: Order.LEAVE}


@pytest.mark.slow
@pytest.mark.parametrize("members", [2, 3])
@pytest.mark.parametrize("join_ticks", [JOIN_TICKS, 0])
def test_a_joiner_waits_out_a_closed_link_without_restarts(members, join_ticks):
    """Without retries, the second case, it soon uses up the restarts of its launch."""
    world = World(1, replace(QUIET, members=members), make_coordinator=launched((0,), join_ticks))
    last = members - 1
    world.apart[last - 1, last] = 1200
    advance(world, 1190)
    if not join_ticks:
        assert world.lives[last] > 4
        return
    waiting = [peer for peer in world.peers.values() if peer.began is None]
    assert [peer.peer for peer in waiting] in ([last], [1, 2])
    assert all("can't connect with replica group" in one.machine.why_waiting for one in waiting)
    assert world.peers[0].returned, "the first site trains meanwhile"
    assert sum("can't join yet" in notice.text for notice in world.notices) <= 2
    world.run()
    assert set(world.lives.values()) == {1}


def test_a_joiner_that_never_connects_is_told_why_and_not_to_come_again():
    world = World(1, replace(QUIET, members=2), make_coordinator=launched(join_ticks=300))
    world.apart[0, 1] = 10**6
    joiner = world.peers[1].machine
    while not joiner.over:
        world._tick()
        assert world.now < 2000
    assert world.now > 600  # the coordinator has every second tick
    assert joiner._directive.farewell is Farewell.UNFIT
    assert "can't connect with replica group 0" in joiner._directive.reason
    assert world.peers[0].alive
