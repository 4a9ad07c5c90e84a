"""Nodes that still run are swapped for spares, with real processes and signals.

The job is FSDP2 without parity, so only the replaced node has the state that its spare needs.
"""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from launching import Launch, launched, wait_for
from own_host import on_host
from s3_server import free_port

from ftrain.comms.environment import SECRET_VARIABLE
from ftrain.recovery.node_file import node_file_path, read_node_file

TRAINING = """
import hashlib, os, time, torch, ftrain
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from ftrain.comms.environment import launch_context

dist.init_process_group("gloo")
rank, node = dist.get_rank(), launch_context().node
torch.manual_seed(0)
model = fully_shard(torch.nn.Sequential(*[torch.nn.Linear(32, 32) for _ in range(2)]))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=20)
for step, _ in session.steps():
    generator = torch.Generator().manual_seed(1000 * step + rank)
    model(torch.randn(16, 32, generator=generator)).square().mean().backward()
    if FAILS:
        raise RuntimeError(f"device error at {time.time_ns()}")
    optimizer.step()
    optimizer.zero_grad()
    while step in HOLDS and not os.path.exists(f"../go-on-{step}"):
        open(f"../at-{step}-{rank}", "w").close()
        time.sleep(0.02)
weights = b"".join(p.full_tensor().detach().numpy().tobytes() for p in model.parameters())
print("rank", rank, "weights", hashlib.sha256(weights).hexdigest(), flush=True)
dist.destroy_process_group()
"""
# However busy the machine is, no snapshot is skipped or left unfinished.
EVERY_SNAPSHOT = ("snapshot.slots=8", "snapshot.finish_capture_s=10")
SETTINGS = ("--nproc-per-node=1", "snapshot.parity=0", *EVERY_SNAPSHOT)
LOCAL = ("--local-nodes=2", *SETTINGS)
PTRACE_SEIZE, WAIT_ALL = 0x4206, 0x40000000


def source(fails="False", holds=()):
    return TRAINING.replace("FAILS", fails).replace("HOLDS", str(holds))


def folder(parent: Path, name="job") -> Path:
    (parent / name).mkdir(exist_ok=True)
    return parent / name


def members(launch):
    return [[p["node"] for p in e["formation"]["places"]] for e in launch.events("formation")]


def quarantines(launch):
    return [(e["data"]["node"], e["data"]["released"]) for e in launch.events("quarantine")]


def weights(launch):
    return {line.split("weights ")[1] for line in launch.shown.splitlines() if "weights " in line}


def holding(parent: Path, step: int):
    wait_for(lambda: all((parent / f"at-{step}-{rank}").exists() for rank in (0, 1)), 120)


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    one_node = ("--nproc-per-node=2", "snapshot=off", "checkpoint=off", "launch.threads_per_rank=1")
    with launched(tmp_path_factory.mktemp("undisturbed"), source(), *one_node) as launch:
        assert launch.wait() == 0
    assert len(weights(launch)) == 1
    return weights(launch)


@pytest.mark.end_to_end
def test_a_failing_node_hands_its_state_to_a_healthy_spare(tmp_path, undisturbed):
    health = tmp_path / "health.sh"
    health.write_text(
        f"echo $FTRAIN_NODE >> {tmp_path}/checked\n"
        '[ $FTRAIN_NODE != 2 ] || { echo "GPU 3 fell off the bus"; exit 9; }\n'
    )
    options = (*LOCAL, "--spares=2", f"detection.health_command='sh {health}'")
    with launched(
        folder(tmp_path), source("node == 1 and step >= 8"), *options, checks="exact"
    ) as launch:
        assert launch.wait() == 0
    assert members(launch) == [[0, 1], [0, 1], [0, 3]]
    assert sorted(quarantines(launch)) == [(1, False), (2, False)]
    assert "node 1 is quarantined: its ranks failed 2 times, last with RuntimeError" in launch.shown
    assert "its health command failed with exit code 9: GPU 3 fell off the bus" in launch.shown
    assert (tmp_path / "checked").read_text().split().count("0") == 3  # before each start
    last = launch.events("formation")[-1]["formation"]
    assert [donor["node"] for donor in last["donors"]] == [1]
    assert (last["restore"]["level"], last["restore"]["version"]["step"]) == ("memory", 6)
    assert weights(launch) == undisturbed


