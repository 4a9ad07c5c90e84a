"""The benchmarks of parity and of lost nodes, at their smallest."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).resolve().parents[2] / "benchmarks"


def shown(script: str, *arguments: str) -> str:
    command = [sys.executable, str(BENCHMARKS / script), *arguments, "--no-results"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.soak
def test_the_data_path() -> None:
    text = shown("data_path.py", "--mb", "24", "--rounds", "1")
    rows = [line.rsplit(maxsplit=4) for line in text.splitlines()]
    link = {row[0]: row[1] for row in rows if len(row) == 5}
    for stage, copies in {
        "Parity, 1 of 8": 1,
        "Parity, 2 of 8": 2,
        "Fetch a replica": 1,
        "Rebuild 1 of 2": 1,
        "Rebuild 1 of 8": 1,
        "Rebuild 2 of 8": 2,
    }.items():
        assert float(link[stage]) == pytest.approx(copies, rel=0.1), stage
    assert "70B on 8 nodes" in text


@pytest.mark.soak
def test_lost_nodes() -> None:
    text = shown("node_loss.py", "--kills", "1", "--width", "64", "--apart", "15")
    assert "1 incidents, restored from parity; 0 losses differ" in text
