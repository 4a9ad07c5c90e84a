"""Writes outside optimizer.step() that come before the copy from the GPU."""

import shutil

import pytest
from launching import run_launch
from locations import GPU_SCRIPTS
from test_outside_writes import JOB, run


@pytest.mark.end_to_end
@pytest.mark.emulated_only
def test_a_killed_job_ends_as_without_ftrain(tmp_path):
    job = shutil.copy(JOB, tmp_path)
    shutil.copy(GPU_SCRIPTS / "gpu_controls.py", tmp_path)
    plain, _ = run(tmp_path / "plain", job, "plain", "cuda", 12)
    # The first kill follows the first write after a snapshot, the second one its detection.
    options = {"script": job, "arguments": ("ftrain", "cuda", 12, 6, 11)}
    shown = run_launch(tmp_path, **options, checks=["exact", "exact"]).shown
    found = [path.read_text() for path in tmp_path.glob("digest*")]
    assert len(list(tmp_path.glob("killed*"))) == 2
    assert "model/2.weight changed between the start of a step and optimizer.step()" in shown
    assert found == plain != []