@pytest.mark.end_to_end
@pytest.mark.parametrize("parity", [pytest.param(0, marks=pytest.mark.soak), 1])
def test_the_injected_bad_node_is_replaced(tmp_path, undisturbed, parity):
    fault = "faults.schedule=[{kind:bad_node,node:0,at_step:5}]"
    paced = source().replace("    optimizer.step()", "    time.sleep(0.1)\n    optimizer.step()")
    options = ("--local-nodes=2", "--nproc-per-node=1", "--spares=1", f"snapshot.parity={parity}")
    with launched(folder(tmp_path), paced, *options, fault) as launch:
        assert launch.wait() == 0
    assert members(launch) == [[0, 1], [0, 1], [2, 1]]
    assert launch.events("warning") == []
    assert weights(launch) == undisturbed


@pytest.mark.end_to_end
def test_a_failure_that_follows_the_rank_ends_the_job_with_its_state_saved(tmp_path, undisturbed):
    buggy = source("rank == 1 and step == 8 and not os.path.exists('fixed')")
    with launched(folder(tmp_path), buggy, *LOCAL, "--spares=2") as launch:
        assert launch.wait() == 1
    assert members(launch) == [[0, 1], [0, 1], [0, 2], [0, 2]]
    assert quarantines(launch) == []
    assert "trying without node 1" in launch.shown
    assert "node 1 may be used again: the failure came back without it" in launch.shown
    assert "4 failures in a row" in launch.shown
    assert "step 6 is saved" in launch.shown  # by node 1: the spare never took a snapshot
    (launch.folder / "fixed").touch()
    with launched(launch.folder, buggy, *LOCAL, "launch.stop_grace_s=0.0001") as again:
        assert again.wait() == 0
    assert again.shown.count("writing a checkpoint took") == 1  # longer than that grace period
    assert "resumes at step 6" in again.shown
    assert weights(again) == undisturbed


@pytest.mark.end_to_end
def test_a_node_whose_rank_does_not_end_is_replaced(tmp_path, undisturbed):
    """The agent cannot reap a killed rank until its tracer does, as if it hung in a driver."""
    options = (*LOCAL, "--spares=1", "detection.stop_timeout_s=3")
    with launched(folder(tmp_path), source(holds=(8,)), *options) as launch:
        holding(tmp_path, 8)
        other, stuck = (
            read_node_file(node_file_path(launch.run_dir, node)).ranks[0].pid for node in (0, 1)
        )
        if ctypes.CDLL(None).ptrace(PTRACE_SEIZE, stuck, None, None):
            pytest.skip("this system does not let a test trace its own processes")
        try:
            os.kill(other, signal.SIGKILL)
            wait_for(lambda: quarantines(launch))
            launch.kill("ftrain.launch.coordinator")
            (tmp_path / "go-on-8").touch()
            wait_for(lambda: weights(launch))
        finally:
            os.kill(stuck, signal.SIGKILL)
            os.waitpid(stuck, WAIT_ALL)
        assert launch.wait() == 0
    assert quarantines(launch) == [(1, False)]
    assert "node 1 is quarantined: its ranks could not be stopped" in launch.shown
    assert members(launch)[-1] == [0, 2]
    assert launch.events("formation")[-1]["formation"]["restore"]["level"] == "memory"
    assert weights(launch) == undisturbed


