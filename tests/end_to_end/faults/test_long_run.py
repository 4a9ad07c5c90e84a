"""Half an hour of mixed faults on four nodes: the weights of plain torchrun, and no leaks.

``FTRAIN_SOAK_MINUTES`` changes the length; there is a fault every 22 s.
"""

import os
import random
import subprocess
import sys
import time
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path
from statistics import median

import pytest
from launching import Launch

from ftrain.comms.monitoring.events import read_events
from ftrain.recovery.node_file import read_node_files

MINUTES = float(os.environ.get("FTRAIN_SOAK_MINUTES", "30"))
STEP_S, STEPS_PER_FAULT = 0.5, 44
STEPS = round(MINUTES * 60 / STEP_S)

SOURCE = """
import hashlib, os, sys, time
import torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard

steps, began_s, step_s = int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3])
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(
    torch.nn.Linear(32, 256), torch.nn.Tanh(), torch.nn.Dropout(0.1), torch.nn.Linear(256, 32)
)
fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
torch.manual_seed(1 + dist.get_rank())
loop = range(steps)
if step_s:
    import ftrain
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=steps)
    loop = (step for step, _ in session.steps())
for step in loop:
    x = torch.randn(16, 32)
    (model(x) - x.roll(1, 1)).square().mean().backward()
    time.sleep(max(step_s / 4, min(step_s, began_s + step * step_s - time.time())))
    optimizer.step()
    optimizer.zero_grad()
weights = b"".join(p.full_tensor().detach().numpy().tobytes() for p in model.parameters())
if dist.get_rank() == 0:
    with open(sys.argv[4], "w") as file:
        file.write(hashlib.sha256(weights).hexdigest())
dist.destroy_process_group()
"""

OF_A_RANK = ["sigkill", "sigstop", "segfault", "exit", "exception", "gil_hang"]
OF_A_NODE = ["node", "node", "snapshot_manager", "fork_server", "agent"]
SLOW_ON_A_NODE = ["slow_snapshot_manager", "slow_fork_server", "slow_agent"]
LASTING = ["slow_rank", "slow_coordinator", "slow_disk", "full_disk", "failing_disk"]
LINKS = ["slow_link", "cut_link"] if os.geteuid() == 0 else []


def schedule():
    """Node 0's helpers are never killed, nor is the coordinator after the start: leaks add up."""
    draw = random.Random(0)
    kinds = OF_A_RANK + OF_A_NODE + SLOW_ON_A_NODE + LASTING + LINKS
    faults, remaining = [], ["coordinator", "sigkill", "coordinator"]
    for step in range(STEPS_PER_FAULT // 2, STEPS - STEPS_PER_FAULT // 2, STEPS_PER_FAULT):
        remaining = remaining or draw.sample(kinds, len(kinds))
        kind = remaining.pop()
        fault = f"kind:{kind},at_step:{step}"
        if kind in OF_A_NODE + SLOW_ON_A_NODE:
            fault += f",node:{draw.randrange(1, 5)}"
        if kind in SLOW_ON_A_NODE + LASTING + LINKS:
            fault += f",duration_s:{draw.choice([4, 10, 25]) if kind != 'cut_link' else 4}"
        faults.append(f"{{{fault}}}")
    return faults


def usage(run_dir, supervisor):
    """Resident MiB and open descriptors of the processes that live through the whole run."""
    pids = {"supervisor": supervisor}
    with suppress(OSError, ValueError):
        pids["coordinator"] = int((run_dir / "state" / "coordinator.pid").read_text())
    for node in read_node_files(run_dir, 0):
        pids |= {"agent": node.agent_pid, "snapshot manager": node.smp_pid}
        pids["fork server"] = node.worker_server_pid
    for name, pid in pids.items():
        with suppress(OSError):
            pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
            descriptors = len(list(Path(f"/proc/{pid}/fd").iterdir()))
            yield name, pages * os.sysconf("SC_PAGESIZE") / 2**20, descriptors


@pytest.mark.soak
@pytest.mark.timeout(MINUTES * 120 + 600)
def test_mixed_faults_for_half_an_hour(tmp_path):
    (tmp_path / "train.py").write_text(SOURCE)
    run_dir, faults = tmp_path / "run", schedule()
    common = {"cwd": tmp_path, "env": {**os.environ, "OMP_NUM_THREADS": "1"}}
    options = ["--local-nodes=4", "--spares=1", "checkpoint.every_s=15"]
    samples = defaultdict(list)
    with Launch(
        tmp_path,
        *options,
        f"faults.schedule=[{','.join(faults)}]",
        arguments=[STEPS, time.time(), STEP_S, "disturbed"],
        settings=(),
        env=common["env"],
        lapses=("snapshot", "parity", "checkpoint"),
    ) as launch:
        while launch.popen.poll() is None:
            time.sleep(1)
            for name, *values in usage(run_dir, launch.popen.pid):
                samples[name].append(values)
        assert launch.wait() == 0

    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=4"]
    subprocess.run([*torchrun, "train.py", str(STEPS), "0", "0", "plain"], check=True, **common)
    assert (tmp_path / "disturbed").read_text() == (tmp_path / "plain").read_text()

    begun = [e for e in read_events(run_dir / "faults.jsonl") if e["kind"] == "fault_begin"]
    incidents = [e for e in read_events(run_dir / "events.jsonl") if e["kind"] == "incident"]
    print(f"\n{len(begun)} faults: {Counter(e['fault'] for e in begun)}")
    print(f"{len(incidents)} incidents: {Counter(e['restore']['level'] for e in incidents)}")
    print(f"steps recomputed: {Counter(e['steps_recomputed'] for e in incidents)}")
    assert len(begun) >= 2 * MINUTES
    assert len(samples) == 5
    growth = {}
    for name, series in samples.items():
        quarter = len(series) // 4
        parts = series[quarter : 2 * quarter], series[3 * quarter :]
        early, late = ([median(column) for column in zip(*part, strict=True)] for part in parts)
        print(f"{name}: {early[0]:.1f} -> {late[0]:.1f} MiB, {early[1]} -> {late[1]} descriptors")
        growth[name] = late[0] - early[0], late[1] - early[1]
    assert all(mib < 4 and descriptors <= 3 for mib, descriptors in growth.values()), growth
