"""``ftrain.attach`` on Hugging Face's Trainer, compared with the same script without ftrain."""

import re
import shutil
from pathlib import Path

import pytest
from framework_runs import (
    FRAMEWORKS,
    TRAINED,
    as_a_user,
    killed,
    most_loads,
    plain,
    preempted,
    samples,
)
from launch_checks import EXACT_IF_ENDED, EXACT_IF_REPEATED
from launching import rows

JOB = "huggingface_job.py"
# An epoch has 7 steps.  Steps 5, 10, 15 and 20 evaluate and save, and begin with a snapshot.
# These kills go back to the start of an epoch, and to its middle.
TO_EDGE, TO_MIDDLE = ["accumulation", 8], ["epoch_end", 2]


@pytest.fixture(scope="module", autouse=True)
def _warm(warm_imports):
    with warm_imports(*FRAMEWORKS):
        yield


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    return plain(folder, JOB, arguments={"save_total_limit": None}), folder


@pytest.mark.end_to_end
def test_kills_change_nothing(tmp_path, reference):
    expected = reference[0]
    assert expected[0]["steps"] == 21
    kills = [TO_EDGE, TO_MIDDLE]
    assert killed(tmp_path / "killed", JOB, kills) == expected
    assert most_loads(tmp_path / "killed") <= 12  # no resume loads the epoch again


@pytest.mark.end_to_end
def test_kills_change_nothing_under_preset_core(tmp_path, reference):
    kills = [TO_EDGE, TO_MIDDLE]
    assert killed(tmp_path, JOB, kills, "preset=core", checks="unchecked") == reference[0]


@pytest.mark.end_to_end
@pytest.mark.parametrize(("first", "second"), [("core", "default"), ("default", "core")])
def test_a_run_moves_between_the_presets(tmp_path, reference, first, second):
    preempted(tmp_path, JOB, [], ["accumulation", 11], f"preset={first}")
    for preset in (second, first):  # the last launch finds the run complete
        assert killed(tmp_path, JOB, [], f"preset={preset}") == reference[0]
    choices = [one for one in rows(tmp_path / "run/events.jsonl") if one["kind"] == "choice"]
    assert [one["data"]["outcome"] for one in choices] == ["continued", "restored"]
    assert not [one["text"] for one in choices if "although" in one["text"]]


@pytest.mark.end_to_end
def test_a_surviving_trainer_goes_on_and_its_callbacks_see_no_discarded_step(tmp_path, reference):
    """Saving step 5 changes the model's config, and step 18 logs.  No evaluation is discarded, so
    the kill there leads to a restart."""
    drain = ["accumulation", 10]
    kills = [["accumulation", 6], drain, ["accumulation", 17], ["evaluating", 20]]
    tokens = "--nproc-per-node=1", "--local-nodes=2", "--spares=1", "launch.stop_grace_s=600"
    tokens += "recovery.in_place=true", "launch.drain=true", "detection.node_failures_max=0"
    checks = ["exact", "restored", "exact", "restored"]  # the evaluation's step has not ended
    options = {"in_place": True, "drain": drain, "warm": kills[:2], "checks": checks}
    assert killed(tmp_path, JOB, kills, *tokens, "snapshot.slots=8", **options) == reference[0]
    incidents = [one for one in rows(tmp_path / "run/events.jsonl") if one["kind"] == "incident"]
    assert [one["new_ranks"] for one in incidents] == [[1], [1], [1], []]
    warm, ranks = (
        set(re.findall(r"process \d+", "".join(map(Path.read_text, tmp_path.glob(logs)))))
        for logs in ("run/logs/*/*/1/warm-up-*/stdout.log", "run/logs/*/*/1/**/stdout.log")
    )
    assert len(ranks - warm) == 3  # the first process, and those after the last two kills
    logged, true = (rows(folder / "logged0.jsonl") for folder in (tmp_path, reference[1]))
    assert all(row in true for row in logged)


