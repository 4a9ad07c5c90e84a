"""In a job that is only watched, each hang gets one verdict, and is followed until it ends."""

import pytest
from test_diagnosis_rules import Job, receiving, stalled, waiting
from test_rules_without_session import Script

from ftrain.comms.protocol.messages import RankFailure
from ftrain.configs.schema import DetectionConfig
from ftrain.recovery.protocol.diagnosis.rules import DiagnosisRules
from ftrain.recovery.protocol.would_have import WouldHave


class Recorded(DiagnosisRules):
    """Keeps the actions, which the simulated job ignores."""

    def __init__(self, config):
        super().__init__(config, watching=True)
        self.actions = []

    def receive(self, now_s, message):
        outputs = super().receive(now_s, message)
        self.actions += [one for one in outputs if isinstance(one, WouldHave)]
        return outputs


def watched(job, **settings):
    job.rules = Recorded(DetectionConfig(**{"user_stall_s": 100} | settings))
    job.train(3)
    return job


class Session(Job):
    """Its nodes also count the completed steps."""

    def report(self, rank, **fields):
        super().report(rank, steps_done=self.step, **fields)


def hang(job, seconds):
    """A collective that all ranks have entered takes so long, and then training goes on."""
    job.stall(seconds, *waiting(0, 1, 2, 3, step=job.step, steps_done=job.step))
    job.train(3)


def test_a_hang_that_ends_gets_one_verdict_and_a_setting_that_avoids_it():
    job = watched(Session())
    hang(job, 90)
    [verdict] = [one for one in job.verdicts if one.failures]
    begun, ended = job.rules.actions
    assert (begun.action, begun.ranks, begun.went_on) == ("restart", verdict.ranks, False)
    assert (ended.key, ended.went_on) == (begun.key, True)
    assert ended.waited_s > 85

    name = ended.setting.removeprefix("detection.")
    patient = watched(Session(), **{name: ended.sufficient_s})
    hang(patient, 90)
    assert not patient.rules.actions


def test_the_rules_go_on_after_a_verdict():
    job = watched(Session())
    hang(job, 20)
    hang(job, 20)  # a protected job also extends the timeout once such a wait has ended
    assert len(job.rules.actions) == 2
    hang(job, 90)
    assert [one.went_on for one in job.rules.actions] == [False, True, False, True]
    job.train(20)
    job.train(12, compute={1: 0.3})
    assert (job.verdicts[-1].syndrome, job.verdicts[-1].ranks) == ("noncommunication_slow", (1,))


@pytest.mark.parametrize(
    ("states", "more"),
    [
        ((receiving(0, 1, idle_s=1), receiving(1, 0, idle_s=1)), {}),
        ((*waiting(0, 1, 3), stalled(2, 6, gpu_stalled_s=3)), {2: {"lost_gpus": ("GPU 5",)}}),
    ],
    ids=["deadlock", "lost GPU"],
)
def test_a_hang_that_lasts_is_told_once(states, more):
    job = watched(Script())
    job.more = more
    job.stall(300, *states)
    assert len([one for one in job.verdicts if one.failures]) == 1
    [action] = job.rules.actions
    assert not action.went_on


def test_unequal_counts_are_told_once_and_do_not_hide_a_later_deadlock():
    job = watched(Session())
    for _ in range(2):
        finding = RankFailure(1, "desync", "2 collectives, other ranks 3", 0, step=job.step - 1)
        job.report(1, findings=(finding,))
        job.train(3)
    job.stall(
        300, receiving(0, 1, idle_s=1, step=job.step), receiving(1, 0, idle_s=1, step=job.step)
    )
    counts, deadlock = [one for one in job.verdicts if one.failures]
    assert "another number of collectives" in counts.text
    assert "deadlock" in deadlock.text


def test_a_wait_that_is_only_reported_is_no_action():
    job = watched(Script())
    job.wait_for(2, 400)
    assert job.verdicts
    assert not job.rules.actions
