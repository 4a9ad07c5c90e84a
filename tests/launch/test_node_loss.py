"""Nodes whose state is nowhere else are lost with their memory: parity gives it back to the bit."""

from __future__ import annotations

from pathlib import Path

import pytest
from sharded_job import ShardedRun, recomputed

JOB = {"steps": 24, "pause_s": 0.06}  # a step that protecting fits into
BOUNDED = ("snapshot.parity_lag_max=2", "snapshot.parity_wait_share_max=1")  # on a busy machine too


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


@pytest.mark.exclusive
@pytest.mark.parametrize(
    "lost",
    [
        pytest.param([kill(0, 12, "forward_backward")], id="one", marks=pytest.mark.slow),
        pytest.param(
            [kill(2, 6), kill(0, 12, "forward_backward"), kill(2, 18, "optimizer")],
            id="three",
            marks=pytest.mark.soak,
        ),
    ],
)
def test_nodes_that_are_lost_one_after_the_other_cost_a_step_each(
    tmp_path: Path, undisturbed: ShardedRun, lost: list[str]
) -> None:
    """Node 0 among them, where the ranks meet and which leads the rounds."""
    run = ShardedRun(tmp_path / "run", schedule(*lost), **JOB)
    run.require_equal(undisturbed)
    incidents = run.events("incident")
    assert len(incidents) == len(lost)
    assert all(incident["restore"]["level"] == "parity" for incident in incidents)
    assert max(recomputed(incidents)) <= 2
    assert len(run.events("rebuilt")) == len(lost)
    assert len(run.events("protected")) == len(lost)  # each time until all was protected again
    assert "parity: any 1 of 4 nodes may be lost at once" in run.shown


@pytest.mark.slow
def test_more_nodes_than_parity_stands_is_said_and_the_durable_version_serves(
    tmp_path: Path, undisturbed: ShardedRun
) -> None:
    faults = schedule(kill(1, 14), kill(2, 14))
    run = ShardedRun(tmp_path / "run", faults, "checkpoint.durable_every_steps=5", **JOB)
    run.require_equal(undisturbed)
    assert "lost with nodes 1, 2: 2 of 4, and its parity survives the loss of 1" in run.shown
    assert {i["restore"]["level"] for i in run.events("incident")} <= {"durable", "parity"}


@pytest.mark.slow
def test_two_nodes_at_once_with_two_spares(tmp_path: Path, undisturbed: ShardedRun) -> None:
    faults = schedule(kill(0, 14), kill(3, 14))
    options = ["snapshot.parity=2", "--spares=2", *BOUNDED]
    run = ShardedRun(tmp_path / "run", faults, *options, **JOB)
    run.require_equal(undisturbed)
    incidents = run.events("incident")
    assert {incident["restore"]["level"] for incident in incidents} == {"parity"}
    assert max(recomputed(incidents)) <= 2


@pytest.mark.slow
def test_all_ranks_die_at_once_and_a_node_is_lost_while_there_is_no_coordinator(
    tmp_path: Path, undisturbed: ShardedRun
) -> None:
    """Parity rounds need no coordinator: the newest snapshot is protected all the same."""
    ranks = [f"{{kind:sigkill,rank:{rank},at_step:4}}" for rank in range(4)]
    down = "{kind:coordinator,at_step:12,down_s:4}"
    run = ShardedRun(tmp_path / "run", schedule(*ranks, down, kill(1, 18)), *BOUNDED, **JOB)
    run.require_equal(undisturbed)
    *killed, lost = run.events("incident")
    assert {incident["restore"]["level"] for incident in killed} == {"memory"}
    assert max(recomputed(killed)) <= 1
    assert lost["restore"]["level"] == "parity"
    assert lost["steps_recomputed"] <= 2
