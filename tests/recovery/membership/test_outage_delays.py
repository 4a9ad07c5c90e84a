"""The coordinator's machine when the script raises errors that can pass."""

from __future__ import annotations

from dataclasses import replace

import pytest
from coordinated_job import STOPPED, Job

from ftrain.comms.protocol.messages import (
    FailedUpdate,
    OwnCheckpoint,
    Phases,
    RankFailure,
    Skip,
    StopRequest,
    VersionId,
)
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import NumericsConfig
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.outage import OutagePolicy
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy
from ftrain.recovery.protocol.membership.records import failure_repeats
from ftrain.recovery.protocol.membership.transitions import Phase
from ftrain.recovery.protocol.numerics import NumericsRules

DOWN = RankFailure(1, "exception", "HTTPError: HTTP Error 503", 5, transient=True)
BUG = RankFailure(1, "exception", "ValueError: bad shape", 5)
PEER = RankFailure(0, "exception", "RuntimeError: Connection closed by peer", 4)
DELAYS = [0, 0, 6, 16, 30, 50, 75, 105, 139, 179]  # of 600 ticks


class Waiting(Job):
    """A job whose ranks have started from ``step``."""

    def __init__(self, step=8, restarts=10, timeout_ticks=600, **options):
        super().__init__(outages=OutagePolicy(timeout_ticks, restarts), tick_s=1.0, **options)
        self.step = step
        self.say(*self.reports)
        self.begin()

    def begin(self, **fields):
        self.say(epoch=self.form(self.step, **fields), state="starting", failures=())
        self.effects.clear()

    def raises(self, *failures):
        for failure in failures:
            self.say(self.machine.members[failure.rank], failures=(failure,))
        self.say(*self.reports, state=STOPPED, epoch=self.disk.epoch)

    def delay(self, ticks_max=1000):
        """The ticks until the next generation is granted."""
        for ticks in range(ticks_max):
            if self.machine.phase is not Phase.GATHERING:
                return ticks
            self.say(*self.reports)
            self.tick()
        return ticks_max

    def delays(self, *failures, count=100):
        """Fail ``count`` times, or until the job ends; returns the delay before each restart."""
        found = []
        for _ in range(count):
            self.raises(*failures)
            if self.machine.phase is Phase.FINISHED:
                break
            found.append(self.delay())
            self.begin()
        return found


def test_the_delays_grow_and_a_lasting_error_ends_the_job_as_no_bug():
    job = Waiting()
    assert job.delays(PEER, DOWN) == DELAYS
    assert job.effects == [
        EndJob(
            1,
            f"rank 1 (node 1) raised {DOWN.cause}: 11 failures in a row without getting any "
            "further, 11 of them identical, and the error has not passed within "
            "launch.outage_timeout_s=600",
        )
    ]
    assert not failure_repeats(job.disk, 3)


@pytest.mark.parametrize(
    ("max_restarts", "delays"), [(0, []), (1, [600]), (3, [0, 75, 525]), (10, DELAYS)]
)
def test_the_delays_spread_over_a_limit_that_the_user_has_set(max_restarts, delays):
    job = Waiting(restarts=0, max_restarts=max_restarts)
    assert job.delays(PEER, DOWN) == delays
    assert DOWN.cause in job.disk.end_reason or not delays
    assert not failure_repeats(job.disk, max_restarts)


def test_that_limit_counts_all_failures_together():
    job = Waiting(restarts=0, max_restarts=3)
    assert job.delays(BUG, count=2) + job.delays(DOWN) == [0, 0, 525]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "restarts"),
    [
        ([], 10),
        (["launch.max_restarts=3"], 0),
        (["launch.max_restarts=5"], 0),
        (["launch.max_restarts=3", "launch.outage_restarts=20"], 20),
    ],
)
def test_max_restarts_limits_an_outage_only_if_it_is_set(overrides, restarts):
    assert resolve(overrides).launch.own_outage_restarts == restarts


@pytest.mark.parametrize("failures", [(BUG,), (PEER,), (replace(BUG, rank=0), DOWN)])
def test_other_errors_fail_without_a_delay(failures):
    assert Waiting().delays(*failures) == [0, 0, 0]


