"""A job that is large enough for its snapshot managers to form a tree."""

import os
import signal

import pytest
import torch
from launching import launched, rows, wait_for

from ftrain.recovery.node_file import read_node_files

NODES = 10
SOURCE = """
import json, time
import torch, torch.distributed as dist
import ftrain

dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(32, 8))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
torch.manual_seed(rank)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6)
with open(f"draws-{rank}", "a") as out:
    for step, _ in session.steps():
        batch = torch.randn(32)
        model(batch).square().mean().backward()
        time.sleep(0.1)
        optimizer.step()
        optimizer.zero_grad()
        print(json.dumps({"step": step, "drawn": batch[0].item()}), file=out, flush=True)
"""


@pytest.mark.end_to_end
@pytest.mark.exclusive
@pytest.mark.timeout(900)
def test_a_lost_node_gets_its_rng_state_from_one_of_its_holders(tmp_path):
    """Node 1 is inside the tree, and node 0 does not keep its non-sharded state."""
    with launched(tmp_path, SOURCE, f"--local-nodes={NODES}") as launch:
        run_dir = launch.run_dir
        snapshots = run_dir / "protection.jsonl"
        wait_for(lambda: any(row["snapshot_step"] >= 4 for row in rows(snapshots)), 300)
        (agent,) = (file.agent_pid for file in read_node_files(run_dir) if file.node == 1)
        os.kill(agent, signal.SIGKILL)
        (incident,) = wait_for(lambda: launch.events("incident"), 300)
        taken = len(rows(tmp_path / "draws-1"))
        wait_for(lambda: len(rows(tmp_path / "draws-1")) >= taken + 2, 120)
    assert incident["restore"]["level"] == "memory"
    assert incident["restore"]["version"]["step"] > 0
    nearest = dict(launch.events("formation")[-1]["formation"]["restore"]["nearest"])
    assert nearest[1][:4] == [3, 5, 7, 9]
    assert not launch.events("parity")
    for rank in range(NODES):
        found = {(row["step"], row["drawn"]) for row in rows(tmp_path / f"draws-{rank}")}
        generator = torch.Generator().manual_seed(rank)
        expected = [torch.randn(32, generator=generator)[0].item() for _ in found]
        assert found == set(enumerate(expected))
