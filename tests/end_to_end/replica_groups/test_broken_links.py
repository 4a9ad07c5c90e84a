"""A link that is dead or slow; in a process of its own, with the benchmarks' fork server."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from locations import SCRIPTS
from test_fleet_benchmarks import BENCHMARKS

SOAK, SLOW = pytest.mark.soak, pytest.mark.slow
JOB = SCRIPTS / "fleets/broken_link_job.py"


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    "arguments",  # scenario, members, connections
    [
        pytest.param("reroute 4 1", marks=SLOW),
        pytest.param("reroute 5 4 2", marks=SOAK),
        pytest.param("evict 2 1", marks=SOAK),  # neither hears that the other one has begun
        pytest.param("evict 2 4", marks=SOAK),
        pytest.param("evict 3 1", marks=SLOW),
        pytest.param("slow 3 1", marks=SLOW),
        pytest.param("slow 4 4", marks=SOAK),
    ],
)
@pytest.mark.waits
def test_a_faulty_link(arguments: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in {"PYTHONPATH", *os.environ.keys() & {"WARM_START_PATH"}}:
        monkeypatch.setenv(name, str(BENCHMARKS), prepend=":")
    command = [sys.executable, str(JOB), *arguments.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=110, check=False)
    if "no network namespaces here" in done.stderr:
        pytest.skip(done.stderr)
    print(done.stdout)
    assert done.returncode == 0, done.stderr
