"""Non-finite updates and bad batches under Trainer, Lightning and Accelerate.

An epoch has 13 batches, in 6 updates of two and a short one.  A batch has 2 samples on each rank.
"""

import re

import pytest
import safetensors.torch
import torch
from framework_runs import (
    actions,
    assert_same_but,
    libraries_for,
    plain,
    roll_back,
    samples,
    with_bad_batches,
)
from launching import rows

TRAINER, LIGHTNING = "huggingface_job.py", "lightning_job.py"
SKIP = "numerics=skip"
TRAINERS_LOG = ("log", "loss")  # in which the reference counts a step that it leaves out as 0

pytestmark = pytest.mark.end_to_end


@pytest.fixture(autouse=True)
def _warm(request, warm_imports):
    with warm_imports(*libraries_for(request.node.name)):
        yield


def all_finite(tensors):
    return all(tensor.isfinite().all() for tensor in tensors.values())


def lost(decisions):
    return {one["step"]: one["samples_lost"] for one in decisions if one["action"] == "skip"}


def test_trainer_stops_before_it_saves_bad_weights_and_then_skips(tmp_path):
    run, options = tmp_path / "ftrain", {"arguments": {"save_total_limit": 1}}
    faults = [("nan_once", 2), ("nan_batch", 9)]  # Trainer would save checkpoint-10 next
    decisions, shown = with_bad_batches(run, TRAINER, faults=faults, code=1, **options)
    assert actions(decisions) == [("replay", 2), ("transient", 2), ("replay", 9), ("stop", 9)]
    assert "the 2 batches up to batch 5 of epoch 1" in shown
    (saved,) = (run / "output").glob("checkpoint-*")
    assert saved.name == "checkpoint-5"
    assert all_finite(safetensors.torch.load_file(saved / "model.safetensors"))

    roll_back(run, 9, "9:15")  # across the end of an epoch, and two evaluations
    options["kills"] = [["accumulation", 15]]
    decisions, _ = with_bad_batches(run, TRAINER, SKIP, faults=[("nan_batch", 20)], **options)
    assert lost(decisions) == {20: 4}
    expected = plain(tmp_path / "plain", TRAINER, left_out=[*range(9, 15), 20], **options)
    found = assert_same_but(run, expected, *TRAINERS_LOG)
    assert found["steps"] == 21
    losses = {entry["step"]: entry["loss"] for entry in found["log"] if "loss" in entry}
    assert list(losses) == [3, 6, 9, 18, 21]
    diluted = [entry["loss"] for entry in expected[1]["log"] if "loss" in entry][-1]
    assert losses[21] == pytest.approx(diluted * 3 / 2)


@pytest.mark.parametrize(
    "options",
    [
        {"overflows": [1, 4], "stream": True, "arguments": {"max_steps": 10}},
        pytest.param(
            {"zero": 2, "arguments": {"max_steps": 10, "save_strategy": "no"}},
            marks=pytest.mark.soak,
        ),
    ],
    ids=["loss scaling on a stream", "ZeRO-2"],
)
def test_trainer_skips_a_batch_that_raises(tmp_path, options):
    run, raises = tmp_path / "ftrain", [["accumulation", 6]]
    decisions, _ = with_bad_batches(run, TRAINER, SKIP, raises=raises, checks=None, **options)
    assert actions(decisions) == [("replay", 6), ("skip", 6)]
    expected = plain(tmp_path / "plain", TRAINER, left_out=[6], **options)
    found = assert_same_but(run, expected, *TRAINERS_LOG)
    assert found["loss"] == pytest.approx(expected[1]["loss"] * 10 / 9)
    assert "overflows" not in options or found["scale"] == 1024 / 4


def test_trainer_is_rewound_past_the_batches_of_a_lasting_spike(tmp_path):
    run, script = tmp_path / "ftrain", "huggingface_spike_job.py"
    kills = [["training_step", 80]]
    (rewind,), _ = with_bad_batches(run, script, "numerics=rewind", kills=kills)
    assert (rewind["action"], rewind["step"], rewind["samples_lost"]) == ("rewind", 50, 30 * 32)
    assert (run / "reached-training_step-80").exists()
    expected = plain(tmp_path / "plain", script, left_out=list(range(40, 70)))
    assert assert_same_but(run, expected)["steps"] == 100
    assert set(samples(tmp_path / "plain")) == {*range(40 * 32), *range(70 * 32, 100 * 32)}


def test_lightning_stops_before_it_saves_bad_weights_and_then_skips(tmp_path):
    run, options = tmp_path / "ftrain", {"saving": {"save_on_exception": True}}
    faults = [("nan_once", 2), ("nan_batch", 13)]  # validation and ModelCheckpoint would follow
    decisions, _ = with_bad_batches(run, LIGHTNING, faults=faults, code=1, **options)
    assert actions(decisions) == [("replay", 2), ("transient", 2), ("replay", 13), ("stop", 13)]
    saved = list(run.glob("logs/**/*.ckpt"))
    assert saved
    for path in saved:
        assert all_finite(torch.load(path, weights_only=True)["state_dict"])

    roll_back(run, 13, "13:16")
    options = {"kills": [["batch", 25]], "checks": None}  # the first after those steps
    decisions, _ = with_bad_batches(run, LIGHTNING, SKIP, faults=[("nan_batch", 18)], **options)
    assert lost(decisions) == {18: 8}
    expected = plain(tmp_path / "plain", LIGHTNING, left_out=[13, 14, 15, 18])
    assert assert_same_but(run, expected, "steps")["steps"] == 21


