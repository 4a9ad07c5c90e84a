"""Non-finite updates are found and attributed, and the numerical faults do what they say."""

import math
import subprocess
import sys
from contextlib import nullcontext
from importlib.util import find_spec
from pathlib import Path

import non_finite_job as job
import pytest
import torch
from forked_script import DEEPSPEED
from launching import launched, rows

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.monitoring.events import read_events

slow = pytest.mark.slow
needs_deepspeed = pytest.mark.skipif(find_spec("deepspeed") is None, reason="no deepspeed")
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
BAD_BATCH_AT = 9
NONE_SKIPPED = "snapshot.slots=8"  # however late the snapshot manager frees them


@pytest.fixture(autouse=True)
def _warm_deepspeed(request, warm_imports):
    with warm_imports(*DEEPSPEED) if "zero" in request.node.name else nullcontext():
        yield


def source(*arguments):
    return Path(job.__file__).read_text().replace("*sys.argv[1:]", f"*{arguments!r}")


def schedule(*faults):
    return f"faults.schedule=[{','.join(f'{{kind:{fault}}}' for fault in faults)}]"


def plain(spike_at=None, flip_at=None, skipped=None):
    """The weights of two ranks' training, computed with PyTorch in one process."""
    model = job.make_model()
    parameters = list(model.parameters())
    optimizer = torch.optim.SGD(parameters, job.LR, momentum=0.5)
    for step in (step for step in range(job.STEPS) if step != skipped):
        first, second = (
            torch.autograd.grad(job.loss_of(model, step, r), parameters) for r in (0, 1)
        )
        if step == flip_at:
            second[-1][second[-1].abs().argmax()] *= -1
        for parameter, one, other in zip(parameters, first, second, strict=True):
            parameter.grad = one / 2 + other / 2
        optimizer.param_groups[0]["lr"] = job.LR * 100 * 1.5 if step == spike_at else job.LR
        optimizer.step()
    return job.weights(parameters)


def seen_after_the_loop(folder):
    return [row["weights"] for rank in (0, 1) for row in rows(folder / f"weights.{rank}.jsonl")]


def failures(launch):
    incidents = launch.events("incident")
    return [f for incident in incidents for f in incident["failures"] if f["kind"] == "non_finite"]


@pytest.mark.end_to_end
@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_a_nan_gradient_is_traced_to_its_step_and_rank_and_leaves_no_trace(tmp_path, kind):
    """Only a step that follows a snapshot is known to have begun with sound weights."""
    last = job.STEPS - 1
    faults = schedule("nan_once,at_step:3,rank:1", f"nan_once,at_step:{last},rank:0")
    with launched(tmp_path, source(kind), "--nproc-per-node=2", NONE_SKIPPED, faults) as launch:
        assert launch.wait() == 0, launch.shown
        found = failures(launch)
        assert [(e["data"]["action"], e["data"]["step"]) for e in launch.events("numerics")] == [
            (action, step) for step in (3, last) for action in ("replay", "transient")
        ]
        (origin,) = (failure for failure in found if failure["origin"])
        assert "step 3 made the training state non-finite on rank 1" in origin["cause"]
        assert "batch 3 of epoch 0" in origin["cause"]
        assert f"step {last} or an earlier one made" in found[-1]["cause"]
        assert seen_after_the_loop(tmp_path) == [plain()] * 2


@pytest.mark.end_to_end
def test_between_snapshots_a_nan_is_found_at_once_and_its_step_is_replayed_or_skipped(tmp_path):
    faults = schedule("nan_once,at_step:2,rank:0", f"nan_batch,at_step:{BAD_BATCH_AT},rank:1")
    options = "--nproc-per-node=2", "snapshot.every_steps=7", "numerics=skip", faults
    with launched(tmp_path, source("ddp"), *options) as launch:
        assert launch.wait() == 0, launch.shown
        decisions = [e["data"] for e in launch.events("numerics")]
        assert [(one["action"], one["step"]) for one in decisions] == [
            *[("replay", 2), ("transient", 2)],
            *[("replay", BAD_BATCH_AT), ("skip", BAD_BATCH_AT)],
        ]
        assert seen_after_the_loop(tmp_path) == [plain(skipped=BAD_BATCH_AT)] * 2


@pytest.fixture(scope="module")
def plain_deepspeed(tmp_path_factory, warm_imports):
    """The weights of ZeRO stages 1 to 3 without the bad batch."""
    folder = tmp_path_factory.mktemp("deepspeed")
    command = [*TORCHRUN, job.__file__, "deepspeed", str(BAD_BATCH_AT)]
    with warm_imports(*DEEPSPEED):
        subprocess.run(command, cwd=folder, check=True, timeout=280)
    return dict(enumerate(seen_after_the_loop(folder)[:3], start=1))


