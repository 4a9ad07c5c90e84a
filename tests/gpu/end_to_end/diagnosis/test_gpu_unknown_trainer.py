"""Diagnosis of a trainer without a Session, whose hosts run ahead of their GPUs."""

import pytest
from test_sampled_steps import calls_of_each_step, of_collectives, untimed
from unknown_trainer_runs import (
    DUTIES,
    next_verdict,
    require_one_report_of_the_duties,
    restarts,
    trainer,
    verdicts,
)

pytestmark = pytest.mark.gpus(3, shared=False)

LARGE_RECORDER = {"TORCH_FR_BUFFER_SIZE": "1048576"}


@pytest.mark.end_to_end
@pytest.mark.emulated_only
def test_a_busy_gpu_is_named_and_a_lost_one_is_replaced(tmp_path):
    events = {15: DUTIES[15], 25: ("lose_gpu", 0)}
    with trainer(tmp_path, "--spares=1", step_s=0.2, steps=30, events=events) as launch:
        assert launch.wait(280) == 0
    [wait] = verdicts(launch, step=15, syndrome="noncommunication_hang")
    assert (wait["ranks"], wait["action"], wait["evidence"]["section"]) == ([0], "report", "gpu")
    assert restarts(launch) == [("noncommunication_hang", [1])]
    assert "GPU 1 of node 1 is lost, and rank 1 (node 1) can't continue" in launch.shown
    assert [one["data"]["node"] for one in launch.events("quarantine")] == [1]
    assert "the script resumed at step 20" in launch.shown


@pytest.mark.end_to_end
@pytest.mark.emulated_only
def test_deadlocks_are_restarted_and_slow_and_loaded_ranks_are_told_apart(tmp_path):
    events = {15: ("mismatch", 0), 25: ("deadlock", 0), 35: ("prepare_batch", "go")}
    # Sequence numbers, which are all that torch 2.14 has otherwise, don't show a collective's kind.
    tokens = "detection.record_collectives=always", "detection.stragglers=swap", "--spares=1"
    with trainer(tmp_path, *tokens, step_s=0.2, events=events) as launch:
        next_verdict(launch, step=35, ranks=[1], syndrome="noncommunication_hang")
        (tmp_path / "slow").touch()
        (tmp_path / "go").touch()
        next_verdict(launch, syndrome="noncommunication_slow", ranks=[1], epoch=3)
        (tmp_path / "slow").unlink()
        (tmp_path / "experts").touch()
        assert next_verdict(launch, syndrome="uneven_load")["ranks"] == [0]
        (tmp_path / "end").touch()
        assert launch.wait(280) == 0
    assert restarts(launch) == [("mismatched_collectives", [1]), ("mismatched_collectives", [0, 1])]
    assert len(launch.events("formation")) == 3


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("plan", "env"),
    [
        ({}, {}),
        ({}, LARGE_RECORDER),
        ({"backend": "cpu:gloo,cuda:nccl"}, {}),
        ({"pipeline": True}, {}),
        ({"pipeline": True}, LARGE_RECORDER),
    ],
    ids=["FSDP2", "FSDP2 by numbers", "two backends", "pipeline", "pipeline by numbers"],
)
def test_a_healthy_job_is_not_restarted(tmp_path, plan, env):
    if not plan.get("pipeline"):
        (tmp_path / "experts").touch()
    tokens = "detection.stragglers=swap", "--spares=1"
    times = {"step_s": 0.1, "steps": 50, "download_s": 8, "events": DUTIES}
    with trainer(tmp_path, *tokens, env=env, **plan, **times) as launch:
        assert launch.wait(280) == 0
    assert len(launch.events("formation")) == 1
    assert verdicts(launch, step=0, ranks=[0], notified=False)
    require_one_report_of_the_duties(launch)
    assert not verdicts(launch, syndrome="noncommunication_slow")
    assert bool(verdicts(launch, syndrome="uneven_load", ranks=[0])) != bool(plan.get("pipeline"))


@pytest.mark.end_to_end
def test_most_steps_call_as_little_for_a_collective_as_with_a_session(tmp_path):
    for steps in calls_of_each_step(tmp_path, arguments=["plain"]):
        for calls in untimed(steps, first=1)[1:]:  # the one mark where backward begins
            assert calls["ftrain.checkpoint.device:timing_event_in"] == 1
            assert set(of_collectives(calls).values()) == {1}
