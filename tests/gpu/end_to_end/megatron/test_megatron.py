"""Megatron under ftrain ends with the bits of torchrun's run, and of its own resume."""

import json
import re
import shlex
import shutil

import pytest
from launching import Launch
from megatron_runs import (
    GPT,
    PRETRAIN,
    SESSION,
    as_own,
    attached,
    exported,
    finish,
    kill_in,
    metrics,
    own,
    rank_logs,
    stop_in,
    torchrun,
)
from resume_runs import TIMEOUT_S

from ftrain.checkpoint.catalogue import catalogue
from ftrain.checkpoint.storage.durable import DurableStore

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore:torch.distributed is disabled"),
]

EXPERTS = shlex.split("""--num-layers 4 --pipeline-model-parallel-size 2 --train-iters 12
    --num-layers-per-virtual-pipeline-stage 1 --num-experts 4 --expert-model-parallel-size 2
    --moe-layer-freq [0,1,0,1] --moe-token-dispatcher-type alltoall --disable-bias-linear
    --moe-router-enable-expert-bias --moe-router-score-function sigmoid --save-interval 4
    --overlap-grad-reduce --overlap-param-gather --exit-signal-handler""")
CASES = "overlapped", "fp16", "fp32", "unequal"
SETTINGS = "remainders", "scaled", "offload", "half", "half in fp32", "fp8", "mxfp8"
SHORT = ["--train-iters", "8", "--global-batch-size", "2"]
PIPELINE = [*SHORT, "--pipeline-model-parallel-size", "2"]
TENSOR = [*SHORT, "--tensor-model-parallel-size", "2"]


@pytest.fixture(scope="module")
def experts(tmp_path_factory):
    """Two interleaved stages on a node each, with data and expert parallelism inside them. A rank
    is killed, then a node, and then the job is stopped and launched again."""
    folder = tmp_path_factory.mktemp("experts")
    printed = torchrun(folder / "plain", 4, PRETRAIN, *GPT, *EXPERTS)
    (folder / "wait-10").touch()
    nodes = "--local-nodes=2", "--share-gpu", "--nproc-per-node=2"
    kill = "faults.schedule=[{kind:sigkill,at_step:5,rank:1}]"
    saving = "launch.stop_grace_s=120", "checkpoint.every_steps=100"  # none with Megatron's
    with attached(folder, EXPERTS, *nodes, kill, *saving) as first:
        kill_in(first, 10, "agent", ranks=4, saved_step=9)
        stop_in(first, 10)
    with attached(folder, EXPERTS, *nodes, settings=()) as second:
        finish(second)
    return folder, printed, first, second


@pytest.mark.end_to_end
@pytest.mark.gpus(4)
def test_experts_in_an_interleaved_pipeline_end_as_under_torchrun(experts):
    folder, printed, first, second = experts
    restores = [(one["restore"]["level"], one["check"]) for one in first.events("incident")]
    assert restores == [("memory", "exact"), ("parity", "exact")]
    assert [one["check"] for one in second.events("resume")] == ["restored"]
    for step in (4, 8, 12):
        assert own(folder, step) == own(folder / "plain", step)
    assert metrics(rank_logs(second)) == metrics(printed)
    assert len(metrics(printed)) == 12 + 3 + 2  # with the final validation and test
    assert "loading distributed checkpoint" not in rank_logs(second)  # ftrain's state wins


@pytest.mark.end_to_end
@pytest.mark.gpus(4)
def test_a_stop_writes_megatrons_checkpoint_if_its_signal_handler_is_on(experts):
    folder, _, first, _ = experts
    stopped = first.events("published")[0]["version"]["step"]
    assert 8 < stopped < 12
    assert own(folder, stopped)


@pytest.mark.end_to_end
@pytest.mark.gpus(4)
def test_callbacks_continue_and_only_a_new_launch_resets_the_exit_duration(experts):
    *_, first, second = experts
    assert "counted 12 and 12" in second.shown
    starts, (later,) = (re.findall(r"started at (\S+)", one.shown) for one in (first, second))
    assert starts == [starts[0]] * 3
    assert later != starts[0]


@pytest.mark.end_to_end
@pytest.mark.gpus(4)
def test_an_export_has_the_whole_tensors_of_megatrons_checkpoint(experts):
    folder, *_ = experts
    found = as_own(exported(folder, "--all"))
    assert any(name.endswith("router.expert_bias") for name in found)  # a buffer
    assert found == own(folder / "plain", 12)


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
def test_preset_core_ends_as_under_torchrun(tmp_path):
    printed = torchrun(tmp_path / "plain", 2, PRETRAIN, *GPT, *TENSOR)
    kill = "faults.schedule=[{kind:sigkill,at_step:5,rank:1}]"
    with attached(tmp_path, TENSOR, "--nproc-per-node=2", "preset=core", kill) as launch:
        finish(launch)
    (incident,) = launch.events("incident")
    assert (incident["restore"]["level"], incident["check"]) == ("memory", "unchecked")
    assert own(tmp_path, 8) == own(tmp_path / "plain", 8)
    assert metrics(rank_logs(launch)) == metrics(printed)
    assert "counted 8 and 8" in launch.shown  # by recovery.keep


