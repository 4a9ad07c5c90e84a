"""A Session on what ``accelerator.prepare()`` returns, compared with the loop without ftrain."""

import pytest
from documented_ports import scripts, under_torchrun, with_kills
from framework_runs import FRAMEWORKS, killed, plain

JOB = "accelerate_job.py"
# An epoch has 13 batches, and an update two: back to the end of an epoch, and to its middle.
SNAPSHOTS, KILLS = ["snapshot.every_steps=9"], [["batch", 18], ["batch", 24]]
ACCELERATOR = """
import accelerate
accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=3)
"""


@pytest.fixture(scope="module", autouse=True)
def _warm(warm_imports):
    with warm_imports(*FRAMEWORKS):
        yield


@pytest.mark.end_to_end
def test_the_documented_port_ends_as_the_unported_script(tmp_path):
    unported, ported = scripts(tmp_path, "Accelerate", ACCELERATOR, "completed_steps")
    expected = under_torchrun(tmp_path / "torchrun", unported)
    assert [updates for updates, _ in expected[0]["validations"]] == [5, 10, 12]
    kills = [["batch", 17], ["batch", 25]]  # back to an epoch's short update, and to a later one
    preload = "launch.preload=[deepspeed,datasets]"
    assert with_kills(tmp_path / "killed", ported, kills, preload) == expected


VARIANTS = {
    "stateful loader": {"config": {"use_stateful_dataloader": True, "use_seedable_sampler": True}},
    "loss scaling and workers": {
        "scaler": True,
        "config": {"use_seedable_sampler": True},
        "loader": {"num_workers": 1},
    },
    "dispatched stream": {"stream": True},
    "sharded stream in a stateful loader": {
        "stream": True,
        "cursor": True,
        "config": {"dispatch_batches": False, "use_stateful_dataloader": True},
    },
}


@pytest.mark.end_to_end
@pytest.mark.parametrize("variant", VARIANTS)
def test_variant(tmp_path, variant):
    expected = plain(tmp_path / "plain", JOB, **VARIANTS[variant])
    assert (
        killed(tmp_path / "killed", JOB, KILLS, snapshots=SNAPSHOTS, **VARIANTS[variant])
        == expected
    )