@pytest.mark.end_to_end
@pytest.mark.waits
def test_an_unhealthy_node_without_a_spare_is_waited_for_but_not_for_ever(tmp_path):
    command = "detection.health_command='test -e healthy'"
    options = ("--nproc-per-node=1", "detection.node_lease_s=3", command)
    with launched(tmp_path, "print('began')", *options, "detection.spare_timeout_s=1") as launch:
        assert launch.wait() == 1
    assert "began" not in launch.shown
    assert "(its health command failed with exit code 1), and no spare came" in launch.shown
    with launched(tmp_path, "print('began')", *options) as launch:
        wait_for(lambda: "node 0 is quarantined" in launch.shown)
        (tmp_path / "healthy").touch()
        assert launch.wait() == 0
    assert "began" in launch.shown


# ---------------------------------------------------------------- draining


class Hosts(ExitStack):
    """One launch for each node, of a job of two nodes with ``launch.drain``."""

    def __init__(self, place: Path, spares: int) -> None:
        super().__init__()
        self.place, self.spares = place, spares
        self.endpoint = f"127.0.0.1:{free_port()}"

    def start(self, node: int) -> Launch:
        host = folder(self.place, f"host{node}")
        (host / "train.py").write_text(source(holds=(7, 9, 14)))
        where = ["--nnodes=2", f"--node-rank={node}", f"--rdzv-endpoint={self.endpoint}"]
        same = ["--run-id=pair", f"--spares={self.spares}", f"checkpoint.dir={self.place}/durable"]
        drain = ["launch.drain=true", "launch.stop_grace_s=120"]
        return self.enter_context(
            Launch(host, *where, *same, *drain, *SETTINGS, prefix=on_host(f"gpu{node}"))
        )

    def start_all(self) -> list[Launch]:
        """Returns when the members hold in step 7 and the spares' agents run."""
        found = [self.start(node) for node in (0, 1)]
        holding(self.place, 7)
        found += [self.start(node) for node in range(2, 2 + self.spares)]
        for node, launch in enumerate(found):
            wait_for(node_file_path(launch.run_dir, node).exists)
        return found


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hosts]:
    monkeypatch.setenv(SECRET_VARIABLE, "correct horse battery staple, and more")
    with Hosts(tmp_path, spares=1) as found:
        yield found


@pytest.mark.end_to_end
def test_drained_hosts_leave_and_the_job_goes_on(hosts, undisturbed):
    hosts.spares = 2
    first, drained, idle, spare = hosts.start_all()
    idle.popen.terminate()
    assert idle.wait() == 75
    assert members(first) == [[0, 1]]
    drained.popen.terminate()
    (hosts.place / "go-on-7").touch()  # the move waits for a new snapshot
    wait_for(lambda: len(members(first)) == 2)
    (hosts.place / "go-on-9").touch()
    assert drained.wait() == 75  # while the job holds in step 14
    assert "node 1 has left the job" in drained.shown
    (hosts.place / "go-on-14").touch()
    assert (first.wait(), spare.wait()) == (0, 0)
    assert members(first) == [[0, 1], [0, 3]]
    (incident,) = first.events("incident")
    assert incident["cause"] == "node 1 was drained (SIGTERM)"
    assert incident["steps_recomputed"] <= 1
    assert weights(first) == weights(spare) == undisturbed


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    "who",
    [
        pytest.param("all", marks=pytest.mark.soak),
        "all but the first",
        pytest.param("the first after the swap", marks=pytest.mark.soak),
    ],
)
def test_a_job_that_cannot_go_on_is_saved(hosts, who):
    launches = first, member, spare = hosts.start_all()
    member.popen.terminate()
    if who == "the first after the swap":
        (hosts.place / "go-on-7").touch()
        wait_for(lambda: len(members(first)) == 2)
        first.popen.terminate()
    else:
        spare.popen.terminate()
        if who == "all":
            first.popen.terminate()
        wait_for(lambda: any("stopping" in event["text"] for event in first.events("phase")))
    for step in (7, 9):
        (hosts.place / f"go-on-{step}").touch()
    assert [launch.wait() for launch in launches] == [75, 75, 75]
    assert first.events("published")[-1]["version"]["step"] >= 8
