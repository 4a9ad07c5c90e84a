"""Megatron-Bridge under ``--attach`` ends with the bits of torchrun's run."""

import os
import re
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from launching import Launch
from locations import GPU_SCRIPTS
from megatron_runs import (
    SHORT_DELAYS,
    as_own,
    exported,
    finish,
    kill_in,
    metrics,
    own,
    rank_logs,
    restores,
    stop_in,
    torchrun,
)
from resume_runs import TIMEOUT_S

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.gpus(2),
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore:torch.distributed is disabled"),
]

JOB = GPU_SCRIPTS / "bridge_job.py"
PACKAGES = Path(sys.prefix, "bridge/site-packages")  # .ci/gpu-setup installs them
EXPERTS = [
    "model.tensor_model_parallel_size=2",
    "model.sequence_parallel=True",
    "model.num_moe_experts=4",
    "model.moe_layer_freq=[0,1]",
    "model.expert_model_parallel_size=2",
    "model.expert_tensor_parallel_size=1",
    "model.moe_token_dispatcher_type='alltoall'",
    "model.add_bias_linear=False",
    "model.moe_router_enable_expert_bias=True",
    "model.moe_router_score_function='sigmoid'",
    "optimizer.use_precision_aware_optimizer=True",
    "optimizer.exp_avg_dtype=bfloat16",
    "optimizer.exp_avg_sq_dtype=bfloat16",
]
MXFP8 = [
    "mixed_precision.fp8='e4m3'",
    "mixed_precision.fp8_recipe='mxfp8'",
    "mixed_precision.fp8_param_gather=True",
    "mixed_precision.reuse_grad_buf_for_mxfp8_param_ag=True",
]
NODES = "--local-nodes=2", "--share-gpu", "--nproc-per-node=1"
UNPROTECTED = "Megatron-Bridge trains without snapshots"
READ_LOSSES = """
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
events = EventAccumulator("events", purge_orphaned_data=False).Reload()
print([(one.step, one.value) for one in events.Scalars("lm loss")])
"""


@pytest.fixture(scope="module", autouse=True)
def _bridge_on_path():
    assert PACKAGES.is_dir(), "Megatron-Bridge is not installed: run .ci/gpu-setup"
    paths = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(PACKAGES)]))
    variables = {"PYTHONPATH": paths, "HF_HUB_OFFLINE": "1"}
    if "WARM_START_PATH" in os.environ:
        variables["WARM_START_PATH"] = paths
    with mock.patch.dict(os.environ, variables):
        yield


def attached(folder, arguments, *tokens, **harness):
    tokens = "--attach", "launch.threads_per_rank=1", "launch.stop_grace_s=120", *tokens
    return Launch(folder, *tokens, script=JOB, arguments=arguments, env=SHORT_DELAYS, **harness)


def kill(step):
    return f"faults.schedule=[{{kind:sigkill,at_step:{step},rank:1}}]"


def logged_losses(folder):
    """As TensorBoard's own reader finds them, with any that were written twice."""
    return subprocess.check_output([sys.executable, "-c", READ_LOSSES], cwd=folder, text=True)


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    return folder, torchrun(folder, 2, JOB, "pretrain", *EXPERTS)


def test_tensor_and_expert_parallelism_end_as_under_torchrun(tmp_path):
    """A node is lost, and a rank dies after the planned exit, which the restart must keep."""
    arguments = ["pretrain", *EXPERTS, "train.train_iters=10", "train.exit_interval=8"]
    printed = torchrun(folder := tmp_path / "plain", 2, JOB, *arguments)
    (tmp_path / "wait-5").touch()
    (tmp_path / "die-at-exit").touch()
    with attached(tmp_path, arguments, *NODES) as launch:
        kill_in(launch, 5, "agent", ranks=2, saved_step=4)
        (tmp_path / "wait-5").unlink()
        finish(launch)
    assert restores(launch) == [("parity", 4, "exact"), ("memory", 8, "unchecked")]
    assert "the trainer has only paused" in launch.shown
    for step in (4, 8):
        assert own(tmp_path, step) == own(folder, step)
    assert metrics(rank_logs(launch)) == metrics(printed)
    assert len(metrics(printed)) == 8 + 2  # with the validations
    assert logged_losses(tmp_path) == logged_losses(folder)
    assert as_own(exported(tmp_path, "--all")) == own(folder, 8)
    assert "counted 8" in launch.shown
    assert len(set(re.findall(r"started at (\S+)", launch.shown))) == 1


def test_a_stop_and_an_exit_interval_continue_in_new_launches(plain, tmp_path):
    folder, printed = plain
    arguments = ["pretrain", *EXPERTS, "train.exit_signal_handler=True", "train.exit_interval=7"]
    (tmp_path / "wait-1").touch()
    with attached(tmp_path, arguments, *NODES) as first:
        stop_in(first, 1)
    stopped = first.events("published")[0]["version"]["step"]
    assert own(tmp_path, stopped)
    for pattern in ("latest_*", "iter_*/.metadata"):  # as if its asynchronous save had not ended
        for path in tmp_path.glob(f"own/{pattern}"):
            path.unlink()
    with attached(tmp_path, arguments, *NODES) as second:
        finish(second)
    assert second.shown.count(f"own/iter_{stopped:07d} is incomplete") == 1
    with attached(tmp_path, arguments, *NODES, settings=()) as third:
        finish(third)
    assert "resumes at step 7" in third.shown
    assert "is incomplete" not in third.shown
    assert [one["check"] for one in second.events("resume")] == ["restored", "restored"]
    assert own(tmp_path, 8) == own(folder, 8)
    assert metrics(rank_logs(third)) == metrics(printed)
    assert logged_losses(tmp_path) == logged_losses(folder)
    assert "loading distributed checkpoint" not in rank_logs(third)  # ftrain's state wins


