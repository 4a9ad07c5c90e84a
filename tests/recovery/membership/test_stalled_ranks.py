"""Checkpoints that fall due while the ranks end no step, stalls, and a stop at the first step."""

import math

import pytest
from coordinated_job import DONE, RUNNING, STARTING, STOPPED, Job, running

from ftrain.comms.protocol.messages import NodeStall, Order, StopRequest, Updates, VersionId
from ftrain.comms.protocol.phases import Phase as RankPhase
from ftrain.recovery.protocol.membership.effects import Publish, ReportStall
from ftrain.recovery.protocol.membership.rules.stalls import StallPolicy
from ftrain.recovery.protocol.membership.transitions import Phase

OPTIONS = {"save_at_end": True, "tick_s": 1.0, "lease_ticks": 10**6, "flush_ticks": 150}


def trained(step=30, snapshot=30, **options):
    job, epoch = running(**OPTIONS | options)
    train(job, step, snapshot)
    return job, VersionId(epoch, snapshot)


def train(job, step, snapshot):
    committed = VersionId(job.machine.hard.epoch, snapshot)
    job.say(step=step, step_max=step, kept_max=snapshot, committed=committed, stall=None)
    job.say(updates=Updates(step))
    job.tick()


def ordered(job):
    job.take()
    return job.directives[0].flush


def write(job):
    """The nodes write what was ordered, and it is published."""
    order = job.directives[0]
    job.say(flush=order.flush, fence=order.fence, prepared=(order.flush,))
    (publish,) = [one for one in job.effects if isinstance(one, Publish)]
    job.effects.remove(publish)
    job.machine.published(publish.fence, publish.version)
    job.take()
    return job.machine.hard.durable


def stall(job, phase=RankPhase.DECLARED, **fields):
    for node in job.machine.members:
        job.say(node, stall=NodeStall(((node, phase),), **fields))


def reports(job):
    return [one for one in job.effects if isinstance(one, ReportStall)]


def warnings(job):
    return [notice.text for notice in job.notices if notice.kind == "warning"]


# ---- what is due


def test_a_checkpoint_that_falls_due_in_an_evaluation_takes_the_newest_snapshot():
    job, newest = trained()
    job.machine.checkpoint_due()
    assert ordered(job).step == 32
    job.tick(3)
    assert write(job) == newest
    job.tick(5)
    assert job.order is Order.RUN


def test_an_older_snapshot_waits_longer_and_the_request_stays_open():
    job, older = trained(snapshot=20)
    job.machine.checkpoint_due()
    job.tick(8)
    assert ordered(job).step == 32
    job.tick(3)
    assert write(job) == older
    job.tick()
    assert ordered(job).step == 32


def test_slow_steps_keep_their_checkpoint_of_a_coming_step():
    job, _ = trained()
    job.say(step_s=20.0)
    job.machine.checkpoint_due()
    job.tick(55)
    assert ordered(job).step == 32


def test_a_snapshot_in_progress_is_waited_for():
    job, _ = trained(snapshot=20)
    job.say(kept_max=30)
    job.machine.checkpoint_due()
    job.tick(30)
    assert ordered(job).step == 32
    job.say(committed=VersionId(1, 30))
    job.tick()
    assert ordered(job).step == 30


def test_ranks_that_write_a_checkpoint_themselves_are_not_interrupted():
    job, _ = trained(snapshot=20)
    job.machine.checkpoint_due()
    for written in range(30):
        job.say(flush_progress=written)
        job.tick()
    assert ordered(job).step == 32


def test_a_step_that_is_not_due_yet_is_not_written_early():
    job, _ = trained()
    job.machine.request_flush(100)
    job.tick(500)
    assert ordered(job).step == 100


def test_nodes_with_nothing_to_write_are_not_late():
    job, _ = trained()
    job.machine.checkpoint_due()
    job.tick(3)
    write(job)
    job.machine.checkpoint_due()
    job.tick(1000)
    assert (ordered(job).step, warnings(job)) == (32, [])


@pytest.mark.parametrize("every", [0, 100])
def test_the_end_of_the_loop_is_saved_while_the_script_goes_on(every):
    job, last = trained()
    if every:
        job.machine.request_flush(every)
    job.say(0, left_loop=True)
    job.tick(5)
    assert ordered(job) != last
    job.say(1, state=DONE)
    job.tick()
    assert write(job) == last
    job.say(0, state=DONE)
    assert job.machine.hard.ended == 0


def test_a_failed_write_is_tried_again_only_when_a_stall_is_reported():
    job, last = trained()
    job.say(left_loop=True)
    job.tick(3)
    job.say(flush=last, fence=1, refused="disk full", write_failed=True)
    job.tick(100)
    assert ordered(job) != last
    job.say(refused="", write_failed=False, flush=None)
    stall(job)
    job.tick(3)
    assert write(job) == last


# ---- stalls


