"""What a replica group says while it waits for its fleet, and which of that it notifies."""

import asyncio
import math
import time

import pytest

from ftrain.comms.protocol.messages import FleetObstacle, NodeReport, NodeState
from ftrain.configs.schema import FleetConfig
from ftrain.launch.common.output.notifications import LONG_WAIT_S, EventNotifications, Run
from ftrain.launch.coordinator.features.waits import fleet_wait
from ftrain.recovery.protocol.membership.transitions import Phase

CONFIG = FleetConfig(coordinator="a.example.com:29500", group=1, join_timeout_s=77)


def wait_of(obstacle, phase=Phase.RUNNING, *, blocked=True):
    where = 0, 1, 1, 1, NodeState.RUNNING, 1, "host", ""
    report = NodeReport(*where, awaits_fleet=blocked, fleet_obstacle=obstacle)
    return fleet_wait(CONFIG, phase, [report])


def notified(wait):
    async def run():
        data = {"name": wait.name, "what": wait.what, "since_s": time.time() - LONG_WAIT_S}
        events = EventNotifications(Run("run"), send=posted.append)
        events.hear("wait", {"data": data | {"waited_s": LONG_WAIT_S}})
        for _ in range(5):
            await asyncio.sleep(0)

    posted = []
    asyncio.run(run())
    return [one.text for one in posted]


@pytest.mark.parametrize("obstacle", FleetObstacle)
def test_only_too_few_groups_are_put_down_to_groups_min(obstacle):
    assert ("groups_min" in str(wait_of(obstacle))) == (obstacle is FleetObstacle.TOO_FEW)


@pytest.mark.parametrize(
    ("phase", "blocked", "left_s"),
    [(Phase.RUNNING, True, math.inf), (Phase.RUNNING, False, math.inf), (Phase.STARTING, True, 77)],
)
def test_a_group_without_a_coordinator_notifies_by_itself(phase, blocked, left_s):
    wait = wait_of(FleetObstacle.NO_COORDINATOR, phase, blocked=blocked)
    assert wait.left_s == left_s
    assert ("training goes on" in wait.what) != blocked
    (text,) = notified(wait)
    assert "the fleet's coordinator at a.example.com:29500" in text


def test_other_waits_are_left_to_the_fleets_coordinator():
    assert not notified(wait_of(FleetObstacle.TOO_FEW))
    assert wait_of(FleetObstacle.NONE, blocked=False) is None
    assert wait_of(FleetObstacle.NO_COORDINATOR, Phase.SAVING) is None
