"""A Session on what Lightning Fabric's ``setup()`` returns, compared with Fabric alone."""

import shutil
import subprocess

import pytest
import torch
from documented_ports import scripts, under_torchrun, with_kills
from framework_runs import (
    JOBS,
    LIGHTNING_ONLY,
    actions,
    assert_same_but,
    start_python,
    with_bad_batches,
)

from ftrain.launch.cli import main

pytestmark = pytest.mark.end_to_end
FABRIC = """
import lightning, torch
scaler = torch.amp.GradScaler("cpu", 2.0**24, backoff_factor=2.0**-6, growth_interval=4)
precision = lightning.fabric.plugins.MixedPrecision("16-mixed", "cpu", scaler)
fabric = lightning.Fabric(accelerator="cpu", devices=2, strategy="ddp", plugins=precision)
"""


@pytest.fixture(scope="module", autouse=True)
def _warm(warm_imports):
    with warm_imports(*LIGHTNING_ONLY):
        yield


def test_the_documented_port_ends_as_the_unported_script(tmp_path):
    unported, ported = scripts(tmp_path, "Lightning Fabric", FABRIC, "step_count")
    expected = under_torchrun(tmp_path / "torchrun", unported)
    assert [updates for updates, _ in expected[0]["validations"]] == [4, 8, 12]
    assert expected[0]["adam_steps"] < expected[0]["updates"] == 12  # some have overflowed
    kills = [["batch", 17], ["batch", 25]]  # the first repeats the update that spans two epochs
    assert with_kills(tmp_path / "killed", ported, kills) == expected

    weights = tmp_path / "weights.pt"
    assert (
        main(["checkpoints", "export", "--to=torch", f"{tmp_path}/killed/run", str(weights)]) == 0
    )
    assert set(torch.load(weights, weights_only=True)) == {
        "0.weight",
        "0.bias",
        "2.weight",
        "2.bias",
    }


def test_fsdp2_with_two_optimizers_skips_an_update_and_survives_a_kill(tmp_path):
    run, faults = tmp_path / "ftrain", [("nan_batch", 8)]
    decisions, shown = with_bad_batches(
        run,
        "fabric_job.py",
        "numerics=skip",
        faults=faults,
        kills=[["batch", 14]],
        checks=["restored", "restored", "exact"],  # a replay and a skip are not compared
    )
    assert (run / "reached-batch-14").exists()
    assert [action for action, _ in actions(decisions)] == ["replay", "skip"]
    for complaint in ("can't be rewound", "changes the variable", "in no snapshot", "may differ"):
        assert complaint not in shown
    expected = under_torchrun(tmp_path / "torchrun", "fabric_job.py", left_out=[8])
    assert assert_same_but(run, expected)["updates"] == 17


def test_loaders_released_runs_and_refusals(tmp_path):
    shutil.copy(JOBS / "fabric_loaders_job.py", tmp_path / "train.py")
    with start_python(tmp_path, stderr=subprocess.PIPE, text=True) as job:
        shown = job.communicate()[1]
    assert job.returncode == 0, shown
    before, after = shown.split("no warning so far")
    for complaint in ("could not reproduce", "drawn again", "in no snapshot", "dataset"):
        assert complaint not in before
    assert "the saved run has no loss scale" in after