def test_mxfp8_with_skipped_iterations_ends_as_under_torchrun(tmp_path):
    """Both skip iteration 3. ftrain finds a NaN in the sixth, which the reference skips too."""
    arguments = ["pretrain", *MXFP8, "rerun_state_machine.rerun_mode='validate_results'"]
    torchrun(tmp_path / "plain", 2, JOB, *arguments, "train.iterations_to_skip=[3,6]")
    (tmp_path / "nan-5").touch()
    arguments.append("train.iterations_to_skip=[3]")
    with attached(tmp_path, arguments, "--nproc-per-node=2", "numerics=skip") as launch:
        assert launch.wait(TIMEOUT_S) == 0
    assert [one["data"]["action"] for one in launch.events("numerics")] == ["replay", "skip"]
    assert own(tmp_path, 8) == own(tmp_path / "plain", 8)


@pytest.fixture(scope="module")
def pretrained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pretrained")
    torchrun(folder, 2, JOB, "pretrain", "train.train_iters=3", "rng.seed=1")
    return f"checkpoint.pretrained_checkpoint='{folder}/own'"


@pytest.mark.parametrize("kind", ["peft=LoRA", "optimizer.optimizer_cpu_offload=True"])
def test_finetune_ends_as_under_torchrun(pretrained, tmp_path, kind):
    arguments = ["finetune", pretrained, kind, "dataset.dataloader_type='batch'"]
    arguments += ["optimizer.use_precision_aware_optimizer=True"]
    arguments += ["optimizer.optimizer_offload_fraction=0.5"]
    printed = torchrun(tmp_path / "plain", 2, JOB, *arguments)
    faults = "faults.schedule=[{kind:sigkill,at_step:2,rank:1},{kind:exception,at_step:7,rank:0}]"
    with attached(tmp_path, arguments, "--nproc-per-node=2", faults) as launch:
        finish(launch)
    assert "rank 0 (node 0) raised" in launch.events("incident")[1]["cause"]
    assert restores(launch) == [("memory", 0, "exact"), ("memory", 6, "exact")]
    assert own(tmp_path, 8) == own(tmp_path / "plain", 8)
    assert metrics(rank_logs(launch)) == metrics(printed)


def test_another_base_or_an_earlier_checkpoint_is_not_ignored(pretrained, tmp_path):
    other_base = f"checkpoint.pretrained_checkpoint='{tmp_path}/base/own'"
    torchrun(tmp_path / "base", 2, JOB, "pretrain", "train.train_iters=3", "rng.seed=2")
    torchrun(tmp_path / "plain", 2, JOB, "finetune", other_base)
    expected = own(tmp_path / "plain", 8)

    def launched(*arguments, flags=(), code=0):
        arguments = ["finetune", *arguments]
        with attached(tmp_path, arguments, "--nproc-per-node=2", *flags) as launch:
            assert launch.wait(TIMEOUT_S) == code
        return launch.shown

    launched(pretrained, "checkpoint.save='first'", "train.exit_interval=2")
    shown = launched(other_base, "train.exit_interval=2")
    assert "starts a new run at step 0, because it has another output folder" in shown
    shown = launched(other_base, "train.exit_interval=2")
    assert "resumes at step 2" in shown
    assert "although" not in shown

    shown = launched(other_base, "checkpoint.ckpt_step=2", code=2)
    assert "the step of the trainer's checkpoint to load is 2, and was None" in shown
    shown = launched(other_base, "checkpoint.ckpt_step=2", flags=["--new"])
    assert "starts a new run from the trainer's own checkpoint" in shown
    assert own(tmp_path, 8) == expected
    assert "already complete" in launched(other_base)


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        (["dataset.dataloader_type='external'"], "a loader that keeps its own position (Data)"),
        ([*MXFP8, "peft=LoRA"], "frozen FP8 parameters, which have no master weights"),
    ],
    ids=["loader", "model"],
)
def test_what_cannot_be_saved_trains_on_unless_the_run_has_state(
    pretrained, tmp_path, settings, named
):
    arguments = ["finetune", pretrained, "train.train_iters=4"]
    with attached(tmp_path, [*arguments, *settings], "--nproc-per-node=2", run_dir="new") as launch:
        assert launch.wait(TIMEOUT_S) == 0
    (warning,) = (line for line in launch.shown.splitlines() if UNPROTECTED in line)
    assert named in warning
    assert own(tmp_path, 4)

    arguments += ["checkpoint.load=None", "train.exit_interval=2"]
    with attached(tmp_path, arguments, "--nproc-per-node=2") as launch:
        finish(launch)
    with attached(tmp_path, [*arguments, *settings], "--nproc-per-node=2") as launch:
        assert launch.wait(TIMEOUT_S) == 2
    assert "this run has saved state, which Megatron-Bridge would not get" in launch.shown
    assert named in launch.shown
