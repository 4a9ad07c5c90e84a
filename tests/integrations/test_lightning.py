"""``ftrain.attach`` on Lightning's Trainer, compared with the same script without ftrain."""

import shutil

import pytest
from framework_runs import FRAMEWORKS, killed, most_loads, plain, preloaded, samples

JOB = "lightning_job.py"
# An epoch has 13 batches, and a step two.
MID_EPOCH, MID_ACCUMULATION = ["batch", 6], ["batch", 22]
EPOCH_EDGE = [["validation", 0], ["batch", 26]]


@pytest.fixture(scope="module", autouse=True)
def _warm(warm_imports):
    with warm_imports(*FRAMEWORKS):
        yield


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    return plain(tmp_path_factory.mktemp("plain"), JOB)


@pytest.mark.slow
def test_kills_change_nothing(tmp_path, expected):
    assert expected[0]["steps"] == 21
    kills = [MID_EPOCH, MID_ACCUMULATION, *EPOCH_EDGE, ["trained", 0]]
    assert preloaded(tmp_path / "killed", JOB, kills, "--attach", unchanged=True) == expected
    assert most_loads(tmp_path / "killed") <= 12  # no resume loads the epoch again


ALL = [MID_EPOCH, MID_ACCUMULATION, *EPOCH_EDGE]
# Options that don't affect each other share a run.
VARIANTS = {
    "validation inside a step": (
        {"one_cycle": True, "arguments": {"val_check_interval": 5, "precision": "bf16-mixed"}},
        [["batch", 1], ["validation", 1], ["epoch_start", 2], ["epoch_end", 2]],
    ),
    "manual optimization on a stream": (
        {"manual": True, "stream": True, "arguments": {"max_steps": 60}},
        ALL,
    ),
    "early stopping and weight averaging on a stream with a cursor": (
        {"early_stopping": True, "averaging": True, "stream": True, "cursor": True}
        | {"arguments": {"max_epochs": 9}},
        [MID_ACCUMULATION, *EPOCH_EDGE, ["batch", 30], ["trained", 0]],
    ),
    "two loaders that are reloaded": (
        {"two": True, "arguments": {"reload_dataloaders_every_n_epochs": 2}},
        [MID_EPOCH, ["batch", 24], ["batch", 26], ["batch", 37]],
    ),
    "FSDP2 and persistent workers": (
        {
            "fsdp2": True,
            "loader": {"num_workers": 1, "persistent_workers": True},
            "arguments": {"num_sanity_val_steps": 0},
        },
        [MID_ACCUMULATION, *EPOCH_EDGE],
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("variant", VARIANTS)
def test_variant(tmp_path, variant):
    options, kills = VARIANTS[variant]
    expected = plain(tmp_path / "plain", JOB, **options)
    assert killed(tmp_path / "killed", JOB, kills, **options) == expected


@pytest.mark.slow
def test_a_higher_limit_and_lightnings_checkpoint_both_continue_a_run(tmp_path, expected):
    killed(tmp_path / "run", JOB, [], arguments={"max_epochs": 1})
    last = shutil.copy(next((tmp_path / "run").rglob("last.ckpt")), tmp_path)
    assert killed(tmp_path / "run", JOB, [MID_ACCUMULATION]) == expected

    expected = plain(tmp_path / "plain-resumed", JOB, resume=last)
    kills = [["batch", 14], MID_ACCUMULATION]
    assert killed(tmp_path / "resumed", JOB, kills, resume=last) == expected


@pytest.mark.slow
def test_fewer_ranks_finish_the_epoch(tmp_path):
    killed(tmp_path, JOB, [], arguments={"max_epochs": 2, "max_steps": 10})
    killed(tmp_path, JOB, [], ranks=1, arguments={"max_epochs": 2})
    assert sorted(samples(tmp_path)) == sorted([*range(52)] * 2)
