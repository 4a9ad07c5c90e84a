"""The checkpoint that is under way when the ranks end."""

from dataclasses import replace

import pytest
from coordinated_job import DONE, running

from ftrain.comms.protocol.messages import Repair, StopRequest, VersionId
from ftrain.recovery.protocol.membership.effects import Discard
from ftrain.recovery.protocol.membership.transitions import Phase


def training_at(step, committed):
    job, epoch = running(save_at_end=True, lease_ticks=10**6, flush_ticks=10**6)
    job.say(step_max=step, kept_max=step, committed=VersionId(epoch, committed))
    return job


def test_a_checkpoint_beyond_the_last_step_is_dropped_without_a_warning():
    job = training_at(239, 239)
    job.machine.request_flush(70)
    job.take()
    for _ in range(10):
        job.say(0, state=DONE, flush=job.directives[0].flush, fence=1, refused="none captured it")
        job.machine.request_flush(70)
        job.take()
    assert not [notice for notice in job.notices if notice.kind == "warning"]
    assert job.directives[0].flush.step == 280


@pytest.mark.parametrize(("committed", "ordered"), [(30, 240), (36, 36)])
def test_the_final_save_waits_for_a_write_but_not_for_a_missing_commit(committed, ordered):
    job = training_at(34, 30)
    job.machine.request_flush()
    job.say(state=DONE, step_max=240, kept_max=240, committed=VersionId(1, committed))
    job.tick(500)
    assert job.directives[0].flush.step == ordered
    assert job.machine.phase is Phase.RUNNING


def test_a_job_whose_commits_had_stopped_ends_soon_and_says_why():
    job = training_at(240, 30)
    job.say(1, committed=VersionId(1, 36))
    job.say(state=DONE)
    job.say(0, flush=VersionId(1, 240), fence=1, refused="none captured step 240")
    job.tick(250)
    assert job.disk.ended == 1
    assert "step 36 was never committed on node 0" in job.disk.end_reason


def test_a_stop_whose_snapshot_is_not_committed_turns_to_a_handover():
    job = training_at(40, 30)
    job.give(StopRequest("SIGTERM"))
    job.say(pausing=True, boundaries=(40,))
    job.say(state=DONE, stopped_at=40)
    assert job.machine.phase is Phase.SAVING
    job.tick(110)
    assert job.order == "stop"


@pytest.mark.parametrize(("repair", "through"), [(Repair.NONE, 40), (Repair.RECONNECT, 39)])
def test_a_failed_attempt_is_deleted_unless_the_ranks_may_have_written_that_step(repair, through):
    job = training_at(40, 40)
    job.machine.request_flush(20)
    job.say(updates=replace(job.reports[0].updates, repair=repair))
    job.say(flush=VersionId(1, 40), fence=1, prepared=(VersionId(1, 40),))
    job.machine.publish_failed("the disk is full")
    assert Discard(1, through) in job.machine.ready().effects
