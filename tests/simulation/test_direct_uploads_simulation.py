"""A job with direct uploads saves while it waits for a lost node, and keeps all other rules."""

from dataclasses import replace

import pytest
from sim_cluster import Machines, simulate
from sim_hardware import FOREVER
from sim_schedule import Fault, Options, Schedule, draw, draw_steering
from test_outage_stops import draw_outage

from ftrain.recovery.protocol.membership.membership import Membership

pytestmark = pytest.mark.slow


class UploadsDirectly(Membership):
    def formed(self, epoch, formation):
        self.upload_directly("token")
        super().formed(epoch, formation)


@pytest.mark.parametrize(
    "seeds", [range(8), pytest.param(range(8, 200), marks=pytest.mark.soak)], ids=["few", "many"]
)
@pytest.mark.parametrize("schedule_of", [draw, draw_steering, draw_outage])
def test_seeds(schedule_of, seeds):
    for seed in seeds:
        schedule = schedule_of(seed)
        options = replace(schedule.options, save_at_end=True)
        simulate(replace(schedule, options=options), Machines(membership=UploadsDirectly))


@pytest.mark.parametrize(("machine", "saves"), [(UploadsDirectly, True), (Membership, False)])
def test_the_survivors_save_long_before_the_job_is_stopped(machine, saves):
    handovers = []

    class Watched(machine):
        def planned(self, epoch, handover):
            if handover.version and not self.hard.ending:
                handovers.append(handover.version)
            super().planned(epoch, handover)

    faults = Fault(80, "node_dies", 1, ticks=FOREVER), Fault(400, "stop")
    options = Options(nodes=3, steps_total=10**9, save_at_end=True)
    cluster = simulate(Schedule(1, options, faults), Machines(membership=Watched))
    assert handovers == [max(version for _, version in cluster.checkers.published)] * saves
