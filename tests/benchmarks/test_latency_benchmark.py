"""The latency benchmark runs."""

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[2] / "benchmarks" / "latency.py"


@pytest.mark.soak
def test_it_measures_every_operation(tmp_path):
    command = [sys.executable, SCRIPT, "--rounds", "1", "--members", "30", "--no-results"]
    lines = subprocess.check_output(command, cwd=tmp_path, text=True).strip().splitlines()
    assert lines[-7].startswith("resolve the configuration")
    assert all(float(line.split()[-1].replace(",", "")) > 0 for line in lines[-7:])
