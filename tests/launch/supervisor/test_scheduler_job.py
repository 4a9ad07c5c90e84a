"""Which ends of a run are final for a scheduler's job, and how they are recorded."""

import asyncio
from dataclasses import replace

import pytest

from ftrain.comms.protocol.messages import FailureKind, RankFailure
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.supervisor.scheduler_job import RecordedEnd, RunEndedError, SchedulerJob
from ftrain.recovery.protocol.membership.records import (
    MembershipHard,
    OpenIncident,
    failure_repeats,
)

BUG = RankFailure(1, FailureKind.EXCEPTION, "KeyError: 'labels'", 0)
LOST_PEER = RankFailure(0, FailureKind.EXCEPTION, "RuntimeError: Connection closed by peer", 0)
GIVEN_UP = MembershipHard(
    ended=1, failures_in_row=4, same_in_row=4, incident=OpenIncident(4, 30, "", (BUG, LOST_PEER))
)


def failed_with(*failures, nodes=()):
    return replace(GIVEN_UP, incident=OpenIncident(4, 30, "", failures, nodes))


@pytest.mark.parametrize(
    ("hard", "repeats"),
    [
        (GIVEN_UP, True),
        (replace(failed_with(replace(BUG, restarts_max=0)), failures_in_row=1), True),  # an import
        (replace(GIVEN_UP, same_in_row=1), False),
        (replace(GIVEN_UP, failures_in_row=2, same_in_row=2), False),  # it ended for another reason
        (replace(GIVEN_UP, ended=75), False),
        (failed_with(LOST_PEER), False),
        (failed_with(BUG, nodes=((1, "was lost: SIGKILL"),)), False),
        (failed_with(replace(BUG, kind=FailureKind.CUDA)), False),
        (failed_with(replace(BUG, kind=FailureKind.SIGNAL)), False),
    ],
)
def test_which_failures_other_hosts_would_repeat(hard, repeats):
    assert failure_repeats(hard, max_restarts=3) == repeats


@pytest.fixture
def scheduled(tmp_path, monkeypatch):
    def make(job_id="a", argv=("train.py",), digest="1"):
        monkeypatch.setenv("FTRAIN_JOB_ID", job_id)
        return SchedulerJob(FtrainConfig(), tmp_path, argv, digest)

    return make


@pytest.mark.parametrize("code", [0, 70])
def test_a_final_end_holds_only_for_the_same_job_and_command(scheduled, code):
    end = RecordedEnd(code, "run", "1")
    asyncio.run(scheduled().record(end, pytest.fail))
    with pytest.raises(RunEndedError) as raised:
        scheduled().raise_if_ended()
    assert raised.value.end == end
    scheduled(job_id="b").raise_if_ended()
    scheduled(job_id="").raise_if_ended()
    scheduled(argv=("train.py", "--stage=2")).raise_if_ended()
    scheduled(digest="2").raise_if_ended()


@pytest.mark.parametrize(("job_id", "code"), [("a", 1), ("a", 2), ("a", 75), ("a", 130), ("", 0)])
def test_nothing_is_recorded_if_a_retry_may_help_or_there_is_no_job(
    scheduled, tmp_path, job_id, code
):
    asyncio.run(scheduled(job_id).record(RecordedEnd(code, "run", "1"), pytest.fail))
    assert not list(tmp_path.iterdir())


def test_an_end_that_cannot_be_recorded_is_reported(scheduled, tmp_path):
    (tmp_path / "checkpoints").touch()
    warnings = []
    asyncio.run(scheduled().record(RecordedEnd(0, "run", "1"), warnings.append))
    assert ["delete the job" in text for text in warnings] == [True]


def test_without_a_job_id_a_repeated_failure_keeps_exit_code_1(scheduled):
    assert scheduled(job_id="").exit_code(1, repeats=True) == 1
    assert scheduled().exit_code(1, repeats=False) == 1
    assert scheduled().exit_code(1, repeats=True) == 70


def stop(job, code):
    job.stopped_by_user = True
    code = job.exit_code(code, repeats=False)
    asyncio.run(job.record(RecordedEnd(code, "run", "1"), pytest.fail))
    return code


@pytest.mark.parametrize("code", [1, 75, 79])
def test_the_users_stop_is_final_for_its_job_even_if_the_save_fails(scheduled, code):
    assert stop(scheduled(), code) == 70
    with pytest.raises(RunEndedError, match="ftrain stop"):
        scheduled().raise_if_ended()
    scheduled(job_id="b").raise_if_ended()
    scheduled(job_id="").raise_if_ended()


def test_a_run_that_finishes_during_the_users_stop_is_finished(scheduled):
    assert stop(scheduled(), 0) == 0
    assert not scheduled().recorded_end().by_user


def test_under_slurm_the_users_stop_holds_only_for_requeues(scheduled, monkeypatch):
    def allocation(job, requeues):
        monkeypatch.setenv("SLURM_JOB_ID", str(job))
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(requeues))
        return scheduled(job_id="")

    assert stop(allocation(7, 2), 75) == 79
    allocation(7, 2).raise_if_ended()
    allocation(8, 3).raise_if_ended()
    with pytest.raises(RunEndedError) as raised:
        allocation(7, 3).raise_if_ended()
    assert raised.value.end.exit_code == 79
