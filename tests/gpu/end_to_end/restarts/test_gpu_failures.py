"""CUDA errors and slowly freed GPU memory under ``ftrain launch``, against plain torchrun."""

import json
import re
import subprocess
import sys
import time
from contextlib import closing

import pytest
import torch
from gpu_controls import EMULATED
from gpu_health import set_health
from launching import launched
from locations import GPU_SCRIPTS

from ftrain.launch.exporter.collector import JobSource

pytestmark = pytest.mark.gpus(2)

JOB = GPU_SCRIPTS / "failure_job.py"
SOURCE = f"import sys\nsys.path.insert(0, {str(JOB.parent)!r})\n{JOB.read_text()}"
TIMEOUT_S = 280
FAULT = "an illegal memory access was encountered" if EMULATED else "device-side assert triggered"


def weights(folder):
    return [(folder / f"weights-{rank}").read_text() for rank in (0, 1)]


def quarantines(launch):
    return [(e["data"]["node"], e["data"]["released"]) for e in launch.events("quarantine")]


def run(folder, *tokens, code=0, lapses=(), **options):
    (folder / "failures.json").write_text(json.dumps(options))
    with launched(folder, SOURCE, *tokens, lapses=lapses) as launch:
        assert launch.wait(TIMEOUT_S) == code
    return launch


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    (folder / "failures.json").write_text('{"plain": true}')
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    subprocess.run([*command, JOB], cwd=folder, check=True, timeout=TIMEOUT_S)
    return weights(folder)


@pytest.mark.end_to_end
def test_gpu_errors_are_named_wherever_they_surface(tmp_path, plain):
    failures = ["watchdog", "python", "backward", "snapshot", "memory"]
    launch = run(tmp_path, "--nproc-per-node=2", failures=failures)
    assert weights(tmp_path) == plain
    incidents = launch.events("incident")
    found = [[(f["rank"], f["kind"]) for f in one["failures"]] for one in incidents]
    assert found == [[(1, "cuda")]] * 4 + [[(1, "cuda_oom")]], launch.shown
    causes = [one["cause"] for one in incidents]
    assert causes[:4] == [f"rank 1 (node 0) raised CUDA error: {FAULT}"] * 4
    assert causes[4].startswith("rank 1 (node 0) raised CUDA out of memory. Tried to allocate")
    assert all(one["text"] in launch.shown and "\n" not in one["text"] for one in incidents)
    assert {one["restore"]["level"] for one in incidents} == {"memory"}
    assert {one["check"] for one in incidents} == {"exact"}
    assert re.search("watchdog thread terminated|Aborting process on rank 1", launch.shown)
    assert "in fail_now" in launch.shown
    assert "GPU memory" not in launch.shown or not EMULATED  # it was free at once
    with closing(JobSource(launch.run_dir / "job.json", 0)) as source:
        samples = list(source.samples(time.time()))
    assert ("incidents_total", {"cause": "cuda"}, 4) in samples
    assert ("gpu_errors_total", {"rank": "1", "error": f"CUDA error: {FAULT}"}, 4) in samples
    assert ("gpu_errors_total", {"rank": "1", "error": "CUDA out of memory"}, 1) in samples
    command = [sys.executable, "-m", "ftrain.launch.cli", "report", launch.run_dir]
    assert causes[0] in subprocess.run(command, capture_output=True, text=True, check=True).stdout


FAULT_WITH_PINNED_COPIES = f"""
import sys
sys.path.insert(0, {str(JOB.parent)!r})
import ftrain, gpu_controls, torch
from ftrain.checkpoint.device import copy_to_host
from ftrain.runtime.extensions.replicas.staging import copy_all, host_buffer

class Holder:
    def __del__(self):  # after the atexit handlers, as a thread that ends late
        del self.copy, self.buffer
        print("dropped the pinned tensors")

holder, ones = Holder(), torch.ones(3, device="cuda")
holder.copy, holder.buffer = copy_to_host(ones), host_buffer(3, ones.dtype, [ones])
copy_all([(holder.buffer, ones)])
model = torch.nn.BatchNorm1d(4).cuda()
optimizer = torch.optim.SGD(model.parameters())
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=9)
for step, _ in session.steps():
    loss = model(torch.randn(3, 4, device="cuda")).sum()
    if step == 3:
        gpu_controls.fault()
        torch.cuda.synchronize()
    loss.backward()
    optimizer.step()
    session.log(loss=loss)
"""


@pytest.mark.end_to_end
def test_a_rank_with_logged_tensors_and_buffers_does_not_abort_after_a_cuda_error(tmp_path):
    with launched(tmp_path, FAULT_WITH_PINNED_COPIES, "--max-restarts=0") as launch:
        assert launch.wait(TIMEOUT_S) == 1
    assert f"raised CUDA error: {FAULT}" in launch.shown
    assert "terminate called" not in launch.shown
    assert "dropped the pinned tensors" in launch.shown


@pytest.mark.end_to_end
@pytest.mark.emulated_only
@pytest.mark.gpus(2, shared=False)
def test_a_node_whose_gpu_needs_a_reset_is_replaced_at_its_first_failure(tmp_path, plain):
    """The spare gets the same GPU, as local nodes share them.  With no spare left it trains on."""
    set_health(3, lost=True)  # not the job's
    launch = run(tmp_path, "--local-nodes=2", "--spares=1", failures=["reset"])
    assert weights(tmp_path) == plain
    assert quarantines(launch) == [(1, False)], launch.shown
    assert "node 1 is quarantined: GPU 1 needs a reset" in launch.shown
    assert "GPU 3" not in launch.shown
    texts = (
        "needs a reset",
        "had an uncorrectable ECC error",
        "had Xid 95 (uncontained memory error)",
    )
    found = {f"node 1: GPU 1 {text}" for text in texts}
    (incident,) = launch.events("incident")
    assert set(incident["hardware"]) >= found
    assert "Hardware: node 1: GPU 1 needs a reset; " in incident["text"]
    assert incident["text"] in launch.shown
    with closing(JobSource(launch.run_dir / "job.json", 0)) as source:
        samples = list(source.samples(time.time()))
    assert ("hardware_findings_total", {"kind": "xid"}, 1) in samples
    labels = {"node": "1", "device": "GPU 1", "kind": "recovery_action"}
    assert ("hardware_finding", labels, 1) in samples


