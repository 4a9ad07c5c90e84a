"""``snapshot.overhead_max`` through ``ftrain launch``."""

import os
import signal
from pathlib import Path

import pytest
from budget_runs import require_undisturbed_weights
from launching import launched, rows, wait_for

from ftrain.recovery.node_file import node_file_path, read_node_file

SCRIPT = """
import os, time, torch, torch.distributed as dist, ftrain

dist.init_process_group("gloo")
layer = torch.nn.Linear(4, 4)
layer.bias.requires_grad = False
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD([layer.weight], 0.01)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6)
for step, _ in session.steps():
    model(torch.ones(4)).sum().backward()
    time.sleep(0.02)
    if step % 3 == 2:
        optimizer.step()
        optimizer.zero_grad()
"""


@pytest.mark.end_to_end
def test_a_rank_and_a_node_are_lost_while_the_interval_changes(tmp_path):
    require_undisturbed_weights(tmp_path)


@pytest.mark.end_to_end
def test_without_a_budget_for_snapshots_checkpoints_go_on_and_a_stop_saves_the_newest_step(
    tmp_path,
):
    tokens = "--nproc-per-node=2", "snapshot.overhead_max=1e-6", "checkpoint.every_s=0.5"
    with launched(tmp_path, SCRIPT, *tokens) as launch:
        (announced,) = wait_for(lambda: launch.events("schedule"))
        assert "too small for regular snapshots" in announced["text"]
        wait_for(lambda: announced["text"] in launch.shown)
        before = len(launch.events("published"))
        wait_for(lambda: len(launch.events("published")) >= before + 2)
        launch.popen.terminate()
        assert launch.wait() == 75
        done = rows(launch.run_dir / "steps" / "rank0.jsonl")[-1]["step"] + 1
        assert f"with step {done // 3 * 3} saved" in launch.shown


@pytest.mark.end_to_end
def test_a_drain_takes_a_snapshot_of_its_own(tmp_path):
    tokens = "--local-nodes=2", "--spares=1", "launch.drain=true", "launch.stop_grace_s=300"
    with launched(
        tmp_path, SCRIPT, *tokens, "snapshot.every_steps=1000000", update_steps=3
    ) as launch:
        records = launch.run_dir / "steps" / "rank0.jsonl"
        wait_for(lambda: len(rows(records)) > 30)
        agent = read_node_file(node_file_path(launch.run_dir, 1)).agent_pid
        os.kill(agent, signal.SIGTERM)
        (incident,) = wait_for(lambda: launch.events("incident"))
        assert incident["cause"] == "node 1 was drained (SIGTERM)"
        assert incident["restore"]["version"]["step"] >= 30
        assert incident["steps_recomputed"] <= 3  # the restart check may repeat one update
        wait_for(lambda: not Path("/proc", str(agent)).exists())  # it has been dismissed
