"""``ftrain selftest`` passes on two hosts."""

import json

import pytest
from test_selftest import endpoint, files, started


@pytest.mark.end_to_end
@pytest.mark.timeout(600)
def test_two_hosts_pass_and_leave_the_users_directories_as_they_were(tmp_path):
    for name in ("run/run.json", "run/secret", "run/checkpoints/1/5.json", "saved/1/5.json"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name)
    before = files(tmp_path)
    options = ("--nnodes=2", "--nproc-per-node=1", endpoint(), "--run-dir=run", "--run-id=mine")
    options += ("checkpoint.dir=saved",)
    with started(tmp_path, *options, "--json") as first, started(tmp_path, *options) as second:
        (as_json, progress), (text, _) = first.communicate(), second.communicate()
    assert (first.returncode, second.returncode) == (0, 0), text + progress
    report = json.loads(as_json)
    assert {check["name"]: check["state"] for check in report["checks"]} == {
        **dict.fromkeys(("no fault", "resume", "killed rank", "hung rank", "lost node"), "held"),
        "GPUs": "skipped",
    }
    assert "from parity" in text
    assert "PASSED" in text
    assert "other arguments" not in text
    assert "[3/3]" in progress
    assert [host["node"] for host in report["hosts"]] == [0, 1]
    for name, slowest in report["slowest"].items():
        assert slowest == min(host["rates"][name] for host in report["hosts"]) > 0
    for host in report["hosts"]:
        assert (host["link"]["peer"], host["link"]["interfaces"]) == (1 - host["node"], ["lo"])
        assert host["link"]["rebuild_100gb_s"] == 100e9 / host["rates"]["network"]
    assert "to node 1 from 0" in text
    assert "bus bandwidth of 2 ranks on 2 hosts" in text
    assert report["all_reduce"]["bus_bytes_per_s"] > 0
    wanted = {"ftrain", "torch", "python", "CUDA", "NCCL", "xxhash", "kernel"}
    assert set(report["hosts"][1]["versions"]) == wanted
    assert files(tmp_path) == before
