"""The coordinator's machine with a script that has its own checkpoints."""

import random
from dataclasses import replace

import pytest
from coordinated_job import RUNNING, STARTING, STOPPED, Job

from ftrain.comms.protocol.messages import OwnCheckpoint, Phases, RankFailure, ScriptStart
from ftrain.launch.coordinator.features.progress import LastStep
from ftrain.launch.reporting.incidents import IncidentRecord
from ftrain.recovery.protocol.membership.effects import Form

KILLED = RankFailure(1, "signal", "SIGKILL", 5)
RAISED = RankFailure(1, "exception", "EOFError", 5)
PEER = RankFailure(0, "exception", "RuntimeError: [pair.cc:598] Connection closed by peer", 5)
MATCHES = [OwnCheckpoint(f"{n}.pt", str(n), n, has_older=n > 10) for n in (30, 20, 10)]


def generation(job, failure, step=-1, start=ScriptStart.RESUMED, new_coordinator=False):
    """It fails at ``step``, or before any.  Returns the checkpoint that it was given."""
    if not job.effects:
        job.say(*job.reports)
    given = job.machine.hard.script.choose(MATCHES)
    epoch, trains = job.form(own_checkpoint=given), step >= 0
    phases = Phases(stepped_ns=1, script_start=start) if trains else Phases()
    state = RUNNING if trains else STARTING
    job.say(epoch=epoch, state=state, failures=(), phases=phases, counted_step=step)
    job.say(0, failures=(PEER,))
    if new_coordinator:
        job.start()
    job.say(1, failures=(failure,))
    job.say(*job.reports, state=STOPPED, epoch=epoch)
    return given.path


def goes_on(job):
    return isinstance(job.effects[-1], Form)


@pytest.mark.parametrize(
    ("failure", "step", "following"),
    [
        (RAISED, -1, "20.pt"),
        (RankFailure(1, "exit", "exit code 1", 5), -1, "20.pt"),
        (RankFailure(1, "signal", "SIGBUS", 5), -1, "20.pt"),
        (RAISED, 33, "30.pt"),
        (KILLED, -1, "30.pt"),
        (RankFailure(1, "cuda", "CUDA error", 5), -1, "30.pt"),
        (RankFailure(1, "exception", "ImportError", 5, restarts_max=1), -1, "30.pt"),
    ],
)
def test_only_a_failed_load_gives_up_the_newest_checkpoint(failure, step, following):
    generation(job := Job(), failure, step)
    assert generation(job, KILLED, 40) == following
    assert generation(job, KILLED, 50) == "30.pt"


def test_the_first_fallback_is_no_restart_and_blames_no_node():
    generation(job := Job(max_restarts=0, spares=1), RAISED)
    assert goes_on(job)
    assert not job.disk.quarantine.blame.strikes
    assert job.machine.members == (0, 1)


def test_a_job_that_starts_with_no_checkpoint_names_them():
    job = Job(max_restarts=1)
    assert [generation(job, RAISED) for _ in range(3)] == ["30.pt", "20.pt", "10.pt"]
    assert "did not start with 30.pt, 20.pt, 10.pt" in job.effects[-1].reason


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("advance", [0, 10])
def test_kills_in_saves_end_the_job_only_if_it_gets_no_further(seed, advance):
    draw, job, kills = random.Random(seed), Job(max_restarts=2), 0
    while kills < 8:
        generation(job, KILLED, step := 30 + advance * kills, new_coordinator=draw.random() < 0.5)
        kills += 1
        if not goes_on(job):
            break
        if draw.random() < 0.7:
            generation(job, RAISED, new_coordinator=draw.random() < 0.5)
        assert job.disk.script.step == step
    assert kills == (8 if advance else 3)


def test_a_new_checkpoint_of_an_unknown_step_is_progress_once():
    job = Job(max_restarts=1)
    for step in (40, 20, 10):
        generation(job, KILLED, step, ScriptStart.NEW_CHECKPOINT)
        assert goes_on(job)
    generation(job, KILLED, 10, ScriptStart.UNKNOWN)
    assert not goes_on(job)


def test_a_warm_up_before_a_session_is_not_the_last_step():
    last, report = LastStep(), Job().reports[0]
    last.update(replace(report, counted_step=30), 10**9)
    last.update(replace(report, step_max=5), 8 * 10**9)
    incident = IncidentRecord(5, "", (), (), 1, 2, None, 0, 0, 0.0, 9 * 10**9, {})
    assert last.annotate(incident).detection_s == 1
