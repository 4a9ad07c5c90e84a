"""Stops of a script without a Session, and the exit code after learning has stopped."""

import pytest
from coordinated_job import DONE, STARTING, STOPPED, Job, running

from ftrain.comms.protocol.messages import NodeGone, Order, RankFailure, StopRequest, Updates
from ftrain.recovery.protocol.membership.elastic import ElasticPolicy, ElasticSize
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.records import failure_repeats
from ftrain.recovery.protocol.membership.transitions import Phase

GRACE = 40


def script(*, trains, **options):
    job = Job(grace_ticks=GRACE, save_at_end=True, **options)
    job.say(*job.reports)
    if trains:
        job.run()
        job.say(counted_step=5, without_session=True)
    else:
        job.say(epoch=job.form(), state=STARTING, without_session=True)
    return job


def ticks_until_killed(job, *nodes):
    for ticks in range(2 * GRACE):
        if job.directives[0].order is Order.STOP:
            return ticks
        job.say(*nodes)
        job.tick()
    raise AssertionError("the ranks are never killed")


@pytest.mark.parametrize("trains", [False, True])
@pytest.mark.parametrize(
    ("cause", "name"),
    [("Ctrl-C", "SIGINT"), ("SIGHUP", "SIGHUP"), ("SIGUSR2 at node 1", "SIGTERM")],
)
def test_a_script_gets_the_signal_and_the_whole_grace_period(trains, cause, name):
    job = script(trains=trains)
    job.give(StopRequest(cause))
    assert (job.order, job.directives[0].signal) == (Order.PAUSE, name)
    job.say(pausing=True, boundaries=(1,))
    assert ticks_until_killed(job) == GRACE + 1
    job.say(state=STOPPED)
    assert job.effects[-1].exit_code == 75
    assert "the script was killed" in job.effects[-1].reason


@pytest.mark.parametrize("trains", [False, True])
def test_a_stop_ends_as_soon_as_the_script_has(trains):
    job = script(trains=trains)
    job.give(StopRequest("SIGTERM"))
    job.say(state=DONE, stopped_at=0, counted_step=5 * trains)
    assert ticks_until_killed(job) <= 1
    job.say(state=STOPPED)
    assert job.effects[-1].exit_code == 75
    assert "killed" not in job.effects[-1].reason


@pytest.mark.parametrize("is_lost", [False, True])
def test_another_nodes_trouble_does_not_cut_a_save_short(is_lost):
    job = script(trains=True)
    job.give(StopRequest("SIGTERM"))
    if is_lost:
        job.give(NodeGone(1, 1, "SIGKILL"))
    else:
        job.say(1, failures=(RankFailure(1, "signal", "SIGTERM", 5),))
    assert ticks_until_killed(job, 0) == GRACE + 1


@pytest.mark.parametrize("trains", [False, True])
def test_a_drain_gives_the_script_the_whole_grace_period(trains):
    job = script(trains=trains, spares=1, drain_ticks=2)
    job.say(1, signals=("SIGTERM",))
    assert ticks_until_killed(job, 0, 1, 2) == GRACE + 1


def test_a_spare_takes_over_once_a_starting_script_has_left_its_drained_node():
    job = script(trains=False, spares=1, drain_ticks=2)
    job.say(1, signals=("SIGTERM",))
    job.tick(4)
    job.say(pausing=True, counted_step=0)
    job.tick()
    job.say(state=DONE, stopped_at=0)
    job.say(0, 1, 2, state=STOPPED, epoch=1)
    assert [place.node for place in job.effects[-1].places] == [0, 2]


def growing_script():
    """A script on one of two nodes, which has reported no step when the other arrives."""
    job, policy = Job(), ElasticPolicy(nodes_min=1, last_call_ticks=3, timeout_ticks=400)
    options = {"sizing": ElasticSize(policy, 2), "grace_ticks": GRACE} | job.options
    job.machine = Membership(nodes=2, hard=None, **options)
    job.say(0)
    job.tick(4)
    job.say(0, epoch=job.form(), state=STARTING, without_session=True)
    job.say(1)
    job.tick(policy.last_call_ticks + 1)
    assert (job.order, job.directives[0].signal) == (Order.PAUSE, "SIGTERM")
    job.say(0, pausing=True, counted_step=0)
    return job


@pytest.mark.parametrize("exits", [False, True])
def test_growth_gives_a_script_that_reports_no_step_its_signal_and_time(exits):
    job = growing_script()
    if exits:
        job.say(0, state=DONE, stopped_at=0)
    waited = ticks_until_killed(job, 0, 1)
    assert waited <= 1 if exits else waited >= GRACE
    job.say(0, 1, state=STOPPED, epoch=1)
    job.tick()
    assert [place.node for place in job.effects[-1].places] == [0, 1]


def test_ranks_that_restore_a_session_are_stopped_at_once():
    job = Job(grace_ticks=GRACE)
    job.say()
    job.say(epoch=job.form(step=8), state=STARTING, without_session=True)
    job.give(StopRequest("SIGTERM"))
    assert job.machine.phase is Phase.STOPPING


@pytest.mark.parametrize(
    ("last", "code"),
    [({}, 1), ({"learning_stopped": False}, 0), ({"updates": Updates(paused=True)}, 0)],
)
def test_a_run_that_ends_without_learning_has_failed(last, code):
    job, _ = running()
    job.say(0, learning_stopped=True)
    job.say(0, **last)
    job.start()
    job.say(state=DONE)
    assert job.effects[-1].exit_code == code
    assert failure_repeats(job.machine.hard, 3) == bool(code)


def test_a_stop_keeps_its_code_although_learning_has_stopped():
    job, _ = running()
    job.say(0, learning_stopped=True)
    job.give(StopRequest("SIGTERM"))
    job.say(failures=(RankFailure(1, "signal", "SIGTERM", 5),))
    job.say(state=STOPPED)
    assert job.effects[-1].exit_code == 75
