"""What merely takes long is left alone; what is hung is noticed within its limit."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from launching import rows
from small_runs import events, last_losses, run

LIMIT_S = 3.0  # detection.hang_s; ten steps of this job are shorter


def launch(folder: Path, overrides: list[str], arguments: list[str], timeout_s: float) -> Path:
    """Run the small job on two ranks; returns the run directory."""
    folder.mkdir(exist_ok=True)
    run_dir = folder / "run"
    run(run_dir, ["--nproc-per-node", "2", *overrides], arguments, timeout_s=timeout_s)
    return run_dir


def incidents(run_dir: Path) -> list[dict[str, Any]]:
    return events(run_dir, "incident")


@pytest.mark.end_to_end
def test_slow_user_code_is_left_alone_and_a_rank_that_leaves_is_named(tmp_path: Path) -> None:
    """Each slow part exceeds the hang timeout, and none is declared.

    Later rank 1 leaves and no connection breaks, so only the watchdog can know.
    """
    slow = ["--first-s", "2.5", "--evaluate-s", "2.5", "--save-s", "2.5", "--every", "20"]
    leaving = ["--steps", "30", "--leave-at", "26", "--alone-in-store"]
    (incident,) = incidents(launch(tmp_path, ["detection.hang_s=1.5"], [*slow, *leaving], 100))
    assert [failure["rank"] for failure in incident["failures"]] == [1]
    assert "it ended with code 0 while others wait for it in a collective" in incident["cause"]


@pytest.mark.soak
@pytest.mark.timeout(300)
def test_minutes_of_undeclared_slowness_are_left_alone(tmp_path: Path) -> None:
    arguments = ["--first-s", "15", "--evaluate-s", "20", "--save-s", "10", "--steps", "160"]
    assert incidents(launch(tmp_path, [f"detection.hang_s={LIMIT_S}"], arguments, 280)) == []


def noticed_after(run_dir: Path) -> list[float]:
    """Seconds from each fault to the moment the watchdog noticed it."""
    struck = sorted(
        event["monotonic_ns"]
        for event in rows(run_dir / "faults.jsonl")
        if event["kind"] == "fault_end"
    )
    noticed = sorted(incident["noticed_ns"] for incident in incidents(run_dir))
    assert len(struck) == len(noticed), (struck, noticed)
    return [(b - a) / 1e9 for a, b in zip(struck, noticed, strict=True)]


@pytest.mark.end_to_end
def test_a_skipped_collective_is_noticed_without_waiting_for_the_hang_timeout(
    tmp_path: Path, undisturbed: list[dict[int, float]]
) -> None:
    fault = ["faults.kind=skip_collective", "faults.at_step=30", "detection.hang_s=60"]
    run_dir = launch(tmp_path, fault, ["--steps", "60"], 100)
    assert max(noticed_after(run_dir)) < 30
    assert last_losses(run_dir, 40) == undisturbed


@pytest.mark.soak
@pytest.mark.timeout(300)
@pytest.mark.parametrize("kind", ["sigstop", "gil_hang", "skip_collective"])
def test_ten_hangs_are_noticed_within_their_limit(tmp_path: Path, kind: str) -> None:
    schedule = ",".join(f"{{kind:{kind},at_step:{step}}}" for step in range(20, 220, 20))
    options = [f"faults.schedule=[{schedule}]", f"detection.hang_s={LIMIT_S}"]
    run_dir = launch(tmp_path, options, ["--steps", "240"], 280)
    found = noticed_after(run_dir)
    print(f"{kind}: noticed after {sorted(round(seconds, 2) for seconds in found)} s")
    assert len(found) == 10
    assert max(found) <= LIMIT_S