@pytest.fixture(scope="module")
def paused(tmp_path_factory):
    """A pipeline of two ranks that has left at Megatron's exit interval, between two snapshots."""
    folder = tmp_path_factory.mktemp("paused")
    with attached(folder, [*PIPELINE, "--exit-interval", "2"], "--nproc-per-node=2") as launch:
        finish(launch)
    assert [event["version"]["step"] for event in launch.events("published")] == [2]
    return folder


@pytest.mark.end_to_end
@pytest.mark.gpus(4)
def test_more_data_parallel_ranks_continue_as_from_megatrons_checkpoint(paused, tmp_path):
    """Both skip iteration 3. ftrain finds a NaN in the sixth, which the reference skips too."""
    skipping = [*PIPELINE, "--iterations-to-skip", "3"]
    shutil.copytree(paused / "own", tmp_path / "plain" / "own")
    for stage in (0, 1):
        shutil.copy(paused / f"written-{stage}.pt", tmp_path / "plain" / f"given-{stage}.pt")
    torchrun(tmp_path / "plain", 4, PRETRAIN, *GPT, *skipping, "6")
    shutil.copytree(paused / "run" / "checkpoints", tmp_path / "run" / "checkpoints")
    shutil.copytree(tmp_path / "plain" / "own", tmp_path / "own")
    shutil.rmtree(tmp_path / "own" / "iter_0000008")  # so that the one compared is not this copy
    (tmp_path / "nan-5").touch()
    with attached(
        tmp_path, skipping, "--continue", "--nproc-per-node=4", "numerics=skip"
    ) as launch:
        assert launch.wait(TIMEOUT_S) == 0
    assert launch.shown.count("iteration 8, but this run continues from its own step 2") == 1
    assert own(tmp_path, 8) == own(tmp_path / "plain", 8)
    assert "rejected step 5: found NaN in local forward loss" in launch.shown
    assert [one["data"]["action"] for one in launch.events("numerics")] == ["replay", "skip"]


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
def test_tensor_parallelism_is_refused_and_then_starts_from_megatrons_checkpoint(paused, tmp_path):
    shutil.copytree(paused / "run" / "checkpoints", tmp_path / "old" / "checkpoints")
    with attached(tmp_path, [*SHORT, "--skip-train"], run_dir="old") as launch:
        assert launch.wait(TIMEOUT_S) == 2
    assert "with --skip-train, Megatron would use its own checkpoint" in launch.shown
    with attached(tmp_path, TENSOR, "--continue", "--nproc-per-node=2", run_dir="old") as launch:
        assert launch.wait(TIMEOUT_S) == 2
    assert "the tensor-parallel size is 2 here and 1 in the saved run" in launch.shown
    assert "--load DIR and a new --run-dir" in launch.shown
    assert not metrics(rank_logs(launch))

    for folder in (tmp_path, tmp_path / "plain"):
        shutil.copytree(paused / "own", folder / "own")
    torchrun(tmp_path / "plain", 2, PRETRAIN, *GPT, *TENSOR)
    kill = "faults.schedule=[{kind:sigkill,at_step:5,rank:1}]"
    with attached(tmp_path, TENSOR, "--nproc-per-node=2", kill) as launch:
        finish(launch)
    assert [one["check"] for one in launch.events("incident")] == ["exact"]
    assert own(tmp_path, 8) == own(tmp_path / "plain", 8)

    shutil.rmtree(tmp_path / "own")  # as if a failure had interrupted the final checkpoint
    with attached(tmp_path, TENSOR, "--nproc-per-node=2") as launch:
        finish(launch)
    assert own(tmp_path, 8) == own(tmp_path / "plain", 8)


def iterations(text):
    return [int(one) for one in re.findall(r"iteration +(\d+)/", text)]


@pytest.mark.end_to_end
def test_the_exit_for_another_batch_size_is_kept_through_a_failure(tmp_path):
    base = " ".join(GPT).replace(" --global-batch-size 4", "")
    arguments = ["--train-iters", "6", "--step-batch-size-schedule", "0:1 16:2"]
    for _ in range(2):
        torchrun(tmp_path / "plain", 1, PRETRAIN, *base.split(), *arguments)
    (tmp_path / "die-at-exit").touch()
    with attached(tmp_path, arguments, base=base.split()) as launch:
        finish(launch)
    assert len(launch.events("incident")) == 1
    assert iterations(rank_logs(launch)) == [1, 2, 3, 4]
    with attached(tmp_path, arguments, base=base.split()) as launch:
        finish(launch)
    assert own(tmp_path, 6) == own(tmp_path / "plain", 6)


