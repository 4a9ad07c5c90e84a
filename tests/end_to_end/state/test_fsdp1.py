"""FSDP version 1: a restore reaches the weights that the next forward pass reads."""

import json
import subprocess
import sys

import pytest
from locations import SCRIPTS

from ftrain.launch.cli import main

CASES = ("evaluated", "flat", "upcast")


@pytest.mark.end_to_end
def test_a_run_resumes_exactly_but_is_neither_resized_nor_exported(tmp_path, capsys):
    job = SCRIPTS / "pytorch/fsdp1_job.py"
    subprocess.run([sys.executable, job, *CASES], cwd=tmp_path, check=True)
    found = {path.stem: json.loads(path.read_text()) for path in tmp_path.glob("*.json")}
    for case in CASES:
        assert found[f"{case}-resumed"] == found[f"{case}-plain"] | {"steps": [2, 3]}, case
    assert "FSDP version 1 can't be redistributed: launch with 2 ranks" in found["resized"]
    assert "misses the gradients of FSDP version 1 with use_orig_params" in found["in-a-fleet"]

    places = str(tmp_path / "evaluated"), str(tmp_path / "weights.safetensors")
    assert main(["checkpoints", "export", "--to", "safetensors", *places]) == 2
    assert "it was trained with FSDP version 1" in capsys.readouterr().err
