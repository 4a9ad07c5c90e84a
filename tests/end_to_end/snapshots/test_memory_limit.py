"""Jobs in a real memory cgroup need the memory that their snapshots hold."""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path

import pytest
from launching import PATIENT, launched, run_launch, wait_for

from ftrain.comms.host.kernel_files import cgroup_directories, keyed_numbers
from ftrain.snapshot.protocol.memory_plan import MARGIN

pytestmark = pytest.mark.end_to_end

LIMIT = 3 << 30
WIDTH = 2400
STATE_BYTES = WIDTH**2 * 12
STEP_BYTES = 4 * STATE_BYTES  # more than both ranks allocate and free within a step
FREE_BYTES_MIN = int(MARGIN * LIMIT / 2)  # snapshots must give way well before this
TRAIN = f"""
import hashlib, json, os, pathlib, sys, time
import torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
import ftrain
from ftrain.comms.host.host_memory import host_memory

def logged(text):
    return text in pathlib.Path("run/events.jsonl").read_text()

def leak(until):
    "Take memory slowly, until ftrain has said so. However late it does, nobody is killed."
    held = []
    while not logged(until):
        free = host_memory().free_bytes
        if free > {FREE_BYTES_MIN}:
            spare = free - {LIMIT // 16}
            held.append(torch.ones(max(spare // 2, 4 << 20), dtype=torch.uint8))
        time.sleep(0.25)
    while logged("a lost node goes back") and not logged("is checkpointed"):
        time.sleep(0.05)
    return held

def peak():
    "Take all that the job would have without snapshots, but for a little."
    lines = pathlib.Path("/proc/self/maps").read_text().splitlines()
    slots = {{line.split()[4] for line in lines if "memfd:ftrain-rank" in line}}
    nbytes = host_memory().free_bytes + len(slots) * {STATE_BYTES} - {STATE_BYTES // 2}
    torch.ones(nbytes, dtype=torch.uint8)

def stay_near_limit():
    "Leave more than the margin free, but less than twice as much, and wait to be killed."
    held = []
    while not json.loads(pathlib.Path("run/state/coordinator.json").read_text())["near_limit"]:
        if (spare := host_memory().free_bytes - {int(1.6 * MARGIN * LIMIT)}) > 0:
            held.append(torch.ones(max(spare // 2, 4 << 20), dtype=torch.uint8))
        time.sleep(0.25)
    pathlib.Path("near").touch()
    time.sleep(600)

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = fully_shard(torch.nn.Linear({WIDTH}, {WIDTH}))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=int(sys.argv[1]))
for step, _ in session.steps():
    workspace = None
    x = torch.randn(4, {WIDTH}, generator=torch.Generator().manual_seed(100 * step + rank))
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 4 and rank == 0 and os.path.exists("leak"):
        until = pathlib.Path("leak").read_text()
        os.unlink("leak")
        workspace = torch.ones({STEP_BYTES}, dtype=torch.uint8)  # the leak leaves it to steps
        held = leak(until)
        if until != "checkpoints alone":
            del held
    if step == 4 and rank == 0 and sys.argv[2:] == ["near"]:
        stay_near_limit()
    if step % 10 == 7 and sys.argv[2:] == ["peak"]:
        peak()
weights = model.weight.full_tensor().detach().numpy().tobytes()
pathlib.Path(f"weights{{rank}}").write_text(hashlib.sha256(weights).hexdigest())
dist.destroy_process_group()
"""


class Cgroup:
    """A memory cgroup, v1 or v2, and the command that runs another one in it."""

    def __init__(self, path):
        self.path = path
        self.prefix = ("sh", "-c", 'echo $$ > "$0" && exec "$@"', path / "cgroup.procs")

    @property
    def kills(self):
        names = ("memory.oom_control", "memory.events")
        return sum(keyed_numbers(self.path / name)["oom_kill"] for name in names)


@pytest.fixture
def cgroup():
    for parent in cgroup_directories(Path("/"), "memory"):
        path = parent / f"ftrain-test-{os.getpid()}"
        with contextlib.suppress(OSError):
            path.mkdir()
            break
    else:
        pytest.skip("needs permission to create a cgroup")
    try:
        limits = [*path.glob("memory.limit_in_bytes"), *path.glob("memory.max")]
        if not limits:
            pytest.skip("needs a cgroup with the memory controller")
        limits[0].write_text(str(LIMIT))
        for name in ("memory.swappiness", "memory.swap.max"):
            for file in path.glob(name):
                file.write_text("0")
        yield Cgroup(path)
    finally:
        wait_for(lambda: not (path / "cgroup.procs").read_text())
        path.rmdir()


