"""Accelerate's default FP8 recipe under FSDP2 restarts exactly.

After each optimizer step, Accelerate has torchao store a scale in each wrapped weight. So the
weights in a snapshot have an inner tensor that those of a new process lack.
"""

import pytest
from framework_runs import FRAMEWORKS
from launching import run_launch
from locations import SCRIPTS
from parallel_runs import results, under_torchrun

JOB = SCRIPTS / "pytorch/float8_job.py"
LINEAR = ("attention.qkv", "attention.out", "mlp.0", "mlp.2")
# Accelerate converts all linear layers but the first and the head.
WRAPPED = [f"layers.{layer}.{name}.weight" for layer in range(2) for name in LINEAR][1:]


@pytest.mark.end_to_end
def test_float8_all_gather_ends_as_under_torchrun_after_a_kill(tmp_path, warm_imports):
    kill = "faults=kill_rank", "faults.rank=1", "faults.at_step=8"
    tokens = "--nproc-per-node=2", "launch.threads_per_rank=1", *kill
    with warm_imports(*FRAMEWORKS):
        expected = under_torchrun(tmp_path / "plain", 2, JOB)
        launch = run_launch(tmp_path, *tokens, script=JOB, checks=["exact"])
    (incident,) = launch.events("incident")
    assert incident["restore"]["level"] == "memory"
    assert incident["restore"]["version"]["step"] == 6
    found = results(tmp_path, 2)
    assert found == expected
    for one in found:
        assert list(one["scales"]) == WRAPPED
        assert None not in one["scales"].values()
        assert one["optimizer"].keys() == one["weights"].keys()
