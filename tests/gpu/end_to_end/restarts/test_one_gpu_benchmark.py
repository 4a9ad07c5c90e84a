"""benchmarks/one_gpu.py in a tiny size, and the calculation that reads its results."""

import json
import subprocess
import sys

import pytest
from gpu_controls import EMULATED
from locations import ROOT

pytestmark = [pytest.mark.end_to_end, pytest.mark.timeout(1500)]


def run(script, *arguments):
    words = [sys.executable, ROOT / "benchmarks" / script, *arguments]
    done = subprocess.run(words, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_every_arm_is_measured_and_feeds_the_calculation(tmp_path):
    output = tmp_path / "results.json"
    options = ["--size=tiny", "--steps=3", "--batch=1", "--patience-s=400", f"--output={output}"]
    run("one_gpu.py", *options, *["--compiler=aot_eager"] * EMULATED)

    results = json.loads(output.read_text())
    records = {(record["mode"], record["arm"]): record for record in results["records"]}
    assert len(records) == 6
    for (mode, arm), record in records.items():
        assert ("item_steps" in record) == (mode == "eager" and arm != "ftrain")
        assert ("save" in record) == (arm == "torchrun")
        if arm != "every-step":
            assert min(record["restart"]["parts_s"].values()) > 0
    calculated = run("when_it_pays.py", "--gpus=8", f"--measured={output}")
    assert calculated.count(f"measured on one {results['machine']['cuda']}") == 5