@pytest.mark.parametrize(
    ("options", "step", "steps"),
    [
        ({"scaler": True, "one_cycle": True, "arguments": {"max_epochs": 1}}, 4, 7),
        ({"manual": True, "stream": True, "arguments": {"max_epochs": 1}}, 9, 24),
    ],
    ids=["loss scaling", "manual optimization on a stream"],
)
def test_lightning_skips_a_batch_that_raises(tmp_path, options, step, steps):
    run = tmp_path / "ftrain"
    decisions, _ = with_bad_batches(
        run, LIGHTNING, SKIP, raises=[["step", step]], checks=None, **options
    )
    assert actions(decisions) == [("replay", step), ("skip", step)]
    expected = plain(tmp_path / "plain", LIGHTNING, left_out=[step], **options)
    found = assert_same_but(run, expected, "steps")
    assert found["steps"] == steps
    assert "scaler" not in options or found["scale"] < 2.0**24


def last_line(shown):
    return shown.strip().splitlines()[-1]


def assert_left_out_with_its_steps(folder, sample, script, decisions, *keys, **options):
    """The run equals a reference without the steps that it has skipped, which are the sample's."""
    skipped = lost(decisions)
    assert len(skipped) == 3  # epochs
    assert set(skipped.values()) <= {8, 4}
    expected = plain(folder / "plain", script, left_out=list(skipped), **options)
    assert sample not in samples(folder / "plain")
    assert len(samples(folder / "plain")) == 3 * 52 - sum(skipped.values())
    assert_same_but(folder / "ftrain", expected, *keys)


def test_trainer_names_a_corrupt_sample_and_then_skips_it(tmp_path):
    """The model counts its labels, and Trainer the tokens, each with a collective."""
    arguments = {"dataloader_num_workers": 1, "include_num_input_tokens_seen": "all"}
    run, options = tmp_path / "ftrain", {"unloadable": [31], "arguments": arguments}
    _, shown = with_bad_batches(run, TRAINER, "--max-restarts=0", code=1, **options)
    assert "ValueError: the file is truncated" in last_line(shown)
    assert "the sample at index 31 of Rows: repair the data, or launch with numerics=skip" in shown
    decisions, shown = with_bad_batches(run, TRAINER, SKIP, **options)
    assert shown.count("can't load the sample at index 31 of Rows") == 3
    assert "could not reproduce" not in shown
    assert "number of tokens seen" not in shown
    assert_left_out_with_its_steps(tmp_path, 31, TRAINER, decisions, *TRAINERS_LOG, **options)


@pytest.mark.parametrize("loader", [{}, {"num_workers": 1, "persistent_workers": True}], ids=str)
def test_lightning_names_a_corrupt_sample_and_then_skips_it(tmp_path, loader):
    run, options = tmp_path / "ftrain", {"unloadable": [31], "loader": loader}
    _, shown = with_bad_batches(run, LIGHTNING, "--max-restarts=0", code=1, **options)
    assert "index 31 of Rows: repair the data, or launch with numerics=skip" in last_line(shown)
    decisions, shown = with_bad_batches(run, LIGHTNING, SKIP, **options)
    assert "could not reproduce" not in shown
    assert_left_out_with_its_steps(tmp_path, 31, LIGHTNING, decisions, "steps", **options)


def trainer_batches(size):
    arguments = {"per_device_train_batch_size": size, "gradient_accumulation_steps": 4 // size}
    return {"long": {"sample": 3, "batch_max": 1}, "arguments": arguments}


def lightning_batches(size):
    arguments = {"accumulate_grad_batches": 4 // size}
    return {"long": {"sample": 31, "batch_max": 2}, "batch": size, "arguments": arguments}


@pytest.mark.parametrize(
    ("script", "whole", "halved"),
    [
        (TRAINER, trainer_batches(2), trainer_batches(1)),
        (LIGHTNING, lightning_batches(4), lightning_batches(2)),
    ],
    ids=["trainer", "lightning"],
)
def test_half_the_batch_continues_a_run_that_lacked_gpu_memory(tmp_path, script, whole, halved):
    _, shown = with_bad_batches(tmp_path, script, "--max-restarts=0", code=1, **whole)
    assert "halve the batch size and double the gradient accumulation" in last_line(shown)
    assert "launch with numerics=skip" in last_line(shown)
    saved = int(re.search(r"step (\d+) is saved", last_line(shown))[1])
    assert saved > 0
    paths = list(tmp_path.glob("samples*.jsonl"))
    kept = [one for path in paths for r in rows(path) if r["step"] < saved for one in r["samples"]]
    for path in paths:
        path.unlink()
    _, shown = with_bad_batches(tmp_path, script, **halved)
    assert f"resumes at step {saved} " in shown
    assert sorted(kept + samples(tmp_path)) == sorted([*range(52)] * 3)


def test_an_accelerate_loop_skips_whole_updates(tmp_path):
    run, faults = tmp_path / "ftrain", [("nan_batch", 4), ("nan_batch", 12)]
    decisions, _ = with_bad_batches(run, "accelerate_job.py", SKIP, faults=faults)
    assert lost(decisions) == {5: 8, 12: 4}
    assert_same_but(run, plain(tmp_path / "plain", "accelerate_job.py", left_out=[4, 5, 12]))
