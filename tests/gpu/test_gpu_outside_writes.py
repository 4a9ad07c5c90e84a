"""Writes outside optimizer.step() that come before the copy from the GPU."""

import shutil
from pathlib import Path

import pytest
from launching import run_launch
from test_outside_writes import JOB, run


@pytest.mark.emulated_only
def test_a_killed_job_ends_as_without_ftrain(tmp_path):
    job = shutil.copy(JOB, tmp_path)
    shutil.copy(Path(__file__).with_name("gpu_controls.py"), tmp_path)
    plain, _ = run(tmp_path / "plain", job, "plain", "cuda", 11)
    # The first kill follows the first write at once, the second one follows its detection.
    # Only a write at the start of a step with a snapshot comes before a copy.
    options = {"script": job, "arguments": ("ftrain", "cuda", 11, 5, 9)}
    shown = run_launch(tmp_path, "snapshot.every_steps=1", **options).shown
    found = [path.read_text() for path in tmp_path.glob("digest*")]
    assert len(list(tmp_path.glob("killed*"))) == 2
    assert "model/2.weight changed between the start of a step and optimizer.step()" in shown
    assert found == plain != []
