"""Rolling back in place in the simulated world."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from sim_checkers import Violation
from sim_hardware import FOREVER
from sim_parking import draw_parking, simulate_parking
from sim_schedule import Fault, Options, Schedule

from ftrain.recovery.protocol.membership.effects import Form
from ftrain.recovery.protocol.membership.node import NodeMember, Phase
from ftrain.recovery.protocol.membership.parking import InPlace, Parking
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy

pytestmark = pytest.mark.slow

BAD = Fault(60, "bad_state")
POLICY = QuarantinePolicy(stop_ticks=40)


def quiet(*faults, **options):
    return Schedule(1, Options(**{"quarantine": POLICY} | options), faults)


def run_seeds(seeds):
    delivered = Counter()
    for seed in seeds:
        try:
            delivered += simulate_parking(draw_parking(seed)).delivered
        except Exception as error:
            raise AssertionError(str(draw_parking(seed))) from error
    return delivered


def test_quick_seeds():
    delivered = run_seeds(range(16))
    assert delivered["rolled back in place"] >= 8
    assert delivered["parked rank dies"]


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_many_seeds():
    assert run_seeds(range(1500))["parked rank dies"] >= 50


def test_a_rollback_in_place_is_no_restart():
    cluster = simulate_parking(quiet(BAD, Fault(120, "bad_state", node=1, other=1)))
    assert [incident.formation.in_place for incident in cluster.incidents] == [True, True]
    assert cluster.disk.restarts == 1  # the first start


SPARE = quiet(BAD, spares=1, quarantine=replace(POLICY, failures_max=1))
VETO = quiet(Fault(59, "vetoes", node=1), BAD, quarantine=QuarantinePolicy(stop_ticks=FOREVER))
KILLED = quiet(BAD, Fault(60, "parked_dies"), work_ticks_max=12)
LOST = quiet(BAD, Fault(60, "slow_disk", ticks=40), Fault(60, "parked_dies", ticks=8))
NEW_EPOCH = quiet(Fault(59, "new_epoch_of_data", node=1), BAD)
STUCK = replace(
    NEW_EPOCH,
    options=replace(NEW_EPOCH.options, spares=1),
    faults=(Fault(1, "stuck", ticks=FOREVER), *NEW_EPOCH.faults),
)


@pytest.mark.parametrize(
    "schedule",
    [
        SPARE,
        VETO,
        KILLED,
        LOST,
        NEW_EPOCH,
        STUCK,
        quiet(BAD, quarantine=replace(POLICY, health_checks=True)),
        quiet(BAD, Fault(63, "coordinator_dies", ticks=3, detail="now")),
        quiet(BAD, Fault(61, "rank_dies", node=1)),
        quiet(BAD, Fault(61, "cut", node=1, ticks=60), lease_ticks=100),
    ],
)
def test_an_obstacle_leads_to_a_restart(schedule):
    cluster = simulate_parking(schedule)
    assert [incident.formation.in_place for incident in cluster.incidents] == [False]


def test_a_stop_request_saves_a_snapshot_from_before_the_bad_state():
    cluster = simulate_parking(quiet(BAD, Fault(62, "stop")))
    assert cluster.exit_code == 75
    assert cluster.checkers.newest_saved is not None
    assert not cluster.delivered["rolled back in place"]


def parks_at_the_lowest_boundary(self, reports, advance=Parking.advance):
    def lowest(report):
        return replace(report, step_max=0, boundaries=(max(0, min(report.boundaries or [0]) - 1),))

    return advance(self, [lowest(report) for report in reports])


def ignores_a_refusal(self, reports, members=Parking._members):
    return members(self, [replace(report, can_park=True) for report in reports])


def ignores_the_earliest_step(self, plan, continues=Form.continues):
    return continues(
        replace(self, parked=self.parked and replace(self.parked, earliest_step=0)), plan
    )


def forks_what_it_lacks(self, wanted, run=NodeMember._run):
    self._phase = Phase.PARKED if wanted.formation.in_place else self._phase
    run(self, wanted)


def runs_any_formation(self, wanted, pursue=NodeMember._pursue_parked):
    return self._run(wanted) if wanted.formation else pursue(self, wanted)


@pytest.mark.parametrize(
    ("owner", "method", "mutant", "schedule"),
    [
        (Parking, "advance", parks_at_the_lowest_boundary, quiet(BAD)),
        (Parking, "_members", ignores_a_refusal, VETO),
        (Form, "continues", ignores_the_earliest_step, NEW_EPOCH),
        (InPlace, "parked_too_long", lambda *_: False, STUCK),
        (NodeMember, "_run", forks_what_it_lacks, LOST),
        (NodeMember, "_pursue_parked", runs_any_formation, NEW_EPOCH),
        (NodeMember, "_pursue_parked", lambda self, wanted: None, quiet(BAD)),
    ],
)
def test_every_mutant_is_caught(monkeypatch, owner, method, mutant, schedule):
    monkeypatch.setattr(owner, method, mutant)
    with pytest.raises(Violation):
        simulate_parking(schedule)
