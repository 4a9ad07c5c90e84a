"""Replica groups of several ranks, with DDP or FSDP2 inside: each lives and dies as one."""

from __future__ import annotations

import signal
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from locations import SCRIPTS
from s3_server import free_port
from test_replica_groups import Fleet, joined

RANKS = 2
TWO_RANKS = ("--nproc-per-node", str(RANKS))
STATE = ("weights", "moments", "gradients")
Rows = dict[tuple[int, int], list[dict[str, Any]]]


class GroupedFleet(Fleet):
    """Two groups of two ranks; the logs are named by group and rank."""

    script = SCRIPTS / "fleets/grouped_job.py"

    def __init__(
        self, folder: Path, *script: str, groups: int = 2, options: tuple[str, ...] = ()
    ) -> None:
        super().__init__(folder, groups, *script, options=(*TWO_RANKS, *options))

    def all_rows(self) -> Rows:
        names = [(group, rank) for group in range(self.groups) for rank in range(RANKS)]
        return {(group, rank): self.rows(f"{group}-{rank}") for group, rank in names}


def agree(rows: Rows, steps: int, *, sharded: bool) -> None:
    """All groups have the same after every step; with replicas inside, all ranks have."""
    found: dict[tuple[int, int], tuple[Any, ...]] = {}
    for (group, rank), own in rows.items():
        assert own[-1]["step"] == steps - 1
        for row in own:
            state = tuple(row[name] for name in STATE)
            key = row["step"], rank if sharded else 0
            assert found.setdefault(key, state) == state, (group, rank, row["step"])
    assert {step for step, _ in found} == set(range(steps))


def averaged(rows: Rows, steps: Sequence[int]) -> Counter[int]:
    """How often each sample's gradient was in an average."""
    drawn = {(row["step"], *place): row["samples"] for place, own in rows.items() for row in own}
    members = {row["step"]: row["members"] for own in rows.values() for row in own}
    places = [(s, group, rank) for s in steps for group in members[s] for rank in range(RANKS)]
    return Counter(sample for place in places for sample in drawn.get(place, []))


@pytest.mark.end_to_end
@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_a_rank_dies_and_its_group_comes_back(tmp_path: Path, kind: str) -> None:
    """One before its backward; one when some of its gradients have left for the other group."""
    faults, steps = ["--die", "1:1:3:forward", "--die", "0:0:17:grad1"], 31
    if kind == "ddp":  # and one stands still, so that its group is left behind
        faults, steps = [*faults, "--freeze", "1:1:31:forward"], 46
    script = "--kind", kind, "--steps", str(steps), "--groups", "2", *faults
    fleet = GroupedFleet(tmp_path, *script, options=("detection.hang_s=3",))
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    assert "Traceback" not in shown
    assert "Warning" not in shown
    rows = fleet.all_rows()
    agree(rows, steps, sharded=kind == "fsdp")
    assert any(row["members"] == [0] for row in rows[0, 0])
    assert any(row["members"] == [1] for row in rows[1, 0])
    assert any(row["members"] == [0] for row in rows[0, 0] if row["step"] >= 31) == (kind == "ddp")
    assert all(sorted(own[-1]["members"]) == [0, 1] for own in rows.values())
    assert set(averaged(rows, range(steps)).values()) == {1}


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    "after_s", [0.05, *(pytest.param(s, marks=pytest.mark.soak) for s in (0.0, 1.0))]
)
def test_a_group_that_waits_for_others_can_be_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, after_s: float
) -> None:
    """Its ranks may wait in different places.  First a group of another size is refused."""
    monkeypatch.setenv("FTRAIN_SECRET", "a secret of both launches")
    script = ["--steps", "9999", "--pause", "0.08", "--width", "32"]
    options = ("fleet.groups_min=2", f"fleet.port={free_port()}")
    fleet = GroupedFleet(tmp_path, *script, groups=1, options=options)
    other = joined(fleet, 7, *script, options=TWO_RANKS)
    for name in ("0-0", "0-1", "7-0", "7-1"):
        fleet.wait_for_step(name, 5)
    with joined(fleet, 9, *script) as third:
        assert third.wait() == 2
        assert "number of ranks (here 1)" in third.shown
    assert all(sorted(row["members"]) == [0, 7] for row in fleet.rows("0-0")[1:])
    for number, launch in enumerate((other, fleet)):  # after the first one the other waits
        time.sleep(number * after_s)
        launch.popen.send_signal(signal.SIGTERM)
        with launch:
            assert launch.wait(25) == 75
        said = launch.shown
        assert "Traceback" not in said
    for rows in (fleet.rows("0-0"), fleet.rows("0-1")):
        assert rows[-1]["step"] == fleet.rows("0-0")[-1]["step"], said
        assert len({row["weights"] for row in rows}) == len(rows), "a step changed nothing"
        assert f"step {rows[-1]['step'] + 1} saved" in said
