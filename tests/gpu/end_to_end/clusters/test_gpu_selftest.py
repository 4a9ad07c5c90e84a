"""``ftrain selftest`` without options takes every GPU, under NCCL."""

import json
import os
import subprocess
import sys

import pytest
import torch
from gpu_controls import EMULATED
from gpu_health import set_health


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
@pytest.mark.timeout(600)
def test_selftest_passes_on_two_gpus(tmp_path):
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1").split(",")[:2]
    if EMULATED:  # a finding neither fails the test nor keeps a job without spares from recovering
        set_health(int(visible[1]), recovery_action=4)
    done = subprocess.run(
        [sys.executable, "-m", "ftrain.launch.cli", "selftest", "--json"],
        cwd=tmp_path,
        env={**os.environ, "CUDA_VISIBLE_DEVICES": ",".join(visible)},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert report["layout"] == "2 GPU ranks on 1 node, nccl"
    assert {check["name"]: check["state"] for check in report["checks"]} == {
        **dict.fromkeys(("no fault", "resume", "killed rank", "hung rank"), "held"),
        "lost node": "skipped",
    }
    (host,) = report["hosts"]
    assert len(host["gpus"]) == 2
    assert host["versions"]["CUDA"] == torch.version.cuda
    assert host["versions"]["NCCL"][0].isdigit()
    assert host["hardware"].startswith("NVML read for GPU")
    assert host["warnings"] == [f"GPU {visible[1]} needs to be drained and reset"] * EMULATED
    assert {f"node 0: {text}" for text in host["warnings"]} <= set(report["warnings"])
    assert report["slowest"]["copy"] > 0
    assert host["pinned_exit"]["bytes_per_s"] > 0
    assert host["pinned_exit"]["nbytes"] >= 64 << 20
    assert (report["slowest"]["network"], host["link"]) == (None, None)
    assert (report["all_reduce"]["ranks"], report["all_reduce"]["hosts"]) == (2, 1)
    assert report["all_reduce"]["bus_bytes_per_s"] > 0
    assert not list(tmp_path.iterdir())
