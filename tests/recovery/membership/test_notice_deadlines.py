"""A cloud's notice drains or stops by its own deadline.  The grace period is 20 s, or 400 ticks."""

import pytest
from test_pause_limits import ticks_until_it_gives_up
from test_quarantine_policy import Steered

from ftrain.comms.protocol.messages import Order, StopRequest, Updates
from ftrain.launch.reporting.incidents import make_record
from ftrain.recovery.protocol.membership.drain import NOTICE_SIGNAL, Preemption
from ftrain.recovery.protocol.membership.transitions import Phase

CAUSE = "EC2's interruption notice"


def training(save_s=4, **options):
    """A job without ``launch.drain``, at step 200.  Its newest snapshot is of step 10."""
    job = Steered(**options)
    job.machine._final.enabled = True
    job.train()
    job.say(step_max=200, updates=Updates(200))
    job.machine.expect_save(save_s)
    return job


def preempt(job, node, left_s):
    job.give(Preemption(node, job.reports[node].incarnation, CAUSE, left_s, stops_job=node == 0))
    if node:
        job.say(node, signals=(NOTICE_SIGNAL,))


@pytest.mark.parametrize("node", [0, 1])
@pytest.mark.parametrize(("left_s", "ticks"), [(10, 120), (30, 520)])
def test_a_stop_has_the_period_of_the_notice(node, left_s, ticks):
    job = training(spares=0)
    preempt(job, node, left_s)
    assert ticks_until_it_gives_up(job) == ticks + 1
    assert job.disk.stop_cause == f"{CAUSE} at node {node}"
    assert job.disk.timed_out_on_notice


@pytest.mark.parametrize(
    ("first", "second", "ticks"),
    [(60, 10, 120), (10, 60, 20), (60, None, 320), (10, None, 20), (None, 60, 220), (None, 8, 80)],
)
def test_the_earliest_deadline_of_notices_and_signals_applies(first, second, ticks):
    job = training()
    for node, left_s in enumerate((first, second)):
        job.wait(100 * node)
        if left_s is None:
            job.give(StopRequest("SIGTERM"))
        else:
            preempt(job, node, left_s)
    assert ticks_until_it_gives_up(job) == ticks + 1


def test_neither_a_repetition_nor_slurm_extends_a_notice():
    job = training()
    preempt(job, 0, 10)
    job.wait(100)
    preempt(job, 0, 10)
    job.machine.extend_stop(100)
    assert [wait.key for wait in job.machine.waits(0.05)] == ["the cloud's notice"]
    assert ticks_until_it_gives_up(job) == 20 + 1


def test_a_new_coordinator_gets_the_deadline_again():
    job = training()
    preempt(job, 0, 60)
    job.start()
    job.wait(5)
    preempt(job, 0, 50)
    assert job.machine.notice_left_s() == 50


def test_a_member_is_drained_also_if_sigterm_follows():
    job = training()
    preempt(job, 1, 30)
    job.say(1, signals=(NOTICE_SIGNAL, "SIGTERM"))
    assert ticks_until_it_gives_up(job) == 600 - 80 - 600 // 8 + 1
    job.rest()
    job.run(10)
    assert (job.machine.members, job.disk.stop_cause, job.disk.failures_in_row) == ((0, 2), "", 0)
    line = make_record(job.effects[-1], heard_ns=1, closed_ns=2, one_host=True).line
    assert f"was drained ({CAUSE})" in line
    assert "No step ended in time for the cloud's notice, which cost 190 steps." in line


def test_an_idle_spare_leaves_and_does_not_hurry_a_stop():
    job = training()
    preempt(job, 2, 5)
    job.wait(30)
    assert (job.machine.phase, job.directives[2].order) == (Phase.RUNNING, Order.LEAVE)
    job.give(StopRequest("SIGTERM"))
    assert ticks_until_it_gives_up(job) == 320 + 1


def test_a_spare_that_has_a_notice_too_takes_no_ranks():
    job = training()
    preempt(job, 1, 30)
    job.wait(15)
    preempt(job, 2, 30)
    job.wait(10)
    assert (job.disk.stop_cause, job.disk.leaving) == (f"{CAUSE} at node 1", ())


def test_a_job_without_snapshots_stops():
    job = training()
    job.options["movable"] = False
    job.start()
    preempt(job, 1, 30)
    job.wait(25)
    assert job.disk.stop_cause == f"{CAUSE} at node 1"


def test_the_deadline_of_a_machine_is_not_its_successors():
    job = training()
    job.give(Preemption(1, 0, CAUSE, 1, stops_job=False))
    job.give(StopRequest("SIGTERM"))
    preempt(job, 1, 10)
    assert ticks_until_it_gives_up(job) == 120 + 1


@pytest.mark.parametrize(("save_s", "stops"), [(4, True), (25, False)])
def test_a_failed_drain_leaves_the_time_for_a_save_that_can_fit(save_s, stops):
    job = training(save_s)
    preempt(job, 1, 10)
    job.wait(21)
    job.save()
    job.rest()
    job.wait(99)  # the next generation does not come about
    assert not job.disk.stop_cause
    job.wait(1)
    assert job.disk.stop_cause == f"{CAUSE} at node 1, and no spare took over in time" * stops
    assert job.machine.notice_left_s() == (3.95 if stops else None)


def test_a_notice_during_a_recovery_gives_the_ranks_to_the_spare():
    job = training()
    job.crash(0, go=False)
    job.form(10)
    preempt(job, 1, 30)
    job.wait(21)
    job.rest()
    job.run(10)
    assert (job.machine.members, job.disk.stop_cause) == ((0, 2), "")
