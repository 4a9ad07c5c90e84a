"""Megatron under ftrain ends with the bits of torchrun's run, and of its own resume."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from unittest import mock

import pytest
import torch
from launching import Launch
from locations import GPU_SCRIPTS
from resume_runs import DELAYS, TIMEOUT_S, until
from torch.distributed.checkpoint import FileSystemReader, TensorStorageMetadata, load

from ftrain.checkpoint.catalogue import catalogue
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.launch.cli.commands import main
from ftrain.launch.reporting.status import read_status

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore:torch.distributed is disabled"),
]

PRETRAIN, SESSION = (GPU_SCRIPTS / f"megatron_{n}_job.py" for n in ("pretrain", "session"))
# The stand-ins of docs/reference/support.md. These make Megatron's fused functions eager.
VARIABLES = {"TORCHDYNAMO_DISABLE": "1", "CUDA_DEVICE_MAX_CONNECTIONS": "1"}
SHORT_DELAYS = DELAYS | {"EMULATED_GPU_DELAY_S": "0.003"}  # a step has thousands of kernels
KERNELS = """--transformer-impl local --no-persist-layer-norm --no-gradient-accumulation-fusion
    --no-masked-softmax-fusion --no-rope-fusion --no-bias-swiglu-fusion"""
GPT = f"""{KERNELS} --num-layers 2 --hidden-size 16 --ffn-hidden-size 16 --num-attention-heads 2
    --seq-length 4 --max-position-embeddings 4 --tokenizer-type NullTokenizer --vocab-size 32
    --make-vocab-size-divisible-by 8 --swiglu --hidden-dropout 0.1 --attention-dropout 0.1 --bf16
    --use-distributed-optimizer --dist-ckpt-optim-fully-reshardable --lr 1e-2 --lr-warmup-iters 2
    --lr-decay-style cosine --min-lr 1e-3 --micro-batch-size 1 --global-batch-size 4
    --num-workers 0 --eval-iters 1 --eval-interval 4 --log-interval 1 --save own --load own
    --save-interval 100""".split()
EXPERTS = shlex.split("""--num-layers 4 --pipeline-model-parallel-size 2 --train-iters 12
    --num-layers-per-virtual-pipeline-stage 1 --num-experts 4 --expert-model-parallel-size 2
    --moe-layer-freq [0,1,0,1] --moe-token-dispatcher-type alltoall --disable-bias-linear
    --moe-router-enable-expert-bias --moe-router-score-function sigmoid --save-interval 4
    --overlap-grad-reduce --overlap-param-gather --exit-signal-handler""")
CASES = "overlapped", "fp16", "fp32", "unequal"
SHORT = ["--train-iters", "8", "--global-batch-size", "2"]
PIPELINE = [*SHORT, "--pipeline-model-parallel-size", "2"]
TENSOR = [*SHORT, "--tensor-model-parallel-size", "2"]


@pytest.fixture(scope="module", autouse=True)
def _warm(warm_imports):
    with mock.patch.dict(os.environ, VARIABLES), warm_imports("megatron_caches"):
        yield


def torchrun(folder, ranks, script, *arguments):
    """What it printed."""
    folder.mkdir(exist_ok=True)
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}"]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    with (
        (folder / "torchrun.log").open("w") as log,
        subprocess.Popen([*command, script, *arguments], cwd=folder, stdout=log, stderr=log) as one,
    ):
        try:
            assert one.wait(TIMEOUT_S) == 0, (folder / "torchrun.log").read_text()
        finally:
            one.terminate()
    return (folder / "torchrun.log").read_text()


def attached(folder, arguments, *tokens, **harness):
    """Diagnosis compares the replicas in every step, and must find no difference."""
    tokens = "--attach", "launch.threads_per_rank=1", "detection.digest_every_steps=1", *tokens
    tokens += ("recovery.keep=[Counting.count]",)
    return Launch(
        folder, *tokens, script=PRETRAIN, arguments=[*GPT, *arguments], env=SHORT_DELAYS, **harness
    )


def finish(launch, code=0):
    assert launch.wait(TIMEOUT_S) == code
    for complaint in ("carry over", "may differ", "is not saved", "not registered", "changed"):
        assert not [line for line in launch.messages if complaint in line]


def waiting(launch, step, rank):
    """The pid of the rank's agent, once the rank waits in this step."""
    path = launch.folder / f"wait-{step}-{rank}"
    return int(until(launch, lambda: path.exists() and path.read_text()))


