"""benchmarks/numerics.py runs, and its jobs have what they are meant to show."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[2] / "benchmarks/numerics.py"


def shown(*options):
    command = [sys.executable, SCRIPT, "--no-results", *options]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


@pytest.mark.slow
def test_clean_training_raises_no_alarm():
    output = shown("--parts=clean", "--clean-steps=450")
    assert re.search(r"false_alarms +0\n", output)
    assert re.search(r"scale_increases +[1-9]", output)


@pytest.mark.soak
def test_the_checks_are_timed_and_the_spike_is_rewound():
    output = shown("--parts", "cost", "spike", "--cost-steps=2")
    assert "capture_cpu_ms" in output
    assert re.search(r"rewind_skipped +390:420", output)
