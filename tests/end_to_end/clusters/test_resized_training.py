"""Real resizes keep the schedule on its course, and say what they have done to the updates."""

import itertools

import pytest
from elastic_job import sizes
from framework_runs import libraries_for
from launching import launched, rows, wait_for
from locations import SCRIPTS
from test_elastic import OPTIONS, node_down

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.recovery.injection.coordinator_hold import let_go

SOURCE = (SCRIPTS / "pytorch/sized_job.py").read_text()
BASE = 0.01


def elastic(folder, kind, *tokens, nodes="1:2", lost_at=18):
    (folder / f"slow-{nodes[-1]}").touch()
    tokens += (f"--local-nodes={nodes}", "launch.last_call_s=1", "launch.threads_per_rank=1")
    return launched(folder, SOURCE, *tokens, *OPTIONS, node_down(1, lost_at), arguments=[kind])


def updates(folder):
    """Rank 0's updates in their order, without those that a restart has repeated."""
    return list({row["step"]: row for row in rows(folder / "steps-0.jsonl")}.values())


def worlds(folder):
    return [world for world, _ in itertools.groupby(row["world"] for row in updates(folder))]


def require_one_decay(folder, launch, *, slope):
    """After its peak the rate falls to 0 by at most ``slope`` an update, and ends with the run."""
    rates = [row["lr"] for row in updates(folder)]
    for before, after in itertools.pairwise(rates[rates.index(max(rates)) :]):
        assert -slope <= before - after <= 2.5 * slope
    assert 0 < rates[-1] <= 2.5 * slope
    for complaint in ("the script changed", "has jumped", "will end"):
        assert complaint not in launch.shown
    assert not DurableStore(launch.run_dir / "checkpoints").pinned()


def require_whole_epochs(folder, epochs, samples):
    kept = {row["step"]: row["world"] for row in updates(folder)}
    used = [set() for _ in range(epochs)]
    for path in folder.glob("steps-*.jsonl"):
        for row in {row["step"]: row for row in rows(path)}.values():
            if kept.get(row["step"]) == row["world"] and row["epoch"] < epochs:
                used[row["epoch"]].update(row["samples"])
    assert used == [set(range(samples))] * epochs


@pytest.mark.end_to_end
def test_a_sessions_limit_and_schedule_follow_a_shrink(tmp_path):
    with elastic(tmp_path, "session", lost_at=8) as launch:
        assert launch.wait() == 0
        (effect,) = (event["data"] for event in launch.events("resize_effect"))
        step, rates = effect["step"], [row["lr"] for row in updates(tmp_path)]
        wanted = [1 - at / 48 for at in range(step)] + [1 - at / 96 for at in range(2 * step, 96)]
        assert rates == pytest.approx([BASE * factor for factor in wanted])
        assert (effect["lr_before"], effect["lr"]) == (rates[step], rates[step + 1])
        assert (
            f"after the resize from 2 to 1 ranks at step {step}, the global batch is 2 samples (was"
            f" 4); the learning rate is {rates[step + 1]:.4g} (was {rates[step]:.4g}); the run now "
            f"ends at step {96 - step}\n"
        ) in launch.shown
        assert launch.events("total_steps")[-1]["data"]["total_steps"] == 96 - step
        assert "Check: changed (the number of ranks)" in launch.shown
        require_one_decay(tmp_path, launch, slope=BASE / 48)
    require_whole_epochs(tmp_path, 4, 48)


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("kind", "samples", "accumulate"),
    [
        ("huggingface", 48, 1),
        ("huggingface", 107, 2),
        ("huggingface by length", 48, 1),
        ("lightning", 48, 1),
        ("lightning", 107, 2),
        ("accelerate", 48, 1),
    ],
)
def test_a_job_shrinks_grows_and_finishes_its_epochs(
    tmp_path, monkeypatch, warm_imports, kind, samples, accumulate
):
    for name, value in {"SAMPLES": samples, "ACCUMULATE": accumulate, "EPOCHS": 7}.items():
        monkeypatch.setenv(name, str(value))
    if kind.endswith(" by length"):  # its sampler shuffles with the global generator
        kind = kind.removesuffix(" by length")
        monkeypatch.setenv("BY_LENGTH", "1")
    (tmp_path / "slow-2").touch()
    attach = ["--attach"] * (kind != "accelerate")
    with (
        warm_imports(*libraries_for(kind)),
        elastic(tmp_path, kind, *attach, nodes="2:3", lost_at=11) as launch,
    ):
        wait_for(lambda: launch.events("resize_effect"), 200)
        let_go(launch.run_dir, 1)
        wait_for(lambda: worlds(tmp_path) == [3, 2, 3], 200)
        for path in tmp_path.glob("slow-*"):
            path.unlink()
        assert launch.wait(200) == 0
        effects = [event["data"] for event in launch.events("resize_effect")]
        batches = [(one["batch_before"], one["batch"]) for one in effects[-2:]]
        assert batches == [(6 * accumulate, 4 * accumulate), (4 * accumulate, 6 * accumulate)]
        require_one_decay(tmp_path, launch, slope=BASE / 50)
        assert not launch.events("unequal_draws")
        steps = len(updates(tmp_path))
        if kind == "huggingface":
            assert f"ended at step {steps} of {steps}" in launch.shown
    if kind == "accelerate":
        assert steps == 84
        require_whole_epochs(tmp_path, updates(tmp_path)[-1]["epoch"], samples)
    else:
        require_whole_epochs(tmp_path, 7, samples)


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("kind", "variables"),
    [
        ("huggingface", {}),
        ("huggingface", {"MAX_STEPS": "48"}),  # that needs more epochs than Trainer counts on
        ("huggingface", {"MAX_STEPS": "48", "STREAM": "1", "SAMPLES": "500"}),
        ("huggingface", {"DEEPSPEED": "1"}),
        ("lightning", {}),
    ],
)
def test_new_launches_on_other_sizes_continue(tmp_path, warm_imports, kind, variables):
    # The third launch is at the size of the second, whose end it has to keep.
    launches = (2, 9), (1, 14), (1, None)
    with warm_imports(*libraries_for(kind)):
        for nodes, until in launches:
            if until:
                (tmp_path / f"slow-{nodes}").touch()
            else:
                (tmp_path / f"slow-{nodes}").unlink()
            tokens = "--attach", f"--local-nodes={nodes}", "launch.threads_per_rank=1"
            with launched(tmp_path, SOURCE, *tokens, arguments=[kind], env=variables) as launch:
                if until:
                    wait_for(lambda until=until: len(updates(tmp_path)) >= until, 200)
                    launch.popen.terminate()
                assert launch.wait(200) == (75 if until else 0)
                assert "the script changed" not in launch.shown
        require_one_decay(tmp_path, launch, slope=BASE / 45)
    effects = (row for row in rows(launch.run_dir / "events.jsonl") if "batch_unit" in str(row))
    assert [0 < one["data"]["lr"] <= one["data"]["lr_before"] for one in effects] == [True]
    if "STREAM" in variables:
        on_one_rank = [row["samples"] for row in updates(tmp_path) if row["world"] == 1]
        assert on_one_rank == sorted(on_one_rank)
    if "MAX_STEPS" in variables:
        assert len(updates(tmp_path)) == 48
    else:
        require_whole_epochs(tmp_path, 4, 48)


