"""Parity keeps up with training when other processes compete for every core."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from launching import INTERVAL, wait_for
from sharded_job import ShardedRun

SIZE = {"nodes": 3, "steps": 38, "timeout_s": 300}


def busy_run(folder, node):
    """Kill a node at step 31, with four busy processes per core from the first step on."""
    fault = f"faults.schedule=[{{kind:node,node:{node},at_step:31}}]"
    busy = []
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(ShardedRun, folder, "--spares=1", fault, pause_s=0.1, **SIZE)
        try:
            wait_for(lambda: run.done() or (folder / "losses-0").exists())
            spin = ["sh", "-c", "while kill -0 $PPID; do :; done"]
            busy.extend(subprocess.Popen(spin) for _ in range(4 * len(os.sched_getaffinity(0))))
            return run.result()
        finally:
            for process in busy:
                process.kill()
                process.wait()


@pytest.mark.end_to_end
def test_slow_parity_holds_training_within_the_lag(tmp_path):
    """The rate limit makes a parity round last many steps."""
    run = ShardedRun(
        tmp_path / "run",
        "faults.schedule=[{kind:node,node:1,at_step:11}]",
        "snapshot.parity_lag_max=2",
        "snapshot.parity_bytes_per_s_max=4000000",
        "snapshot.parity_wait_share_max=1",
        nodes=2,
        steps=14,
        width=512,
        checks="exact",
    )
    assert run.code == 0, run.shown
    (incident,) = run.events("incident")
    assert incident["restore"]["level"] == "parity", run.shown
    assert incident["steps_recomputed"] <= 2 * INTERVAL, run.shown


@pytest.mark.end_to_end
def test_training_continues_with_a_warning_when_parity_cannot_keep_up(tmp_path):
    options = "snapshot.parity_bytes_per_s_max=4000000", "snapshot.parity_wait_s_max=0.1"
    options += ("snapshot.parity_lag_max=1",)
    run = ShardedRun(tmp_path / "run", *options, nodes=2, steps=5, width=1024, lapses=("parity",))
    assert run.code == 0, run.shown
    assert "Training continues without waiting for parity" in run.shown


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    return ShardedRun(tmp_path_factory.mktemp("undisturbed") / "run", **SIZE)


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize("trial", range(10))
def test_a_lost_node_is_rebuilt_from_recent_parity(tmp_path, undisturbed, trial):
    run = busy_run(tmp_path / "run", node=trial % 3)
    run.require_equal(undisturbed)
    (incident,) = run.events("incident")
    assert incident["restore"]["level"] == "parity", run.shown
    assert incident["steps_recomputed"] <= 3 * INTERVAL, run.shown
    assert [node for node, _ in incident["nodes"]] == [trial % 3]