def has_parity(launch, step):
    nodes = read_status(launch.run_dir).nodes
    return {rank.parity_step for node in nodes for rank in node.ranks} == {step}


def own(folder, step):
    """The tensors of Megatron's checkpoint: weights, master weights and optimizer state."""
    reader = FileSystemReader(folder / "own" / f"iter_{step:07d}")
    state = {
        key: torch.empty(one.size, dtype=one.properties.dtype)
        for key, one in reader.read_metadata().state_dict_metadata.items()
        if isinstance(one, TensorStorageMetadata)
    }
    load(state, storage_reader=reader, no_dist=True)
    assert "optimizer.state.exp_avg_sq.embedding.word_embeddings.weight" in state
    return listed(state)


def listed(tensors):
    return {key: one.tolist() for key, one in tensors.items()}


def metrics(*texts):
    """Each step's samples, learning rate, loss and gradient norm, and the validation losses."""
    steps = r"iteration +(\d+)/.*samples: +(\d+).*rate: (\S+).*lm loss: (\S+).*grad norm: (\S+)"
    losses = r"loss at iteration (\d+) ([a-z ]*)\| lm loss value: (\S+)"
    return {one for text in texts for kind in (steps, losses) for one in re.findall(kind, text)}


def rank_logs(launch):
    return "".join(path.read_text() for path in sorted(launch.run_dir.glob("logs/*/*/*/*.log")))


@pytest.fixture(scope="module")
def experts(tmp_path_factory):
    """Two interleaved stages on a node each, with data and expert parallelism inside them. A rank
    is killed, then a node, and then the job is stopped and launched again."""
    folder = tmp_path_factory.mktemp("experts")
    printed = torchrun(folder / "plain", 4, PRETRAIN, *GPT, *EXPERTS)
    (folder / "wait-10").touch()
    nodes = "--local-nodes=2", "--nproc-per-node=2"
    kill = "faults.schedule=[{kind:sigkill,at_step:5,rank:1}]"
    saving = "launch.stop_grace_s=120", "checkpoint.every_steps=100"  # none with Megatron's
    with attached(folder, EXPERTS, *nodes, kill, *saving) as first:
        agent = [waiting(first, 10, rank) for rank in range(4)][-1]
        until(first, lambda: has_parity(first, step=9))
        (folder / "wait-10-0").unlink()
        os.kill(agent, signal.SIGKILL)
        until(first, lambda: len(first.events("formation")) == 3)
        waiting(first, 10, 0)
        # A stop that comes before all nodes have reported their first step only ends the start.
        until(first, lambda: first.events("phase")[-1]["data"]["phase"] == "running")
        first.popen.terminate()
        until(first, lambda: "stopping" in first.shown)
        (folder / "wait-10").unlink()
        finish(first, 75)
    with attached(folder, EXPERTS, *nodes, settings=()) as second:
        finish(second)
    return folder, printed, first, second


@pytest.mark.end_to_end
@pytest.mark.gpus(4)
def test_experts_in_an_interleaved_pipeline_end_as_under_torchrun(experts):
    folder, printed, first, second = experts
    restores = [(one["restore"]["level"], one["check"]) for one in first.events("incident")]
    assert restores == [("memory", "exact"), ("parity", "exact")]
    assert [one["check"] for one in second.events("resume")] == ["exact"]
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
    export = "checkpoints", "export", "--to=torch", "--all", f"{folder}/run", f"{folder}/all.pt"
    assert main(export) == 0
    state = torch.load(folder / "all.pt", weights_only=True)
    found = listed(state["model"])
    assert any(name.endswith("router.expert_bias") for name in found)  # a buffer
    for name, values in state["optimizer"]["state"].items():
        values["param"] = values.pop("master")
        found |= listed({f"optimizer.state.{key}.{name}": one for key, one in values.items()})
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
    with attached(tmp_path, skipping, "--nproc-per-node=4", "numerics=skip") as launch:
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
    with attached(tmp_path, TENSOR, "--nproc-per-node=2", run_dir="old") as launch:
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
    assert re.match("SessionError: .* leave out --optimizer-cpu-offload", results["offloaded"])
    assert re.match(r"StateError: .*\(lr_decay_steps from 100 to 10\)", results["schedule"])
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
