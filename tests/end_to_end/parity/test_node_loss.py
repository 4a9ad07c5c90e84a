"""Nodes whose state is nowhere else are lost with their memory: parity gives it back to the bit."""

from __future__ import annotations

from pathlib import Path

import pytest
from launching import INTERVAL, launched
from sharded_job import SOURCE, ShardedRun, read_losses, recomputed

JOB = {"steps": 18, "pause_s": 0.06, "checks": "exact"}
BOUNDED = ("snapshot.parity_lag_max=1", "snapshot.parity_wait_share_max=1")  # on a busy machine too


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> ShardedRun:
    """The run that every other one has to equal."""
    return ShardedRun(
        tmp_path_factory.mktemp("undisturbed") / "run", steps=JOB["steps"], plain=True
    )


def kill(node: int, step: int, phase: str = "any") -> str:
    """One fault of a schedule."""
    return f"{{kind:node,node:{node},at_step:{step},phase:{phase}}}"


def schedule(*faults: str) -> str:
    """The option."""
    return f"faults.schedule=[{','.join(faults)}]"


@pytest.mark.soak
def test_nodes_that_are_lost_one_after_the_other_cost_an_interval_each(tmp_path, undisturbed):
    lost = kill(2, 5), kill(0, 11, "forward_backward"), kill(2, 17, "optimizer")
    run = ShardedRun(tmp_path / "run", schedule(*lost), *BOUNDED, **JOB)
    run.require_equal(undisturbed)
    incidents = run.events("incident")
    assert [incident["restore"]["level"] for incident in incidents] == ["parity"] * 3
    assert max(recomputed(incidents)) <= INTERVAL
    assert len(run.events("rebuilt")) == len(run.events("protected")) == 3


@pytest.mark.end_to_end
def test_more_nodes_than_parity_stands_is_said_and_the_durable_version_serves(
    tmp_path: Path, undisturbed: ShardedRun
) -> None:
    faults = schedule(kill(1, 14), kill(2, 14))
    run = ShardedRun(tmp_path / "run", faults, "checkpoint.every_steps=9", *BOUNDED, **JOB)
    run.require_equal(undisturbed)
    assert "lost with nodes 1, 2: 2 of 4, and its parity survives the loss of 1" in run.shown
    assert {i["restore"]["level"] for i in run.events("incident")} <= {"durable", "parity"}


@pytest.mark.end_to_end
def test_two_nodes_at_once_with_two_spares(tmp_path: Path, undisturbed: ShardedRun) -> None:
    faults = schedule(kill(0, 14), kill(3, 14))
    options = ["snapshot.parity=2", "--spares=2", *BOUNDED]
    run = ShardedRun(tmp_path / "run", faults, *options, **JOB)
    run.require_equal(undisturbed)
    incidents = run.events("incident")
    assert {incident["restore"]["level"] for incident in incidents} == {"parity"}
    assert max(recomputed(incidents)) <= INTERVAL


@pytest.mark.end_to_end
def test_survivors_divide_a_lost_nodes_ranks_when_the_job_stops(tmp_path):
    plain = ShardedRun(tmp_path / "plain", nodes=6, steps=12, width=300, plain=True)
    place, script = ("--local-nodes=3", "--nproc-per-node=2"), {"arguments": (12, 300, 0.06)}
    outage = schedule("{kind:node,node:1,at_step:8,down_s:600}"), "launch.replace_timeout_s=1"
    with launched(
        tmp_path, SOURCE, *place, *outage, *BOUNDED, lapses=("final",), **script
    ) as first:
        assert first.wait() == 75
    one, other = (event["data"]["nbytes"] for event in first.events("written"))
    assert one == pytest.approx(other, rel=0.05)
    with launched(tmp_path, SOURCE, *place, **script) as second:
        assert second.wait() == 0
    assert "resumes at step 6 " in second.shown
    assert read_losses([tmp_path], 6, 12) == plain.losses()


@pytest.mark.end_to_end
def test_all_ranks_die_at_once_and_a_node_is_lost_while_there_is_no_coordinator(
    tmp_path: Path, undisturbed: ShardedRun
) -> None:
    """Parity rounds need no coordinator. Node 0 leads them, and the ranks meet there."""
    ranks = [f"{{kind:sigkill,rank:{rank},at_step:5}}" for rank in range(4)]
    down = "{kind:coordinator,at_step:9,down_s:3}"
    run = ShardedRun(tmp_path / "run", schedule(*ranks, down, kill(0, 14)), *BOUNDED, **JOB)
    run.require_equal(undisturbed)
    *killed, lost = run.events("incident")
    assert {incident["restore"]["level"] for incident in killed} == {"memory"}
    assert max(recomputed(killed)) <= INTERVAL
    assert lost["restore"]["level"] == "parity"
    assert lost["steps_recomputed"] <= INTERVAL
    assert len(run.events("rebuilt")) == len(run.events("protected")) == 1
    assert "parity: any 1 of 4 nodes may be lost at once" in run.events("worth")[0]["text"]