def train(folder, *tokens, arguments=("12",), **options):
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(TRAIN)
    launch = run_launch(
        folder, *tokens, arguments=arguments, env={"OMP_NUM_THREADS": "1"}, **options
    )
    return launch, (folder / "weights0").read_text()


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    options = ("--nproc-per-node=2", "snapshot=off", "checkpoint=off")
    return train(tmp_path_factory.mktemp("undisturbed"), *options)[1]


@pytest.mark.parametrize(
    ("choice", "promise", "level"),
    [
        ("2 slots per rank, ", "goes back to the newest checkpoint", "durable"),
        ("2 slots per rank and parity", "is rebuilt from parity", "parity"),
    ],
    ids=["no_parity", "lean"],
)
def test_a_node_is_lost_after_a_step_down(tmp_path, cgroup, undisturbed, choice, promise, level):
    (tmp_path / "leak").write_text(f"stepping down to {choice}")
    fault = "faults.schedule=[{kind:node,node:1,at_step:10}]"
    options = ["--local-nodes=2", "--nproc-per-node=1", "snapshot.parity_wait_share_max=1", fault]
    launch, weights = train(tmp_path, *options, prefix=cgroup.prefix)
    warnings = [event["text"] for event in launch.events("warning") if "stepping" in event["text"]]
    assert warnings[-1].endswith(f"a lost node {promise}")
    (incident,) = launch.events("incident")
    assert incident["restore"]["level"] == level
    assert incident["restore"]["version"]["step"] >= 3
    assert (weights, cgroup.kills) == (undisturbed, 0)


@pytest.mark.parametrize(("steps", "restarts"), [(5, 0), (12, 1)], ids=["last_step", "mid_run"])
def test_live_state_is_saved_when_snapshots_end(tmp_path, cgroup, undisturbed, steps, restarts):
    """The job keeps the memory that it has taken."""
    (tmp_path / "leak").write_text("checkpoints alone")
    options = ("--nproc-per-node=2", "--max-restarts=0")
    harness = {"prefix": cgroup.prefix, "settings": (*PATIENT, "snapshot.lean=always")}
    launch, weights = train(tmp_path, *options, arguments=(str(steps),), **harness)
    assert launch.events("published")[-1]["version"]["step"] == steps
    incidents = launch.events("incident")
    assert [one["restore"]["version"]["step"] > 5 for one in incidents] == [True] * restarts
    assert (weights == undisturbed, cgroup.kills) == (steps == 12, 0)


def test_an_oom_kill_is_no_restart_and_the_next_launch_has_none(tmp_path, cgroup):
    options = {"prefix": cgroup.prefix, "settings": (*PATIENT, "snapshot.lean=always")}
    launch, _ = train(tmp_path, "--max-restarts=0", arguments=("10", "peak"), **options)
    assert "while snapshots held" in launch.shown
    (incident,) = launch.events("incident")
    assert [failure["kind"] for failure in incident["failures"]] == ["oom"]
    assert incident["restore"]["level"] == "durable"
    assert cgroup.kills == 1
    launch, _ = train(
        tmp_path, "--continue", "--max-restarts=0", arguments=("20", "peak"), **options
    )
    assert "an earlier launch ran short of memory" in launch.shown
    assert (launch.events("incident"), launch.events("memory"), cgroup.kills) == ([], [], 1)


def with_oom_group(cgroup, folder):
    """A command prefix under which the cgroup has memory.oom.group=1.  cgroup v1 lacks that file,
    so there the command gets a private view of /sys/fs/cgroup that has one."""
    if (file := cgroup.path / "memory.oom.group").exists():
        file.write_text("1")
        return cgroup.prefix
    (folder / "memory").mkdir(parents=True)
    (folder / "memory.oom.group").write_text("1")
    mounts = 'mount --bind /sys/fs/cgroup/memory "$0/memory" && mount --rbind "$0" /sys/fs/cgroup'
    return (*cgroup.prefix, "unshare", "--mount", "sh", "-c", f'{mounts} && exec "$@"', folder)


def test_a_launch_steps_down_after_its_whole_container_was_killed(tmp_path, cgroup, undisturbed):
    options = {"prefix": with_oom_group(cgroup, tmp_path / "view"), "settings": PATIENT}
    environment = {"OMP_NUM_THREADS": "1"}
    first = {"arguments": ("12", "near"), "env": environment, **options}
    with launched(tmp_path, TRAIN, "--nproc-per-node=2", **first) as launch:
        wait_for((tmp_path / "near").exists, 150)
        assert "stepping down" not in launch.shown
        pids = [launch.popen.pid, *launch.processes()]
        for number in (signal.SIGSTOP, signal.SIGKILL):  # none may see another's end
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
    launch, weights = train(tmp_path, "--nproc-per-node=2", "--continue", **options)
    assert "node 0 ended without warning near its memory limit" in launch.shown
    assert "so this one has two snapshot slots per rank" in launch.shown
    assert weights == undisturbed