@pytest.mark.end_to_end
@pytest.mark.emulated_only
@pytest.mark.gpus(2, shared=False)
def test_a_lost_gpu_without_a_spare_costs_a_new_launch(tmp_path, plain, monkeypatch):
    for gpu in (0, 1):
        set_health(gpu, fabric=[3, 171, 7])
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("FTRAIN_HOST_NAME", "gpu07")
    notify = f"notify.command='sh -c \"cat >> {tmp_path}/notified\"'"
    # The steps since the newest snapshot are only on the lost GPU and its peer.
    first = run(
        tmp_path, "--nproc-per-node=2", notify, code=75, lapses=["final"], failures=["lost"]
    )
    last_line = first.shown.splitlines()[-1]
    assert "node 0 has broken hardware (GPU 1 has fallen off the bus)" in last_line
    assert last_line.endswith("Bad host: gpu07; to keep pods away, run: kubectl cordon gpu07")
    assert last_line.removeprefix("ftrain: ") in (tmp_path / "notified").read_text()
    (remembered,) = first.events("bad_host")
    assert len(remembered["data"]["gpus"]) == 2
    saved = first.events("end")[-1]["data"]["saved_step"]

    set_health(1, lost=False)
    monkeypatch.setenv("FTRAIN_HOST_NAME", "renamed")
    second = run(tmp_path, "--nproc-per-node=2")
    assert "the run remembers renamed as a bad host (GPU 1 has fallen off the bus)" in second.shown
    assert f"resumes at step {saved} " in second.shown
    (place,) = second.events("formation")[-1]["formation"]["places"]
    assert place["rack"] == "ab000000-0000-0000-0000-000000000000.7"
    assert weights(tmp_path) == plain


@pytest.mark.end_to_end
def test_a_node_with_repeated_cuda_errors_is_replaced(tmp_path, plain):
    if EMULATED:  # only the start waits for these queries, and briefly
        set_health(0, hangs=True)
    launch = run(tmp_path, "--local-nodes=2", "--spares=1", bad_node=1)
    assert weights(tmp_path) == plain
    assert quarantines(launch) == [(1, False)]
    assert f"quarantined: its ranks failed 2 times, last with CUDA error: {FAULT}" in launch.shown


@pytest.mark.end_to_end
@pytest.mark.emulated_only
def test_a_node_whose_network_card_fails_is_replaced(tmp_path, plain):
    """The first error comes from NCCL's watchdog, and the second from a wait."""
    launch = run(tmp_path, "--local-nodes=2", "--spares=1", dead_card=1)
    assert weights(tmp_path) == plain
    assert quarantines(launch) == [(1, False)], launch.shown
    assert re.search("its ranks failed 2 times, last with .*unhandled system error", launch.shown)


@pytest.mark.end_to_end
@pytest.mark.emulated_only
@pytest.mark.skipif(torch.__version__ < "2.15", reason="needs the newer NCCL backend")
def test_a_wait_that_fails_for_a_peer_counts_against_no_node(tmp_path, plain):
    launch = run(tmp_path, "--local-nodes=2", "--spares=1", failures=["peer in wait"] * 2)
    assert weights(tmp_path) == plain
    assert quarantines(launch) == [], launch.shown
    causes = [one["cause"] for one in launch.events("incident")]
    assert ["remote process exited" in cause for cause in causes] == [True, True], causes


@pytest.mark.end_to_end
def test_a_cuda_error_that_follows_the_rank_leaves_no_node_in_quarantine(tmp_path):
    launch = run(tmp_path, "--local-nodes=2", "--spares=2", code=1, bad_rank=1)
    assert quarantines(launch) == [(1, False), (1, True)]
    assert f"raised CUDA error: {FAULT}: 4 failures in a row" in launch.shown


@pytest.mark.end_to_end
@pytest.mark.emulated_only
@pytest.mark.gpus(2, shared=False)
@pytest.mark.parametrize("case", ["container", "overdue"])
def test_new_ranks_wait_for_the_old_ones_memory(tmp_path, monkeypatch, plain, case):
    """Without the wait, the first restart would run out of memory."""
    overdue = case == "overdue"
    monkeypatch.setenv("EMULATED_GPU_PID_OFFSET", str(1 << 22) if case == "container" else "0")
    monkeypatch.setenv("EMULATED_GPU_BYTES", str(1 << 30))
    monkeypatch.setenv("EMULATED_GPU_RELEASE_S", "6")
    tokens = (f"detection.stop_timeout_s={2 if overdue else 60}", "detection.node_lease_s=5")
    launch = run(tmp_path, "--nproc-per-node=2", *tokens, failures=["kill"], ballast=0.7)
    assert weights(tmp_path) == plain
    assert len(launch.events("formation")) == 2, launch.shown
    assert re.search(r"GPU memory to be freed: GPU 0 holds \d+ MB", launch.shown)
    assert "GPU memory is free after" in launch.shown
    assert ("is not free after 2 s (GPU 0 holds" in launch.shown) == overdue
    assert quarantines(launch) == [(0, False), (0, True)] * overdue
