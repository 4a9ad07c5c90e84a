"""How long a stop, a drain and a swap wait for the step, and what they say if they give up."""

from __future__ import annotations

import pytest
from test_quarantine_policy import Steered

from ftrain.comms.protocol.messages import (
    Order,
    Park,
    Phases,
    RankFailure,
    StopRequest,
    Updates,
    VersionId,
)
from ftrain.launch.reporting.incidents import make_record
from ftrain.recovery.protocol.membership.records import MembershipHard
from ftrain.recovery.protocol.membership.saving import timeout_cost
from ftrain.recovery.protocol.membership.transitions import Phase

COST = "step ended in time to be saved, which cost 190 steps: raise launch.stop_grace_s"


def healthy(step=200, save_s=0.0, **report):
    """A job with a grace period of 400 ticks, or 20 s.  Its newest snapshot is of step 10."""
    job = Steered(drain_ticks=3)
    job.machine._final.enabled = True
    job.train()
    job.say(step_max=step, updates=Updates(step), **report)
    job.machine.expect_save(save_s)
    return job


def ticks_until_it_gives_up(job):
    for ticks in range(1, 5000):
        job.wait(1)
        if job.machine.phase is Phase.STOPPING:
            return ticks
    return None


@pytest.mark.parametrize(
    ("save_s", "step", "ticks"),
    [(0, 200, 200), (4, 200, 320), (12, 200, 160), (60, 200, 100), (4, 10, 200)],
)
def test_a_stop_leaves_the_time_that_its_save_needs(save_s, step, ticks):
    job = healthy(step, save_s)
    job.give(StopRequest("SIGTERM"))
    assert ticks_until_it_gives_up(job) == ticks + 1


def test_a_stop_for_the_time_limit_may_wait_beyond_the_grace_period():
    job = healthy(save_s=40)
    job.give(StopRequest("time limit"))
    job.machine.extend_stop(100)
    assert ticks_until_it_gives_up(job) == 1200 + 1


def test_an_extension_that_is_too_short_for_the_save_takes_no_time_from_the_step():
    job = healthy(save_s=60)
    job.give(StopRequest("time limit"))
    job.machine.extend_stop(50)
    assert ticks_until_it_gives_up(job) == 100 + 1


@pytest.mark.parametrize(("start_s", "ticks"), [(0, 270), (5, 220), (15, 320)])
def test_a_drain_also_leaves_time_for_the_spare_if_that_can_be_enough(start_s, ticks):
    job = healthy(save_s=4, phases=Phases(forked_ns=1, stepped_ns=1 + start_s * 10**9))
    job.say(1, signals=("SIGTERM",))
    assert ticks_until_it_gives_up(job) == ticks + 1


def test_a_stop_during_a_drain_does_not_get_a_new_grace_period():
    job = healthy(save_s=4)
    job.say(1, signals=("SIGTERM",))
    job.wait(100)
    job.give(StopRequest("SIGTERM"))
    assert ticks_until_it_gives_up(job) == 220 + 1


@pytest.mark.slow
@pytest.mark.parametrize(("step_s", "ticks"), [(0.01, 400), (0.5, 1930)])
def test_a_swap_waits_as_long_as_giving_up_would_cost(step_s, ticks):
    job = healthy(step_s=step_s)
    assert job.machine.request_swap(1, 1, "it is slow") == ""
    assert ticks_until_it_gives_up(job) == ticks + 1


def test_hung_ranks_are_not_waited_for():
    job = healthy()
    assert job.machine.request_swap(1, 1, "a link is cut", hung=True) == ""
    assert job.machine.phase is Phase.STOPPING


@pytest.mark.parametrize(("step", "order"), [(10, Order.STOP), (11, Order.STOP_AT)])
def test_a_swap_waits_for_no_step_that_began_with_a_snapshot(step, order):
    job = healthy(step)
    job.machine.request_swap(1, 1, "it is slow")
    job.take()
    assert (job.order, job.directives[0].park) == (Order.PAUSE, Park.MOVE)
    job.say(pausing=True, boundaries=(step + 1,))
    assert job.order is order


def test_a_failure_during_the_pause_counts_and_the_node_is_still_replaced():
    job = healthy()
    job.machine.request_swap(1, 1, "it is slow")
    job.say(0, failures=(RankFailure(0, "signal", "SIGKILL", 5),))
    job.rest()
    job.run(10)
    assert (job.state, job.disk.failures_in_row, job.disk.leaving) == (((0, 2), [1]), 1, ())
    assert (1, "was replaced: it is slow") in job.effects[-1].nodes


@pytest.mark.parametrize("gives_up", [True, False])
def test_the_incident_says_what_giving_up_has_cost(gives_up):
    job = healthy()
    job.say(1, signals=("SIGTERM",))
    job.wait(4)
    if gives_up:
        ticks_until_it_gives_up(job)
    else:
        job.save()
    job.rest()
    job.run(10)
    line = make_record(job.effects[-1], heard_ns=1, closed_ns=2, one_host=True).line
    assert (f"No {COST}." in line) == gives_up
    assert job.disk.timed_out_at == -1


def test_a_stop_names_the_setting_only_if_steps_are_lost():
    hard = MembershipHard(durable=VersionId(1, 10), timed_out_at=200)
    assert timeout_cost(hard, 0) == f"; no {COST}"
    assert timeout_cost(MembershipHard(durable=VersionId(1, 200), timed_out_at=200), 200) == ""
    assert timeout_cost(MembershipHard(durable=VersionId(1, 10)), 200) == ""