@pytest.mark.end_to_end
@needs_deepspeed
@pytest.mark.parametrize("stage", [*(pytest.param(n, marks=pytest.mark.soak) for n in (1, 2)), 3])
def test_under_zero_nans_leave_no_trace_but_the_skipped_batch(tmp_path, plain_deepspeed, stage):
    """DeepSpeed drops a non-finite update by itself, so its batch is skipped by default."""
    faults = schedule(
        "nan_once,at_step:3,rank:0",
        "nan_on_node,at_step:6,node:1",
        f"nan_batch,at_step:{BAD_BATCH_AT},rank:1",
    )
    tokens = ["--local-nodes=2", "--spares=1", NONE_SKIPPED]
    tokens.append("numerics=default" if stage == 3 else "numerics=skip")
    with launched(tmp_path, source(f"zero{stage}"), *tokens, faults) as launch:
        assert launch.wait(280) == 0, launch.shown
        decisions = [e["data"] for e in launch.events("numerics")]
        assert [(one["action"], one["step"], one["rank"]) for one in decisions] == [
            *[("replay", 3, 0), ("transient", 3, 0)],
            *[("replay", 6, 1), ("spare", 6, 1), ("node", 6, 1)],
            *[("replay", BAD_BATCH_AT, 1), ("skip", BAD_BATCH_AT, 1)],
        ]
        assert seen_after_the_loop(tmp_path) == [plain_deepspeed[stage]] * 2


@pytest.mark.end_to_end
def test_no_rank_leaves_the_loop_while_another_has_a_nan_shard(tmp_path):
    with launched(tmp_path, source("fsdp2", "last"), "--nproc-per-node", "2") as launch:
        assert launch.wait() == 0, launch.shown
        assert {(f["step"], f["origin"]) for f in failures(launch)} == {(job.STEPS - 1, False)}
        assert seen_after_the_loop(tmp_path) == [plain()] * 2


@pytest.mark.end_to_end
@pytest.mark.parametrize("option", ["guard", "break"])
def test_a_script_that_gives_up_on_nan_weights_is_rolled_back_too(tmp_path, option):
    options = ("--nproc-per-node", "2", schedule("nan_once,at_step:4,rank:1"))
    with launched(tmp_path, source("ddp", option), *options) as launch:
        assert launch.wait() == 0, launch.shown
        assert {failure["step"] for failure in failures(launch)} == {4}
        assert rows(tmp_path / "weights.0.jsonl")[-1]["weights"] == plain()


@pytest.mark.end_to_end
@pytest.mark.parametrize("kind", ["ddp", "fsdp2", pytest.param("zero2", marks=needs_deepspeed)])
def test_a_flipped_gradient_and_a_spike_change_the_update_as_documented(tmp_path, kind):
    faults = schedule("gradient_flip,at_step:3,rank:1", "spike,at_step:9,factor:1.5")
    with launched(
        tmp_path, source(kind), "--nproc-per-node", "2", "numerics=off", faults
    ) as launch:
        assert launch.wait() == 0, launch.shown
        assert seen_after_the_loop(tmp_path) == [plain(spike_at=9, flip_at=3)] * 2
        begun = [e for e in read_events(launch.run_dir / "faults.jsonl") if "config" in e]
        assert {(e["fault"], e["step"]) for e in begun} == {("gradient_flip", 3), ("spike", 9)}


@pytest.mark.end_to_end
def test_numerics_off_saves_whatever_training_produces(tmp_path):
    options = ("--nproc-per-node", "2", "numerics=off", schedule("nan_batch,at_step:4"))
    with launched(tmp_path, source("ddp"), *options) as launch:
        assert launch.wait() == 0, launch.shown
        assert not failures(launch)
    assert all(map(math.isnan, seen_after_the_loop(tmp_path)[0]))
    assert DurableStore(launch.run_dir / "checkpoints").survey().versions[0].step == job.STEPS


@pytest.mark.end_to_end
def test_under_torchrun_all_ranks_raise_and_the_earlier_checkpoints_stay(tmp_path):
    command = [*TORCHRUN, "--monitor-interval=2", job.__file__, "fsdp2", "standalone"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 1
    assert "non-finite on rank 0: the values are in rank 1's part" in done.stderr
    assert "non-finite on rank 1: model/0.weight has NaN values" in done.stderr
    (directory,) = tmp_path.glob("**/checkpoints")
    assert [version.step for version in DurableStore(directory).survey().versions] == [6, 4]
    assert not seen_after_the_loop(tmp_path)


@pytest.mark.end_to_end
def test_preset_core_finds_a_nan_at_the_next_snapshot_and_replays_or_skips_its_step(tmp_path):
    faults = schedule("nan_once,at_step:2,rank:0", f"nan_batch,at_step:{BAD_BATCH_AT},rank:1")
    options = "--nproc-per-node=2", "snapshot.every_steps=7", "numerics=skip", faults
    with launched(tmp_path, source("ddp"), "preset=core", *options) as launch:
        assert launch.wait() == 0, launch.shown
        decisions = [(e["data"]["action"], e["data"]["step"]) for e in launch.events("numerics")]
        assert [action for action, _ in decisions].count("transient") == 1
        assert decisions[-1] == ("skip", BAD_BATCH_AT)
        assert seen_after_the_loop(tmp_path) == [plain(skipped=BAD_BATCH_AT)] * 2