def test_an_outage_leaves_the_restarts_for_other_failures():
    job = Waiting()
    assert job.delays(BUG, count=2) + job.delays(DOWN, count=5) == [0, 0, *DELAYS[:5]]
    assert job.delays(BUG) == [0]


def test_progress_ends_an_outage():
    job = Waiting()
    job.delays(DOWN, count=6)
    job.step = 50
    job.say(state="running", step_max=50, committed=VersionId(job.disk.epoch, 50))
    assert job.delays(DOWN) == DELAYS


@pytest.mark.parametrize("options", [{"step": None}, {"timeout_ticks": 0}])
def test_a_run_that_never_trained_or_is_told_not_to_wait_fails_fast_but_as_no_bug(options):
    job = Waiting(**options)
    assert job.delays(DOWN) == [0, 0, 0]
    assert not failure_repeats(job.disk, 3)


def test_a_script_without_a_session_has_trained_in_this_launch_or_an_earlier_one():
    job = Waiting(step=None)
    job.say(state="running", counted_step=7, phases=Phases(stepped_ns=1))
    job.delays(DOWN, count=1)
    job.say(counted_step=-1, phases=Phases())
    assert job.delays(DOWN) == DELAYS[1:]
    job.start("second")
    job.say(0, 1, state=STOPPED, epoch=job.disk.epoch, incarnation=2, failures=())
    job.begin()
    assert job.delays(DOWN) == DELAYS


def test_an_outage_is_no_reason_to_take_an_older_checkpoint_of_the_scripts():
    job = Waiting(step=None)
    job.raises(BUG)
    job.begin(own_checkpoint=OwnCheckpoint("step-9.pt", "9", 1, has_older=True))
    job.raises(DOWN)
    assert (job.disk.script.failed, job.disk.outage.restart) == ((), 1)


def test_no_node_is_blamed_and_no_batch_is_skipped():
    rules = NumericsRules(NumericsConfig(skips_max=9))
    job = Waiting(spares=1, quarantine=QuarantinePolicy(failures_max=1), replays=rules)
    failure = replace(DOWN, step=8, update=FailedUpdate(Skip(8), 4))
    assert job.delays(failure, count=len(DELAYS)) == DELAYS
    assert (job.disk.seats, job.disk.quarantine.blame.strikes) == ((0, 1), ())
    assert not [notice for notice in job.notices if notice.kind in ("numerics", "quarantine")]


@pytest.mark.parametrize("is_the_nodes", [True, False])
def test_a_spare_gets_one_start_if_the_error_lasts_on_one_node(is_the_nodes):
    job = Waiting(spares=2, quarantine=QuarantinePolicy(failures_max=2))
    assert job.delays(DOWN, count=len(DELAYS) + 1) == [*DELAYS, 0]
    assert job.disk.seats == (0, 2)
    if is_the_nodes:
        job.say(state="running", step=20)
    else:
        job.raises(DOWN)
    assert job.disk.ended == (-1 if is_the_nodes else 1)
    assert any(notice.kind == "quarantine" for notice in job.notices) == is_the_nodes


def in_the_last_delay(**options):
    job = Waiting(**options)
    job.delays(DOWN, count=9)
    job.raises(DOWN)
    return job


def test_the_wait_is_shown_and_a_new_coordinator_continues_it():
    job = in_the_last_delay()
    (wait,) = job.machine.waits(1.0)
    assert (wait.name, wait.left_s, wait.routine) == ("outage", 179, False)
    assert wait.what.endswith(f"before restart 10 of 10: rank 1 (node 1) raised {DOWN.cause}")
    assert job.delay(90) == 90
    job.start()
    job.say()
    assert list(job.machine.waits(1.0)) == [replace(wait, left_s=100)]
    assert job.delay() == 100


def test_a_stop_ends_the_wait_at_once():
    job = in_the_last_delay(step=8)
    job.give(StopRequest("SIGTERM"))
    assert job.machine.phase is Phase.FINISHED


def test_a_drain_ends_the_delay():
    job = in_the_last_delay(spares=1, drain_ticks=2)
    job.say(1, signals=("SIGTERM",))
    assert job.delay() <= 2
    assert job.machine.members == (0, 2)
