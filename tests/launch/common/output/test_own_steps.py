"""Messages count in the steps of their run or trainer, and leave other people's words alone."""

from dataclasses import replace

import pytest

from ftrain.comms.protocol.messages import (
    CheckOutcome,
    FailureKind,
    NodeReport,
    NodeState,
    Notice,
    RankFailure,
    RestartCheck,
    RestoreLevel,
    RestorePlan,
    Updates,
    VersionId,
)
from ftrain.launch.common.output.step_numbers import StepNumbers
from ftrain.launch.coordinator.own_steps import OwnSteps
from ftrain.launch.reporting.incidents import begins
from ftrain.launch.reporting.summary import Account
from ftrain.launch.reporting.trainers import TrainerStatus
from ftrain.recovery.protocol.membership.roster import Trouble


def report(offset, *, complete=False, **fields):
    updates = Updates(step_offset=offset, complete=complete)
    return NodeReport(0, 1, 1, 1, NodeState.RUNNING, 1, "", "", updates=updates, **fields)


def new_run(**fields):
    steps = OwnSteps(StepNumbers(), ["/runs/from step 130 on"])
    steps.hear(report(120, **fields))
    return steps


@pytest.mark.parametrize(
    ("text", "own"),
    [
        ("step 125 is checkpointed", "step 5 is checkpointed"),
        ("step 120 is checkpointed", None),  # the earlier trainer's last
        ("restarting the ranks at step 120: rank 0", "restarting the ranks at step 0: rank 0"),
        ("step 130: no parity since step 121; 9 steps", "step 10: no parity since step 1; 9 steps"),
        ("leave out steps 130 to 132 on all ranks", "leave out steps 10 to 12 on all ranks"),
        ("Step 130 is in /runs/1/130.", "Step 10 is in /runs/1/130."),
        ("can't return to a step before 130", "can't return to a step before 10"),
        ("differ from each other after 130 steps", "differ from each other after 10 steps"),
        (
            "replicas were last equal after 130 steps, and differed after 140",
            "replicas were last equal after 10 steps, and differed after 20",
        ),
        ("the older checkpoint of step 100", None),
        ("`ftrain checkpoints rollback RUN --step 130 --skip 131:133`, --unpin 130", None),
        ("130 steps recomputed; steps 130.5× longer; a step 130.5 ms long", None),
        ("/data/step 130/a, my step 130/a and timestep 130", None),
        ("/runs/from step 130 on was emptied", None),
        ("rank 0 hangs at\n  log('step 130')", None),
    ],
)
def test_only_mentions_of_steps_are_converted(text, own):
    assert new_run().convert(text) == (own or text)
    first_run = OwnSteps(StepNumbers())
    first_run.hear(report(0))
    assert first_run.convert(text) == text


@pytest.mark.parametrize(
    "failure",
    [
        RankFailure(0, FailureKind.EXCEPTION, "ValueError: bad batch in step 200.", 0),
        RankFailure(0, FailureKind.EXCEPTION, "KeyError: step 200\n  File x\nof step 201", 0),
        RankFailure(0, FailureKind.EXIT, "exit code 1", 0, error="gave up at step 200"),
        RankFailure(0, FailureKind.SPIKE, "the spike of step 200 lasts", 0),
    ],
)
def test_the_words_of_the_script_and_the_ranks_stay(failure):
    cause = Trouble((failure,)).describe(()).rstrip(".")
    assert "step 200" in cause
    line = new_run(failures=(failure,)).convert(f"step 320: {cause}. Saved step 200.")
    assert line == f"step 200: {cause}. Saved step 80."


def test_the_watchdogs_words_are_converted():
    failure = RankFailure(0, FailureKind.STALL, "no progress after step 130", 0)
    assert new_run(failures=(failure,)).convert(failure.cause) == "no progress after step 10"


def test_a_ranks_check_and_notices_are_not_converted_twice():
    check = RestartCheck(1, CheckOutcome.EXACT, "the state after step 200 is the same")
    steps = new_run(check=check)
    assert steps.convert(f"step 320: ({check.reason})") == f"step 200: ({check.reason})"
    choice = Notice("choice", "resumes at step 150", {"left_behind": "run 1 stopped at step 160"})
    learning = Notice(
        "numerics", "learning has stopped at step 170", {"action": "learning_stopped"}
    )
    for notice in (choice, learning):
        steps.hear_notice(notice)
        assert steps.convert_notice(notice) == notice
    assert (
        steps.convert("step 160. run 1 stopped at step 160") == "step 40. run 1 stopped at step 160"
    )


def test_a_notices_fields_and_a_traceback_stay():
    steps = new_run()
    spike = Notice("spike", "spike at step 130", {"step": 130})
    assert steps.convert_notice(spike) == replace(spike, text="spike at step 10")
    traceback = Notice("traceback", "step 130", {})
    assert steps.convert_notice(traceback) == traceback
    wait = steps.convert_notice(Notice("wait", "", {"what": "step 130 to be rebuilt"}))
    assert wait.data == {"what": "step 10 to be rebuilt"}


def test_before_the_restore_a_step_belongs_to_the_run_that_has_reached_it():
    numbers = StepNumbers([(0, 0), (120, 120), (140, 20)])  # the first run was continued
    assert [numbers.own(step) for step in (0, 120, 121, 140, 141)] == [0, 120, 1, 20, 121]


def test_restoring_finished_trainers_does_not_renumber_the_others():
    steps = OwnSteps(StepNumbers())
    for offset in (0, 48, 96):
        steps.hear(report(offset))
    steps.hear(report(52, complete=True, step_max=100))
    assert [steps.numbers.own(step) for step in (40, 60, 100, 103)] == [40, 12, 48, 7]


def test_a_script_without_a_session_has_its_own_count():
    steps = OwnSteps(StepNumbers([(0, 0), (120, 120)]))
    steps.hear(report(None, counted_step=130))
    assert steps.convert("optimizer step 130") == "optimizer step 130"


@pytest.mark.parametrize(
    ("first_step", "said"),
    [
        (120, "20 steps in 9.0 s;"),
        (125, "15 steps in 9.0 s, up to step 20;"),
        (100, "40 steps in 9.0 s, up to step 20 of the last trainer;"),
    ],
)
def test_the_summary_names_the_last_trainer_only_among_several(first_step, said):
    account = Account(0.0, running_s=1.0, first_step=first_step, step=140, step_offset=120)
    assert account.brief(9.0, 0, "run").startswith(f"summary: {said}")


def test_a_runs_line_has_the_stored_steps_that_commands_take():
    run = TrainerStatus(2, "run 2 (output b)", "", 120, 140, True, 140, step_offset=120)
    steps = "steps 0 to 20 (stored as 120 to 140), checkpoint 140 is pinned"
    assert (str(run), run.short_name) == (f"run 2 (output b): finished, {steps}", "run 2")


def test_the_first_line_of_a_new_run_names_no_checkpoint():
    plan = RestorePlan(RestoreLevel.DURABLE, VersionId(1, 120))
    assert begins(plan, new=True) == "--new keeps its earlier runs"
