"""The scale benchmark's real coordinator recovers a simulated job that is too large to launch."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import scale_coordinator, scale_recovery
scale_coordinator.STEP_S = 0.2
print(scale_coordinator.measure(64, scale_recovery.inventory(64, "fsdp"), steps=2))
"""


@pytest.mark.slow
def test_a_lost_node_of_64_is_rebuilt_from_parity():
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT],
        cwd=Path(__file__).parents[2] / "benchmarks",
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert re.search(r"'restored_from': 'parity'", done.stdout), done.stdout
