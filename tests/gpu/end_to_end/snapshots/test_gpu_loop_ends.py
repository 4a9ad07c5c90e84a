"""A loop that its script leaves, with the state on GPUs."""

import subprocess
import sys

import pytest
from test_loop_end_launches import JOB, check_break_and_exit


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
@pytest.mark.parametrize("layout", ["ddp", "fsdp2"])
def test_a_break_and_an_exit_lose_no_step(tmp_path, layout):
    def reference(limit):
        (folder := tmp_path / f"plain{limit}").mkdir()
        command = [sys.executable, JOB, "plain", "cuda", "break", str(limit)]
        subprocess.run(command, cwd=folder, check=True)
        return (folder / "weights0").read_text()

    check_break_and_exit(tmp_path, layout, "cuda", reference)
