"""Replacing ranks in place in the simulated world: failures, planned moves, and what interrupts."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from sim_checkers import Violation
from sim_hardware import FOREVER
from sim_in_place import POINTS, draw_in_place, simulate_in_place
from sim_schedule import Fault, Options, Schedule

from ftrain.comms.protocol.messages import FailureKind, NodeState
from ftrain.recovery.protocol.membership import parking, roster
from ftrain.recovery.protocol.membership.effects import Form
from ftrain.recovery.protocol.membership.elastic import ElasticPolicy
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.moves import Move
from ftrain.recovery.protocol.membership.parking import InPlace, Parking, SurvivorParking
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy

POLICY = QuarantinePolicy(stop_ticks=40, spare_ticks=40)
AT = 40


def quiet(*faults, **options):
    defaults = {"quarantine": POLICY, "spares": 1, "drain_ticks": 3}
    return Schedule(1, Options(**defaults | options), faults)


def fault(kind, node=0, ticks=0):
    return Fault(AT, kind, node, ticks=ticks, detail="now")


DIES, SLOW = fault("rank_dies", 1), fault("slow", 1)
DEATH = quiet(DIES)
HANG = quiet(fault("rank_hangs", 1))
LOSS = quiet(fault("node_dies", 1, 60))
SWAP = quiet(SLOW, sharded=True)
SLOW_STANDBY = quiet(fault("slow_standby", ticks=FOREVER), SLOW)
SWAP_AND_NEW_COORDINATOR = quiet(SLOW, fault("coordinator_dies@standby", ticks=3))
SLOW_ABORT = quiet(fault("slow_abort", ticks=FOREVER), DIES)
DIFFER = quiet(fault("replicas_differ"))
REFUSAL = quiet(fault("refuses_to_join"), DIES)
STANDBY_DIES = quiet(SLOW, fault("standby_dies@standby"))
# The silent node is back when the new coordinator starts, so no report names a failure.
FORGOTTEN_ABORT = quiet(fault("cut", 1, 30), fault("coordinator_dies@aborting", ticks=20))
# The lost node is back while node 0 is still killing its parked ranks.
PARKED_DIES = quiet(
    fault("node_dies", 2, 18), fault("stuck", 0, 60), fault("parked_dies", 0, 3), nodes=3, spares=0
)


def run_seeds(seeds):
    delivered = Counter()
    for seed in seeds:
        try:
            delivered += simulate_in_place(*draw_in_place(seed)).delivered
        except Exception as error:
            raise AssertionError("\n".join(map(str, draw_in_place(seed)))) from error
    return delivered


@pytest.mark.slow
def test_quick_seeds():
    delivered = run_seeds(range(6))
    assert all(delivered[what] for what in ("abort in place", "move in place", "fell back"))


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_many_seeds():
    delivered = run_seeds(range(400))
    assert all(delivered[f"fault at {point}"] >= 10 for point in POINTS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "new_ranks", "standbys"),
    [
        pytest.param(DEATH, (2,), 0, id="death"),
        pytest.param(HANG, (2,), 0, id="hang"),
        pytest.param(LOSS, (2, 3), 0, id="node loss"),
        pytest.param(SWAP, (2, 3), 1, id="swap"),
        pytest.param(quiet(fault("drain")), (0, 1), 1, id="drain"),
        pytest.param(SLOW_STANDBY, (2, 3), 0, id="slow standby"),
        pytest.param(SWAP_AND_NEW_COORDINATOR, (2, 3), 1, id="new coordinator"),
        pytest.param(quiet(SLOW, fault("slow@standby")), (2, 3), 1, id="two stragglers, one spare"),
    ],
)
def test_only_the_affected_ranks_are_replaced(schedule, new_ranks, standbys):
    cluster = simulate_in_place(schedule)
    (incident,) = cluster.incidents
    assert (incident.formation.regroup, incident.formation.new_ranks) == (True, new_ranks)
    assert cluster.delivered["standby adopted"] == standbys
    if cluster.delivered["move in place"]:
        assert incident.steps_recomputed == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "reason"),
    [
        (SLOW_ABORT, "stop_timeout_s"),
        (DIFFER, "may affect every rank"),
        (STANDBY_DIES, "the standby ended"),
        (FORGOTTEN_ABORT, "the coordinator was replaced"),
        (PARKED_DIES, "another failure meanwhile"),
        (quiet(fault("vetoes"), DIES), "can't be restored"),
        (quiet(DIES, fault("rank_dies@joining")), "still starting or recovering"),
        (quiet(SLOW, fault("rank_dies@holding")), "failed meanwhile"),
        (quiet(SLOW, fault("coordinator_dies@parked", ticks=3)), "the coordinator was replaced"),
    ],
)
def test_a_restart_of_all_ranks_has_its_reason(schedule, reason):
    (incident,) = simulate_in_place(schedule).incidents
    assert not incident.formation.in_place
    assert reason in incident.formation.fallback


def warm(*faults, saves_s=5.0, **options):
    return quiet(*faults, warm_saves_s=saves_s, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "new_ranks", "adopted"),
    [
        pytest.param(warm(fault("node_dies", 1, 60)), (2, 3), 1, id="node loss"),
        pytest.param(warm(fault("host_dies", 0, 60), saves_s=0), (0, 1), 1, id="host loss"),
        pytest.param(warm(DIES), (2, 3), 1, id="a move is faster"),
        pytest.param(warm(DIES, saves_s=0.5), (2,), 0, id="a move is not faster"),
        pytest.param(warm(Fault(AT + 2, "warm_dies"), DIES), (2,), 0, id="not warm yet"),
        pytest.param(warm(Fault(20, "warm_dies"), DIES), (2, 3), 1, id="warm again"),
    ],
)
def test_a_warm_spare_is_used_where_it_saves_time(schedule, new_ranks, adopted):
    cluster = simulate_in_place(schedule)
    (incident,) = cluster.incidents
    assert (incident.formation.regroup, incident.formation.new_ranks) == (True, new_ranks)
    assert cluster.delivered["warm spare adopted"] == adopted


def test_spares_stay_warm_through_other_failures_and_a_new_coordinator():
    faults = Fault(25, "coordinator_dies", ticks=3), DIES, Fault(100, "replicas_differ")
    assert simulate_in_place(warm(*faults, saves_s=0, spares=2)).delivered["warmed up"] == 2


def test_the_spare_that_stands_by_gets_the_seat_although_another_is_warm():
    assert simulate_in_place(warm(SLOW, spares=2)).delivered["standby adopted"] == 1


def test_after_a_warm_rank_has_differed_no_spare_warms_up():
    faults = fault("warm_rank_differs"), DIES, Fault(130, "rank_dies")
    cluster = simulate_in_place(warm(*faults, max_restarts=1))
    assert [one.formation.fallback for one in cluster.incidents] == ["a warm rank differs", ""]
    assert cluster.delivered["warmed up"] == 1


def test_no_rank_tries_to_join_after_one_has_refused():
    later = replace(REFUSAL, faults=(*REFUSAL.faults, Fault(130, "rank_dies")))
    fallbacks = [incident.formation.fallback for incident in simulate_in_place(later).incidents]
    assert fallbacks == ["its set-up calls other collectives"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("point", POINTS)
def test_a_stop_request_saves_at_every_point(point):
    first = DIES if point == "aborting" else SLOW
    slow_plan = [fault("slow_disk", ticks=30)] * (point == "forming")  # or it may take no tick
    cluster = simulate_in_place(quiet(first, *slow_plan, fault(f"stop@{point}"), save_at_end=True))
    assert cluster.delivered[f"fault at {point}"] == 1
    assert cluster.exit_code == 75
    assert cluster.checkers.newest_saved is not None


@pytest.mark.slow
def test_an_elastic_job_keeps_its_ranks_only_at_the_same_size():
    schedule = quiet(DIES, Fault(100, "node_dies", ticks=60), spares=0, save_at_end=True)
    policy = ElasticPolicy(nodes_min=1, last_call_ticks=5, timeout_ticks=FOREVER)
    death, loss, *_ = simulate_in_place(schedule, policy).incidents
    assert death.formation.regroup
    assert loss.formation.fallback == "the number of nodes may change"


def forgets_the_lost_ranks(self, parked, summary=Parking._summary):
    return replace(summary(self, parked), lost=frozenset())


def waits_for_no_survivor(self, reports):
    agents = self._agents(reports)
    return self._summary(agents) if any(r.state is NodeState.PARKED for r in agents) else None


def has_no_timeout(self, reports, advance=SurvivorParking.advance):
    self.ticks_left = 1
    return advance(self, reports)


def waits_for_the_standby(self, reports, is_due=Move.is_due):
    return is_due(replace(self, ticks_left=1), reports)


def ignores_parked_nodes(place, report, epoch, *, started, place_fault=roster._place_fault):
    parked = report.state is NodeState.PARKED
    return "" if parked else place_fault(place, report, epoch, started=started)


def keeps_the_groups(self, formation, in_place=Form.in_place):
    return replace(in_place(self, formation), regroup=False)


def gives_no_reason(self, formation, in_place=Form.in_place):
    return replace(in_place(self, formation), fallback="")


MUTANTS = {
    "lost ranks count as parked": (Parking, "_summary", forgets_the_lost_ranks, DEATH),
    "broken groups are kept": (Form, "in_place", keeps_the_groups, SWAP),
    "no rank is new": (Form, "new_ranks", (), LOSS),
    "a survivor is not waited for": (SurvivorParking, "parked", waits_for_no_survivor, SLOW_ABORT),
    "survivors have no timeout": (SurvivorParking, "advance", has_no_timeout, SLOW_ABORT),
    "any failure is of one rank": (parking, "_OF_ONE_RANK", tuple(FailureKind), DIFFER),
    "a standby has no timeout": (Move, "is_due", waits_for_the_standby, SLOW_STANDBY),
    "a refusal is ignored": (InPlace, "hear_refusal", lambda *_: "", REFUSAL),
    "a move is forgotten": (InPlace, "lost_move", lambda *_: None, SWAP_AND_NEW_COORDINATOR),
    "an abort is forgotten": (roster, "_place_fault", ignores_parked_nodes, FORGOTTEN_ABORT),
    "the leaving node donates nothing": (JobNodes, "may_donate", lambda *_: False, SWAP),
    "a restart has no reason": (Form, "in_place", gives_no_reason, DIFFER),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_every_mutant_is_caught(monkeypatch, name):
    owner, attribute, mutant, schedule = MUTANTS[name]
    monkeypatch.setattr(owner, attribute, mutant)
    with pytest.raises(Violation):
        simulate_in_place(schedule)
