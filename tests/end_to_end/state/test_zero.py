"""ZeRO-1 by torch's own optimizer: each rank keeps the moments of some parameters."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from launching import run_launch
from locations import SCRIPTS

pytestmark = pytest.mark.end_to_end

JOB = SCRIPTS / "pytorch/zero_job.py"


def launch(folder, ranks=2, *tokens, **options):
    folder.mkdir(exist_ok=True)
    return run_launch(folder, f"--nproc-per-node={ranks}", *tokens, script=JOB, **options).shown


def losses(folder: Path) -> list[dict[int, float]]:
    """By rank and step; a step that was done twice must have the same loss twice."""
    found = []
    for log in sorted((folder / "run/steps").glob("rank*.jsonl")):
        mine: dict[int, float] = {}
        for record in map(json.loads, log.read_text().splitlines()):
            if record["kind"] == "step":
                assert mine.setdefault(record["step"], record["loss"]) == record["loss"]
        found.append(mine)
    return found


def undisturbed(folder: Path) -> list[dict[int, float]]:
    launch(folder)
    expected = losses(folder)
    assert [len(of_rank) for of_rank in expected] == [24, 24]
    return expected


def test_sharded_optimizer_state_is_restored_with_as_many_ranks_only(tmp_path: Path) -> None:
    expected = undisturbed(tmp_path / "a")
    faults = {"env": {"KILL": "1", "END": "20"}, "lapses": ("final",)}
    shown = launch(tmp_path, 2, "--max-restarts=1", code=1, checks=["exact"] * 2, **faults)
    assert "died: SIGKILL. Restarted from memory" in shown
    shown = launch(tmp_path, 1, code=2)
    assert "resharding to 1" in shown
    assert "launch with as many ranks as then" in shown
    assert "Traceback" not in shown
    assert "step 18" in launch(tmp_path)
    assert losses(tmp_path) == expected
