"""A Session on what ``accelerator.prepare()`` returns, compared with the loop without ftrain."""

import pytest
from framework_runs import FRAMEWORKS, killed, plain, preloaded

JOB = "accelerate_job.py"
# An epoch has 13 batches, and a step two: mid-epoch, mid-accumulation, and both sides of an edge.
KILLS = [["batch", 6], ["epoch_end", 0], ["batch", 22], ["batch", 27]]


@pytest.fixture(scope="module", autouse=True)
def _warm(warm_imports):
    with warm_imports(*FRAMEWORKS):
        yield


@pytest.mark.slow
def test_kills_change_nothing(tmp_path):
    expected = plain(tmp_path / "plain", JOB)
    assert expected[0]["steps"] == 21
    assert preloaded(tmp_path / "killed", JOB, KILLS, "launch.preload=[deepspeed]") == expected


VARIANTS = {
    "stateful loader": {"config": {"use_stateful_dataloader": True, "use_seedable_sampler": True}},
    "loss scaling and workers": {
        "scaler": True,
        "config": {"use_seedable_sampler": True},
        "loader": {"num_workers": 1},
    },
    "dispatched stream": {"stream": True},
    "sharded stream": {"stream": True, "config": {"dispatch_batches": False}},
    "stream in a stateful loader": {
        "stream": True,
        "cursor": True,
        "config": {"dispatch_batches": False, "use_stateful_dataloader": True},
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("variant", VARIANTS)
def test_variant(tmp_path, variant):
    expected = plain(tmp_path / "plain", JOB, **VARIANTS[variant])
    assert killed(tmp_path / "killed", JOB, KILLS[1:], **VARIANTS[variant]) == expected