@pytest.mark.end_to_end
def test_what_the_load_is_told_is_refused_or_followed(tmp_path):
    """The run is at iteration 4. Megatron has checkpoints of 2 and 4, and is sent back to 2."""
    arguments = [*SHORT, "--save-interval", "2", "--exit-interval", "4"]

    def launched(*further, flags=(), code=0):
        with attached(tmp_path, [*arguments, *further], *flags) as launch:
            assert launch.wait(TIMEOUT_S) == code
        return launch.shown

    launched()
    shown = launched("--no-load-optim", flags=["--continue"], code=2)
    assert "continuing would ignore what the trainer is told to load" in shown
    assert "--no-load-optim" in shown.partition("It differs from")[2].splitlines()[0]

    shutil.copy(
        tmp_path / "own/iter_0000002/train_state.pt", tmp_path / "own/latest_train_state.pt"
    )
    (tmp_path / "own/latest_checkpointed_iteration.txt").write_text("2")
    shutil.rmtree(tmp_path / "own/iter_0000004")
    shutil.copytree(tmp_path / "own", tmp_path / "plain/own")
    skipping = "--iterations-to-skip", "3"
    torchrun(tmp_path / "plain", 1, PRETRAIN, *GPT, *arguments, *skipping)
    shown = launched(*skipping)
    assert "starts a new run from the trainer's own checkpoint" in shown
    assert "is kept, unfinished at step 4" in shown
    assert own(tmp_path, 4) == own(tmp_path / "plain", 4)
    assert "resumes at step 4" in launched(*skipping)


@pytest.fixture(scope="module")
def cases(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cases")
    printed = torchrun(folder, 2, SESSION, "cases")
    results = [json.loads((folder / f"cases-{rank}.json").read_text()) for rank in (0, 1)]
    return folder, printed, results


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
@pytest.mark.parametrize("case", CASES)
def test_a_session_resumes_exactly(cases, case):
    for results in cases[-1]:
        assert results[case]["first"] == 3
        assert results[case]["found"] == results[case]["expected"]
    assert results["fp16"]["found"][-1] < 2**19  # updates have overflowed
    assert cases[1].count("learning has") == cases[1].count("learning has stopped at step 12") == 1


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
@pytest.mark.parametrize("setting", SETTINGS)
def test_the_optimizers_kernels_get_the_restored_state(cases, setting):
    """From step 1, from step 0, and from step 0 into objects that have trained since."""
    for results in cases[-1]:
        expected, *found = results["settings"][setting]
        assert found == [expected] * 3


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
def test_the_check_names_fp8_parameters_that_are_cast_differently(cases):
    _, printed, results = cases
    for one in results:
        assert "the FP8 parameters as cast from the master weights" in one["other cast"]
    assert "FP8 parameters as cast" not in printed


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
def test_offloaded_state_is_allocated_and_in_the_snapshot_before_the_memory_plan(cases):
    for results in cases[-1]:
        assert results["host bytes"] == {"saved": 12, "gradients": 4}  # for each element


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
def test_only_true_replicas_are_compared_and_stored_once(cases):
    folder, printed, results = cases
    digests = {case: [one[case]["digest"] for one in results] for case in CASES}
    assert digests["overlapped"] == digests["unequal"] == [None, None]
    assert digests["fp16"][0] == digests["fp16"][1] is not None
    assert printed.count("DDP's parameters differ between the ranks") == 1
    for case, copies in zip(CASES, (1, 1, 1, 2), strict=True):
        store = DurableStore(folder / case / "checkpoints")
        with store.opened(store.survey().versions[0]) as files:
            stored = sum(part.nbytes for one in catalogue(files) for part in one.segments)
        weights = len(results[0][case]["found"][0])
        assert stored == copies * weights * (12 if case == "fp32" else 14)


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
def test_a_session_refuses_what_it_would_not_save_and_follows_a_new_schedule(cases):
    results = cases[-1][0]
    assert re.match("SessionError: .* pass what get_megatron_optimizer", results["inner"])
    assert re.match("UnsupportedError: .* frozen FP8 parameters", results["frozen"])
    assert re.match("UnsupportedError: .* as with delayed scaling", results["delayed"])
    assert re.match(
        "LaunchRefusedError: .*\n.* was offloaded to the CPU in the saved", results["not offloaded"]
    )
    assert re.match("RestoreLimitError: .* a scale for each rank's slice", results["other slices"])
    assert re.match(
        r"LaunchRefusedError: .*\n.*\(lr_decay_steps from 100 to 10\)", results["schedule"]
    )
    assert results["rates"][0] == results["rates"][1]


@pytest.mark.end_to_end
def test_the_check_names_the_rng_tracker_when_it_is_left_out(tmp_path):
    kill = "faults.schedule=[{kind:sigkill,at_step:5,rank:0}]"
    options = {"script": SESSION, "arguments": ["tracker_left_out"], "checks": "differs"}
    options["cannot_restart"] = True  # the warning about FP8 state under Megatron and torch 2.16
    with Launch(tmp_path, "launch.threads_per_rank=1", kill, **options) as launch:
        assert launch.wait(TIMEOUT_S) == 0
    (incident,) = launch.events("incident")
    assert "_CUDA_RNG_STATE_TRACKER" in incident["check_reason"]