@pytest.mark.end_to_end
def test_a_drain_saves_the_trainers_step_without_recovery_in_place(tmp_path, reference):
    drain = ["accumulation", 10]
    tokens = "--nproc-per-node=1", "--local-nodes=2", "--spares=1", "launch.stop_grace_s=600"
    tokens += "launch.drain=true", "snapshot.every_steps=1000"
    assert killed(tmp_path, JOB, [drain], *tokens, drain=drain, checks="restored") == reference[0]
    (incident,) = [one for one in rows(tmp_path / "run/events.jsonl") if one["kind"] == "incident"]
    assert "was drained" in incident["cause"]
    assert incident["steps_recomputed"] <= 1


WORKERS = {"dataloader_num_workers": 1, "dataloader_persistent_workers": True}
BY_EPOCH = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
NO_SAVES = {"save_strategy": "no"}
# Options that don't affect each other share a run.
VARIANTS = {
    "while it evaluates and saves, grouped by length": (
        {
            "resume": "newest",
            "checks": [EXACT_IF_ENDED, "exact", "exact"],
            "arguments": {
                "eval_on_start": True,
                "load_best_model_at_end": True,
                "train_sampling_strategy": "group_by_length",
            },
        },
        [["evaluate", 5], ["save", 10], ["epoch_begin", 2]],
    ),
    "plateau scheduler, bf16 and a loader of its own": (
        {
            "own_loader": True,
            "checks": ["exact", EXACT_IF_ENDED, EXACT_IF_REPEATED],
            "arguments": {**BY_EPOCH, "lr_scheduler_type": "reduce_lr_on_plateau", "bf16": True},
        },
        [TO_EDGE, ["evaluate", 14], TRAINED],
    ),
    "LoRA on a stream": (
        {"stream": True, "lora": True, "arguments": {"max_steps": 18}},
        [TO_EDGE, ["accumulation", 12]],
    ),
    "ZeRO-3": ({"zero": 3, "arguments": NO_SAVES | {"max_steps": 13}}, [["accumulation", 12]]),
}


@pytest.mark.end_to_end
@pytest.mark.parametrize("variant", VARIANTS)
def test_variant(tmp_path, variant):
    options, kills = VARIANTS[variant]
    expected = plain(tmp_path / "plain", JOB, **options)
    assert killed(tmp_path / "killed", JOB, kills, **options) == expected
    found, wanted = (
        {one.relative_to(folder) for one in folder.glob("output/**/*")}
        for folder in (tmp_path / "killed", tmp_path / "plain")
    )
    assert found == wanted


@pytest.mark.end_to_end
def test_zero_2_with_persistent_workers_is_preempted_and_continues(tmp_path):
    options = {"zero": 2, "arguments": NO_SAVES | WORKERS | {"enable_jit_checkpoint": True}}
    expected, run = plain(tmp_path / "plain", JOB, **options), tmp_path / "run"
    preempted(run, JOB, [TO_EDGE], ["accumulation", 11], **options)
    assert as_a_user(run, JOB, [], "launch.preload=[deepspeed]", **options) == expected


@pytest.mark.end_to_end
def test_a_new_run_starts_from_the_trainers_checkpoint(tmp_path, reference):
    options = {"resume": str(reference[1] / "output/checkpoint-10"), "arguments": NO_SAVES}
    expected = plain(tmp_path / "plain", JOB, **options)
    kills = [["step_end", 13], ["accumulation", 17]]
    assert killed(tmp_path / "killed", JOB, kills, **options) == expected


@pytest.mark.end_to_end
def test_a_pause_holds_over_a_restart_and_ends_with_the_launch(tmp_path, reference):
    run, smaller = tmp_path / "run", tmp_path / "smaller"
    assert killed(run, JOB, [TRAINED], stop_at=2)[0]["steps"] == 2
    assert "the trainer has only paused" in (run / "run/events.jsonl").read_text()
    shutil.copytree(run, smaller)
    killed(run, JOB, [["evaluate", 5]], stop_at=2, signal_at=16, code=75, checks=EXACT_IF_ENDED)
    assert killed(run, JOB, [], stop_at=2, signal_at=16) == reference[0]

    killed(smaller, JOB, [], ranks=1, arguments={"num_train_epochs": 1})
    assert sorted(samples(smaller)) == list(range(52))
