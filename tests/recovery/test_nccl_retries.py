"""A collective between hosts gets NCCL's retry time, and other faults do not wait for it."""

from dataclasses import replace

import pytest
from test_diagnosis_rules import stalled
from test_ended_waits import RecoveringJob
from test_gpu_hang_rules import with_pair
from watchdog_world import World, named

from ftrain.comms.protocol.diagnosis_messages import CUT, NCCL_RETRIES_FOR_EVER
from ftrain.comms.protocol.messages import RankFailure
from ftrain.comms.protocol.phases import Where


def flap(job, retry_s=30, **fields):
    return job.all_entered(group={"retry_s": retry_s}, **fields)


@pytest.mark.slow
@pytest.mark.parametrize("cut", [False, True], ids=["another network", "the probes are cut too"])
@pytest.mark.parametrize(
    ("retry_s", "restart_s", "setting"),
    [
        (30, 33, "NCCL_IB_TIMEOUT and detection.hang_s"),
        (None, 33, "NCCL_IB_TIMEOUT and detection.hang_s"),
        (8, 11, "NCCL_IB_TIMEOUT and detection.hang_s"),
        (120, 50, "detection.user_stall_s"),
        (NCCL_RETRIES_FOR_EVER, 50, "detection.user_stall_s"),
    ],
)
def test_a_stall_is_reported_at_once_and_restarted_at_the_announced_time(
    retry_s, restart_s, setting, cut
):
    job = RecoveringJob(user_stall_s=50)
    job.delays = {(0, 1): CUT} if cut else {}
    job.stall(3, *flap(job, retry_s))
    assert job.only().text.endswith(f"until {restart_s} s before it restarts the ranks ({setting})")
    assert ("without limit" in job.only().text) == (retry_s == NCCL_RETRIES_FOR_EVER)
    found = job.restarts_between(restart_s - 0.5, restart_s + 1, flap(job, retry_s))
    assert (found.syndrome, bool(found.links)) == ("communication_hang", cut)
    assert len(job.verdicts) == 2
    assert job.endings == []


def test_each_stall_that_ends_is_told_and_leaves_other_timeouts_alone():
    job = RecoveringJob()
    for count in (1, 2):
        job.wait_and_go_on(25, flap(job))
        assert len(job.verdicts) == len(job.endings) == count
    assert job.endings[0].startswith("the stall in all_reduce 7 has ended after 25 s")
    job.restarts_between(2, 3, flap(job, retry_s=0))


def test_ranks_that_are_stopped_during_a_stall_have_not_recovered():
    job = RecoveringJob()
    job.stall(10, *flap(job))
    job.go_on(steps=0)
    assert job.endings == []


def test_real_faults_do_not_wait_for_retries():
    def faults(job):
        *others, last = flap(job)
        yield [*others, job.gpu(last.rank, 6, "", group={"retry_s": 30})]
        yield [*others, job.gpu(last.rank, waits="broadcast", group={"retry_s": 30})]
        yield [*others, replace(last, exited=True, groups=stalled(0, 6, world=job.ranks).groups)]
        yield [stalled(rank, waits="all_reduce", world=job.ranks) for rank in range(job.ranks)]

    for states in faults(RecoveringJob()):
        job = RecoveringJob()
        job.restarts_between(2, 3, states)
        assert "retries" not in job.only().text


def test_a_rank_that_is_stopped_during_a_stall_is_restarted():
    job = RecoveringJob()
    job.stall(5, *flap(job))
    job.report(1, findings=(RankFailure(1, "stopped", "the process has been stopped", 0),))
    assert [failure.kind for failure in job.verdicts[-1].failures] == ["stopped"]


def test_a_transfer_within_a_host_may_queue_behind_a_retry():
    job = RecoveringJob()
    first, second, *rest = flap(job)
    pair = with_pair(first, 1, 2, pending=True), with_pair(second, 0, 2, pending=True)
    job.restarts_between(32, 34, [*pair, *rest])


def test_ranks_that_have_completed_a_retried_collective_are_not_deadlocked():
    """Rank 1 has gone on to the next collective, before the transfer that rank 0 has begun."""
    job = RecoveringJob()
    first, _, *rest = flap(job)
    ahead = job.gpu(1, 8, group={"retry_s": 30})
    states = [with_pair(first, 1, 2, pending=True), with_pair(ahead, 0, 1), *rest]
    job.restarts_between(32, 34, states)
    assert "NCCL retries for 30 s" in job.verdicts[0].text


def test_the_watchdog_waits_for_a_rank_that_is_behind_a_retry():
    world = World(group=range(4))
    world.set(0, where=Where.COLLECTIVE, retry_s=30)
    world.step(1)
    world.set(1, retry_s=30, pending=True)
    assert world.run(32) == []
    assert named(world.run(2)) == [(1, "desync", "restart")]


def test_the_watchdog_waits_for_a_cuda_call_that_spins_with_the_gil():
    world = World(group=range(4))
    world.set(0, retry_s=120, pending=True)
    world.set(1, retry_s=120, pending=True)
    world.beating[0], world.busy[0] = False, 1.0
    assert world.run(122) == []
    assert named(world.run(2)) == [(0, "gil", "restart")]
