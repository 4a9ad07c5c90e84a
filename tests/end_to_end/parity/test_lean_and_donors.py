"""Nodes are killed in jobs that are short of memory, or whose state other nodes hold too."""

from __future__ import annotations

import pytest
import sharded_job
from launching import INTERVAL
from sharded_job import ShardedRun, recomputed

from ftrain.comms.host.host_memory import available_memory_bytes

pytestmark = pytest.mark.end_to_end

WIDTH, NODES = 512, 3
STATE_BYTES = (WIDTH**2 + 42 * WIDTH + 8) * 12  # weights and AdamW's moments
BOUNDED_LAG = "snapshot.parity_wait_share_max=1"
JOB = {"nodes": NODES, "width": WIDTH, "timeout_s": 200, "checks": "exact"}


def test_a_job_short_of_memory_turns_lean_and_survives_a_rank_and_a_node(tmp_path):
    undisturbed = ShardedRun(tmp_path / "plain", plain=True, steps=17, **JOB)
    # Of all nodes together: lean mode needs 3 copies, and all slots 4.  Other processes change the
    # available memory in either direction before a snapshot manager reads it.
    share = 3.5 * STATE_BYTES / available_memory_bytes()
    faults = "faults.schedule=[{kind:sigkill,rank:2,at_step:8},{kind:node,node:0,at_step:14}]"
    options = (BOUNDED_LAG, f"snapshot.memory_share_max={share:.9f}", faults)
    run = ShardedRun(tmp_path / "lean", *options, steps=17, **JOB)
    run.require_equal(undisturbed)
    assert run.shown.count("2 slots per rank and parity, because 4 slots") == 1
    rank, node = incidents = run.events("incident")
    assert (rank["restore"]["level"], node["restore"]["level"]) == ("memory", "parity")
    for_rank, for_node = recomputed(incidents)
    assert for_rank == 2, run.shown  # lean mode doubles the interval
    assert for_node <= 3 * INTERVAL, run.shown
    assert run.events("memory")[-1]["data"]["slots"] == 2
    assert run.events("published")[-1]["version"]["step"] == 17


def test_a_replaced_ddp_node_fetches_the_state_once_from_both_others(tmp_path, monkeypatch):
    before, after = sharded_job.SOURCE.split("fully_shard(model)")
    ddp = "model = torch.nn.parallel.DistributedDataParallel(model)"
    monkeypatch.setattr(sharded_job, "SOURCE", before + ddp + after)
    options = (BOUNDED_LAG, "--nproc-per-node=2", "snapshot.chunk_bytes=262144")
    undisturbed = ShardedRun(tmp_path / "plain", plain=True, steps=6, **JOB | {"nodes": 6})
    fault = "faults.schedule=[{kind:node,node:1,at_step:5}]"
    run = ShardedRun(tmp_path / "killed", *options, fault, steps=6, **JOB)
    assert run.code == 0, run.shown
    assert sharded_job.read_losses([run.folder], 6, 6) == undisturbed.losses()
    (fetched,) = run.events("fetched")
    assert fetched["data"]["donors"] == [0, 2]
    assert 0.99 < fetched["data"]["nbytes"] / STATE_BYTES < 1.01
