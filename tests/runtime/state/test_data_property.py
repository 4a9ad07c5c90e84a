"""Seeded scripts over loader, sampler, dataset, optimizer, loop shape and kill points."""

import json
import shutil
from pathlib import Path

import pytest
from forked_script import imported, python

SOURCES = 17  # one seed for each sampler and stream
QUICK = range(0, SOURCES, 4)
RARE = [24, 49, 79, 109, 135, 160, 177]  # cursors at an epoch's edge, nested persistent workers


def in_its_tier(seed):
    tier = pytest.mark.slow if seed < SOURCES or seed in RARE else pytest.mark.soak
    return pytest.param(seed, marks=() if seed in QUICK else tier)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [in_its_tier(seed) for seed in range(16 * SOURCES)])
def test_undisturbed_equals_plain_pytorch_and_killed_equals_undisturbed(tmp_path, seed):
    for name in ("data_job.py", "data_samples.py"):
        shutil.copy(Path(__file__).with_name(name), tmp_path)
    with imported():
        done = python(tmp_path, "data_job.py", str(seed))
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    if "plain" in found:
        assert found["undisturbed"] == found["plain"], found["case"]
    assert found["killed"] == found["undisturbed"], found["case"]
    assert len(found["resumed"]) > 1
