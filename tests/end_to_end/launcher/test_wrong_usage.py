"""Wrong usage of the real command gives an error message and an exit code."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import test_bad_input

folder = test_bad_input.folder


@pytest.mark.end_to_end
def test_as_a_process(folder: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "ftrain.launch.cli", "launch", "gone.py"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith("ftrain: there is no script gone.py")
