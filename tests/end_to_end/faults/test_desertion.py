"""A rank that leaves out what the others wait for is named, wherever the others are."""

from __future__ import annotations

from pathlib import Path

import pytest
from small_runs import events, last_losses, run

pytestmark = pytest.mark.end_to_end

SENTENCE = "it ended with code 0 while others wait for it in a collective"


@pytest.mark.parametrize("rank", [1, pytest.param(0, marks=pytest.mark.soak)])
def test_a_collective_skipped_on_another_node_is_a_desync_and_is_undone(
    tmp_path: Path, undisturbed: list[dict[int, float]], rank: int
) -> None:
    faults = ["faults.kind=skip_collective", "faults.at_step=10", f"faults.rank={rank}"]
    layout = ["--local-nodes=2", "--nproc-per-node=1", "detection.hang_s=3"]
    # The counts are compared periodically, so the first attempt must not reach its end.
    run(
        tmp_path / "run",
        [*layout, *faults],
        ["--steps", "100", "--hold-at", "99"],
        checks=["restored"],  # the first run of the repeated steps was wrong
    )
    (incident,) = events(tmp_path / "run", "incident")
    assert [(f["rank"], f["kind"]) for f in incident["failures"]] == [(rank, "desync")]
    assert "collectives up to step" in incident["cause"]
    assert last_losses(tmp_path / "run", 40) == undisturbed


@pytest.mark.waits
def test_a_rank_that_leaves_is_named_when_connections_break(tmp_path: Path) -> None:
    """Each time anew: the job ends, and says why."""
    leaving = ["--steps", "60", "--leave-at", "11", "--leave-again"]
    options = ["--nproc-per-node", "2", "launch.max_restarts=1", "detection.hang_s=3"]
    output = run(tmp_path / "run", options, leaving, code=1)
    assert f"rank 1 (node 0) failed: {SENTENCE}" in output
    (end,) = events(tmp_path / "run", "error")
    assert SENTENCE in end["text"]
    assert "2 failures in a row" in end["text"]
