"""``ftrain selftest`` takes every GPU under NCCL, and lets two ranks share a single one."""

import json
import os
import subprocess
import sys

import pytest
import torch
from gpu_controls import EMULATED
from gpu_health import set_health


@pytest.mark.end_to_end
@pytest.mark.timeout(600)
@pytest.mark.parametrize("gpus", [1, pytest.param(2, marks=pytest.mark.gpus(2, shared=False))])
def test_selftest_passes(tmp_path, gpus):
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1").split(",")[:gpus]
    if EMULATED:  # a finding neither fails the test nor keeps a job without spares from recovering
        set_health(int(visible[-1]), recovery_action=4)
    done = subprocess.run(
        [sys.executable, "-m", "ftrain.launch.cli", "selftest", "--json"],
        cwd=tmp_path,
        env={**os.environ, "CUDA_VISIBLE_DEVICES": ",".join(visible)},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert report["layout"] == f"2 GPU ranks on 1 node{', sharing a GPU' * (gpus == 1)}, nccl"
    assert {check["name"]: check["state"] for check in report["checks"]} == {
        **dict.fromkeys(("no fault", "resume", "killed rank", "hung rank"), "held"),
        "lost node": "skipped",
    }
    (host,) = report["hosts"]
    assert len(host["gpus"]) == gpus
    assert host["versions"]["CUDA"] == torch.version.cuda
    assert host["versions"]["NCCL"][0].isdigit()
    assert host["hardware"].startswith("NVML read for GPU")
    assert host["warnings"] == [f"GPU {visible[-1]} needs to be drained and reset"] * EMULATED
    assert {f"node 0: {text}" for text in host["warnings"]} <= set(report["warnings"])
    assert report["slowest"]["copy"] > 0
    assert host["pinned_exit"]["bytes_per_s"] > 0
    assert host["pinned_exit"]["nbytes"] >= 64 << 20
    assert (report["slowest"]["network"], host["link"]) == (None, None)
    if gpus == 1:
        assert report["all_reduce"] is None
    else:
        assert (report["all_reduce"]["ranks"], report["all_reduce"]["hosts"]) == (2, 1)
        assert report["all_reduce"]["bus_bytes_per_s"] > 0
    assert not list(tmp_path.iterdir())
