"""``ftrain.attach`` on Hugging Face's Trainer, compared with the same script without ftrain."""

import pytest
from framework_runs import FRAMEWORKS, killed, most_loads, plain, preloaded, rows, samples

JOB = "huggingface_job.py"
# An epoch has 7 steps.  Steps 5, 10, 15 and 20 evaluate and save.
MID_EPOCH, MID_ACCUMULATION = ["step_end", 4], ["accumulation", 12]
EPOCH_EDGE = [["epoch_end", 1], ["accumulation", 14]]


@pytest.fixture(scope="module", autouse=True)
def _warm(warm_imports):
    with warm_imports(*FRAMEWORKS):
        yield


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    return plain(folder, JOB), folder


def test_kills_change_nothing(tmp_path, reference):
    expected = reference[0]
    assert expected[0]["steps"] == 21
    kills = [MID_EPOCH, MID_ACCUMULATION, *EPOCH_EDGE]
    assert killed(tmp_path / "killed", JOB, kills) == expected
    assert most_loads(tmp_path / "killed") <= 12  # no resume loads the epoch again


@pytest.mark.slow
def test_a_surviving_trainer_goes_on_and_its_callbacks_see_no_discarded_step(tmp_path, reference):
    """Steps 12 and 18 log.  No evaluation is discarded, so the kill there leads to a restart."""
    drain = ["accumulation", 7]
    kills = [MID_EPOCH, drain, ["accumulation", 11], ["evaluating", 15], ["accumulation", 17]]
    tokens = "--nproc-per-node=1", "--local-nodes=2", "--spares=1", "launch.stop_grace_s=600"
    tokens += "recovery.in_place=true", "launch.drain=true", "detection.node_failures_max=0"
    tokens += "snapshot.slots=8", "detection.node_lease_s=60", "detection.hang_s=120"
    assert killed(tmp_path, JOB, kills, *tokens, in_place=True, drain=drain) == reference[0]
    incidents = [one for one in rows(tmp_path / "run/events.jsonl") if one["kind"] == "incident"]
    assert [one["new_ranks"] for one in incidents] == [[1], [1], [1], [], [1]]
    logged, true = (rows(folder / "logged0.jsonl") for folder in (tmp_path, reference[1]))
    assert all(row in true for row in logged)


WORKERS = {"dataloader_num_workers": 1, "dataloader_persistent_workers": True}
BY_EPOCH = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
NO_SAVES = {"save_strategy": "no"}
# Options that don't affect each other share a run.
VARIANTS = {
    "while it evaluates and saves, grouped by length": (
        {
            "resume": "newest",
            "arguments": {
                "eval_on_start": True,
                "load_best_model_at_end": True,
                "train_sampling_strategy": "group_by_length",
            },
        },
        [["accumulation", 0], ["evaluate", 5], ["save", 10], ["epoch_begin", 2], ["save", 21]],
    ),
    "plateau scheduler, bf16 and a loader of its own": (
        {
            "own_loader": True,
            "arguments": {**BY_EPOCH, "lr_scheduler_type": "reduce_lr_on_plateau", "bf16": True},
        },
        [["evaluate", 7], MID_ACCUMULATION, ["accumulation", 14], ["trained", 0]],
    ),
    "LoRA on a stream, stopped by a callback": (
        {"stream": True, "lora": True, "stop_at": 16, "arguments": {"max_steps": 18}},
        [MID_EPOCH, ["accumulation", 7], MID_ACCUMULATION, ["trained", 0]],
    ),
    "ZeRO-2 and persistent workers": (
        {"zero": 2, "arguments": NO_SAVES | WORKERS},
        [MID_ACCUMULATION, *EPOCH_EDGE],
    ),
    "ZeRO-3": ({"zero": 3, "arguments": NO_SAVES}, [MID_ACCUMULATION, *EPOCH_EDGE]),
}


@pytest.mark.slow
@pytest.mark.parametrize("variant", VARIANTS)
def test_variant(tmp_path, variant):
    options, kills = VARIANTS[variant]
    expected = plain(tmp_path / "plain", JOB, **options)
    assert killed(tmp_path / "killed", JOB, kills, **options) == expected


@pytest.mark.slow
def test_a_new_run_starts_from_the_trainers_checkpoint(tmp_path):
    keep = {"save_total_limit": None}
    preloaded(tmp_path / "first", JOB, [MID_EPOCH], "launch.preload=[deepspeed]", arguments=keep)
    options = {"resume": str(tmp_path / "first/output/checkpoint-10"), "arguments": keep}
    expected = plain(tmp_path / "plain", JOB, **options)
    kills = [["accumulation", 10], ["step_end", 13], ["accumulation", 16]]
    assert killed(tmp_path / "killed", JOB, kills, **options) == expected


@pytest.mark.slow
def test_a_finished_run_continues_with_a_higher_limit(tmp_path):
    fixed = {"lr_scheduler_type": "constant", "eval_strategy": "no", "metric_for_best_model": None}
    expected = plain(tmp_path / "plain", JOB, arguments=fixed)
    killed(tmp_path / "run", JOB, [], arguments={**fixed, "num_train_epochs": 1})
    found = killed(tmp_path / "run", JOB, [MID_ACCUMULATION], arguments=fixed)
    for key in ("weights", "steps", "temperature"):
        assert found[0][key] == expected[0][key]


@pytest.mark.slow
def test_fewer_ranks_finish_the_epoch(tmp_path):
    killed(tmp_path, JOB, [], arguments={"max_steps": 3})
    killed(tmp_path, JOB, [], ranks=1, arguments={"num_train_epochs": 1})
    assert sorted(samples(tmp_path)) == list(range(52))