@pytest.mark.end_to_end
def test_a_rate_from_the_epoch_and_the_batch_index_does_not_jump(tmp_path):
    with elastic(tmp_path, "by epoch") as launch:
        assert launch.wait() == 0
        require_one_decay(tmp_path, launch, slope=BASE / 48)


@pytest.mark.end_to_end
def test_the_batches_that_a_loop_accumulates_within_a_step_are_counted(tmp_path):
    with elastic(tmp_path, "own batches") as launch:
        assert launch.wait() == 0
        assert "the global batch is 4 batches (was 4)" in launch.shown


@pytest.mark.end_to_end
def test_a_jump_is_reported_and_its_checkpoint_outlives_retention(tmp_path):
    tokens = "notify.command=tee -a sent", "checkpoint.keep_last=1"
    with elastic(tmp_path, "jumps", *tokens, "checkpoint.every_steps=4") as launch:
        assert launch.wait() == 0
        (event,) = launch.events("rate_jump")
        step = event["data"]["step"]
        assert event["data"]["lr_before"] == pytest.approx(BASE * (1 - (step - 1) / 48))
        assert event["data"]["lr"] == pytest.approx(BASE * (1 - step / 96))
        assert "set launch.global_accumulation" in event["text"] in launch.shown
        assert f"the checkpoint of step {step} is pinned" in event["text"]
        assert step in [one.step for one in DurableStore(launch.run_dir / "checkpoints").versions()]
    assert (tmp_path / "sent").read_text().count('"kind":"rate_jump"') == 1


@pytest.mark.end_to_end
@pytest.mark.waits
@pytest.mark.parametrize(
    ("kind", "said"),
    [("zero", "the learning rate is 0 after the resize"), ("raises", "beyond the schedule")],
)
def test_certain_damage_fails_the_resize(tmp_path, kind, said):
    with elastic(tmp_path, kind, "--max-restarts=1") as launch:
        wait_for(lambda: "the job stays at 2 nodes" in launch.shown, 150)
        assert said in launch.shown.partition("the job stays at 2 nodes")[2]
        (tmp_path / "slow-2").unlink()
        let_go(launch.run_dir, 1)
        assert launch.wait() == 0
        assert sizes(tmp_path)[-2:] == [(2, 1), (1, 2)]
    assert [row["lr"] for row in updates(tmp_path)] == [BASE * (1 - at / 24) for at in range(24)]