def test_a_stall_is_saved_and_reported_once_and_ends_nothing():
    job, newest = trained()
    job.say(0, stall=NodeStall(((0, RankPhase.FINISHED),), waiting=(0,)))
    job.tick(100)
    assert not reports(job)
    job.say(1, stall=NodeStall(((1, RankPhase.DECLARED),)))
    job.tick(3)
    assert write(job) == newest
    job.tick(5000)
    (report,) = reports(job)
    assert report.what == (
        "the ranks have stalled after the training loop (rank 0) and in an evaluation or another "
        "declared phase (rank 1), at step 30: no progress for 602 s (detection.user_stall_s)"
    )
    assert (report.notify, report.stacks_of) == (True, ((1, 1), (0, 0)))
    (wait,) = job.machine.waits(1.0)
    assert (wait.name, wait.left_s, job.machine.phase) == ("stall", math.inf, Phase.RUNNING)
    train(job, 31, 31)
    assert not list(job.machine.waits(1.0))


def test_the_deadline_is_the_one_that_the_wait_names():
    job, _ = trained(stalls=StallPolicy(600, 50))
    stall(job)
    job.tick(3)
    write(job)
    (wait,) = job.machine.waits(1.0)
    job.tick(round(wait.left_s) - 1)
    assert job.machine.phase is Phase.RUNNING
    job.tick()
    job.say(state=STOPPED)
    assert (wait.left_s, job.machine.hard.ended) == (49, 75)
    assert "detection.stall_timeout_s" in job.machine.hard.end_reason


@pytest.mark.parametrize("fields", [{"idle_allowed": True}, {"progress": True}])
def test_a_declared_wait_and_long_work_are_notified_once_and_have_no_deadline(fields):
    job, newest = trained(stalls=StallPolicy(600, 50))
    stall(job, **fields)
    job.tick(3003 if "progress" in fields else 3)
    assert write(job) == newest
    job.tick(5000)
    assert [one.notify for one in reports(job)] == [True]
    assert job.machine.phase is Phase.RUNNING


def test_a_recurring_evaluation_is_notified_once_and_a_hang_in_it_again():
    job, _ = trained(save_at_end=False)
    for step, seconds in enumerate((300, 320, 280, 1500), 31):
        stall(job)
        job.tick(seconds)
        train(job, step, step)
    assert [one.notify for one in reports(job)] == [True, False, False, False, True]
    assert reports(job)[-1].stalled_s == 2 * (600 + 320)
    stall(job, RankPhase.FINISHED)
    job.tick(3)
    assert reports(job)[-1].notify


def test_a_wait_that_has_ended_does_not_delay_the_notification_of_a_deadlock():
    job, _ = trained(save_at_end=False)
    stall(job)
    job.tick(300)
    train(job, 31, 31)
    stall(job, waiting=(0, 1))
    job.tick(3)
    assert [one.notify for one in reports(job)] == [True, True]


def test_a_notified_stall_that_turns_into_work_is_not_notified_again():
    job, _ = trained(save_at_end=False)
    stall(job)
    job.tick(100)
    stall(job, progress=True)
    job.tick(5000)
    assert len(reports(job)) == 1


def restarted():
    job, newest = trained()
    job.fail(newest.epoch)
    epoch = job.form(newest.step)
    job.say(epoch=epoch, state=STARTING, failures=())
    return job, newest


def test_a_restart_that_stalls_in_its_set_up_saves_the_snapshot_without_ending_the_ranks():
    job, newest = restarted()
    job.machine.checkpoint_due()
    job.tick(100)
    assert job.order is Order.RUN
    stall(job, RankPhase.STARTING)
    job.tick(3)
    assert write(job) == newest
    assert (job.machine.phase, job.order) == (Phase.STARTING, Order.RUN)


def test_a_snapshot_that_a_starting_node_lacks_is_said_to_be_unsaved():
    job, newest = restarted()
    stall(job, RankPhase.STARTING)
    job.tick(3)
    job.say(1, flush=newest, fence=2, refused="this node has no step 30")
    assert "could not be saved during the start: node 1: this node has no" in warnings(job)[-1]
    job.tick(100)
    assert job.order is Order.RUN


# ---- a stop at the first step


def starting(**report):
    job = Job(**OPTIONS | {"tick_s": 0.25, "grace_ticks": 120})
    job.say()
    job.say(epoch=job.form(), state=STARTING, **report)
    return job


def test_a_stop_in_the_set_up_does_not_wait():
    job = starting()
    job.give(StopRequest("SIGTERM"))
    assert job.machine.phase is Phase.STOPPING


def test_a_stop_in_a_long_first_step_waits_only_for_the_reports():
    job = starting(updates=Updates(step_offset=0))
    job.give(StopRequest("SIGTERM"))
    job.tick(3)
    assert job.machine.phase is Phase.STARTING
    job.tick()
    assert job.machine.phase is Phase.STOPPING


@pytest.mark.parametrize(("ticks", "phase"), [(50, Phase.PAUSING), (60, Phase.STOPPING)])
def test_a_stop_after_one_nodes_first_step_waits_for_the_others_within_its_grace(ticks, phase):
    job = starting()
    job.say(0, state=RUNNING, step_max=1)
    job.give(StopRequest("SIGTERM"))
    job.tick(ticks)
    job.say(1, state=RUNNING, step_max=1)
    assert job.machine.phase is phase
