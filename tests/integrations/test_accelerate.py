"""A Session on what ``accelerator.prepare()`` returns, compared with the loop without ftrain."""

import os

import pytest
from documented_ports import scripts, under_torchrun, with_kills
from framework_runs import FRAMEWORKS, killed, plain

JOB = "accelerate_job.py"
# An epoch has 13 batches, and an update two: between epochs, and within two updates.
KILLS = [["epoch_end", 0], ["batch", 22], ["batch", 27]]
ACCELERATOR = """
import accelerate
accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=3)
"""


@pytest.fixture(scope="module", autouse=True)
def _warm(warm_imports):
    with warm_imports(*FRAMEWORKS):
        yield


@pytest.mark.slow
def test_the_documented_port_ends_as_the_unported_script(tmp_path, monkeypatch):
    unported, ported = scripts(tmp_path, "Accelerate", ACCELERATOR, "completed_steps")
    expected = under_torchrun(tmp_path / "torchrun", unported)
    assert [updates for updates, _ in expected[0]["validations"]] == [5, 10, 12]
    # After an epoch's short update, within updates of later epochs, and after the last update.
    kills = [["validation", 5], ["batch", 20], ["batch", 27], ["validation", 12]]
    run = tmp_path / "killed"
    only_torch = os.environ.get("WARM_START_LIBRARIES", "").partition(";")[0]
    monkeypatch.setenv("WARM_START_LIBRARIES", only_torch)  # the fork server imports the rest
    assert with_kills(run, ported, kills, "launch.preload=[deepspeed,datasets]") == expected
    assert "is not preloaded" not in (run / "run" / "events.jsonl").read_text()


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
    assert killed(tmp_path / "killed", JOB, KILLS, **VARIANTS[variant]) == expected
