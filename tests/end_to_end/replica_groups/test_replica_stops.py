"""Replica groups that are stopped together end at one boundary, whatever a step is made of."""

from __future__ import annotations

import json
import os
import re
import signal
import time
from pathlib import Path

import pytest
from launching import rows, wait_for
from s3_server import free_port
from test_replica_groups import SCRIPT, Fleet, joined

from ftrain.comms.job import read_job
from ftrain.launch.cli import main

SOAK = pytest.mark.soak
ENDLESS = ("--steps", "9999")
PLAIN = (*ENDLESS, "--small", "--pause", "0.01")
NO_SNAPSHOTS = ("snapshot=off",)
BATCHES = (*ENDLESS, "--samples", "400000", "--policy")
# On a busy machine a stop may reach the second group more than half a second after the first.
PATIENT = """
import runpy, sys
import ftrain.runtime.extensions.replicas.sync as sync
sync._STOP_SKEW_S += 30
sys.path.insert(0, {folder!r})
runpy.run_module({module!r}, run_name="__main__")
"""


def stopped(fleet: Fleet, apart_s: float) -> list[int]:
    """The boundaries that groups save when each is told to stop a moment after the one before."""
    for group in range(fleet.groups):
        lock = fleet.folder / "run" / f"group-{group}" / "lock"
        os.kill(int(lock.read_text().splitlines()[0]), signal.SIGTERM)
        time.sleep(apart_s)
    shown = fleet.finish()
    assert fleet.process.returncode == 75, shown
    saved = [int(step) for step in re.findall(r"step (\d+) saved", shown)]
    assert len(saved) == fleet.groups, shown
    return saved


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("job", "script", "options"),
    [
        pytest.param("replicas", PLAIN, (), id="plain", marks=SOAK),
        pytest.param("replicas", PLAIN, NO_SNAPSHOTS, id="no snapshots"),
        pytest.param("batch", (*BATCHES, "constant", "--accumulate", "5"), (), id="constant"),
        pytest.param("batch", (*BATCHES, "drop", "--accumulate", "1"), (), id="drop", marks=SOAK),
        pytest.param(
            "grouped",
            (*ENDLESS, "--pause", "0.01", "--samples", "400000", "--width", "32"),
            ("--nproc-per-node", "2"),
            id="two ranks",
        ),
    ],
)
@pytest.mark.parametrize("apart_s", [0.02, pytest.param(0.1, marks=SOAK)])
def test_a_stop_ends_all_groups_at_one_boundary(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    job: str,
    script: tuple[str, ...],
    options: tuple[str, ...],
    apart_s: float,
) -> None:
    patient = tmp_path / "patient.py"
    patient.write_text(PATIENT.format(folder=str(SCRIPT.parent), module=f"{job}_job"))
    monkeypatch.setattr(Fleet, "script", patient)
    fleet = Fleet(tmp_path, 2, *script, options=options)
    fleet.wait_for_step("0-0" if job == "grouped" else 0, 20)
    assert main(["status", str(fleet.run_dir), "--json"]) == 0
    status = json.loads(capsys.readouterr().out)
    assert [one["running"] for one in status.values()] == [True, True]
    first, second = stopped(fleet, apart_s)
    assert first == second, fleet.shown


@pytest.mark.end_to_end
def test_a_stop_between_two_steps_of_the_optimizer_saves_the_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Fleet, "script", SCRIPT.with_name("batch_job.py"))
    fleet = Fleet(tmp_path, 1, *BATCHES, "rescale", "--accumulate", "50", options=NO_SNAPSHOTS)
    fleet.wait_for_step(0, 65)
    (saved,) = stopped(fleet, 0)
    assert saved == max(row["step"] + 1 for row in fleet.rows(0) if row["stepped"])
    assert saved % 50 == 0


@pytest.mark.end_to_end
@pytest.mark.waits
def test_who_is_left_without_anybody_saves_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The host of the coordinator, and of the group that would have, is lost at the very end."""
    monkeypatch.setenv("FTRAIN_SECRET", "a secret of both launches, and a long one")
    script, death = ("--small", "--steps", "20", "--pause", "0.02"), "0:19:boundary"
    options = ("fleet.groups_min=2", f"fleet.port={free_port()}")
    (slow := tmp_path / "out-slow").touch()
    fleet = Fleet(tmp_path, 1, *script, "--die", death, options=options)
    guest = joined(fleet, 7, *script)
    fleet.wait_for_step(0, 0)
    (tmp_path / "out-0-away").touch()
    slow.unlink()
    wait_for((tmp_path / f"out-died-{death}").exists)
    fleet.process.kill()  # and the coordinator with it
    fleet.finish()
    assert guest.wait() == 0, guest.shown
    assert (tmp_path / "out-7-saves").exists(), guest.shown


@pytest.mark.end_to_end
def test_a_stop_while_one_group_has_nothing_is_saved_by_the_other(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    fleet, run = Fleet(tmp_path, 2, *PLAIN), tmp_path / "run"
    fleet.wait_for_step(0, 20)
    (tmp_path / "out-0-away").touch()  # its next rank gets no state
    assert main(["inject", str(run), "kind=node", "group=2"]) == 2
    assert main(["inject", str(run), "kind=node", "group=0"]) == 0
    fleet.wait_for_step(1, fleet.rows(0)[-1]["step"] + 5)
    fleet.process.send_signal(signal.SIGTERM)
    shown = fleet.finish()
    assert fleet.process.returncode == 75, shown
    assert re.search(r"^  0 +failed +\d+ +1 ", shown, re.MULTILINE), shown
    main(["status", str(run)])
    main(["report", str(run)])
    told = capsys.readouterr().out
    assert f"resumes from step {fleet.rows(1)[-1]['step'] + 1}," in told
    assert "from the beginning" not in told
    assert "node 0 was lost: SIGKILL" in told


@pytest.mark.end_to_end
def test_a_stop_does_not_hide_that_a_group_had_failed(tmp_path: Path) -> None:
    faults = ("faults=kill_rank", "faults.group=0", "launch.max_restarts=0")
    fleet = Fleet(tmp_path, 2, *PLAIN, options=faults)
    fleet.wait_for_step(1, 20)
    front = Path(f"/proc/{read_job(tmp_path / 'run/group-0/job.json').front_pid}")
    while front.exists():
        fleet.wait_for_step(1, fleet.rows(1)[-1]["step"] + 1)
    fleet.wait_for_step(1, fleet.rows(1)[-1]["step"] + 50)  # the fleet's launch has seen that
    fleet.process.send_signal(signal.SIGTERM)
    assert "replica group 0 failed, the others did not" in fleet.finish()
    assert fleet.process.returncode == 1, fleet.shown


@pytest.mark.soak
def test_a_newcomer_that_is_stopped_in_its_first_step_has_lost_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FTRAIN_SECRET", "a secret of both launches, and a long one")
    fleet = Fleet(tmp_path, 1, *PLAIN)
    fleet.wait_for_step(0, 5)
    guest = joined(fleet, 7, *PLAIN, "--pause", "60", options=("launch.stop_grace_s=4",))
    fleet.wait_for_step(7, 5)
    time.sleep(1.5)  # its agent has told of the step that it was given
    guest.popen.terminate()
    assert guest.wait() == 75, guest.shown
    fleet.process.send_signal(signal.SIGTERM)
    fleet.finish()
    assert fleet.process.returncode == 75, fleet.shown
    assert "with nothing to save" in guest.shown


@pytest.mark.end_to_end
def test_who_leaves_out_the_group_that_came_furthest_is_warned(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def shown(group: int, step: int, *pause: str) -> str:
        fleet = Fleet(tmp_path, 1, *PLAIN, *pause, options=(f"fleet.group={group}",))
        fleet.wait_for_step(group, step)
        fleet.process.send_signal(signal.SIGTERM)
        return fleet.finish()

    assert "has saved step" not in shown(0, 50)
    steps = len(rows(tmp_path / "out-0.jsonl"))
    assert f"group-0 has saved step {steps}" in shown(5, 1, "--pause", "0.2")
    main(["status", str(tmp_path / "run")])
    assert "(if it launches group-0)" in capsys.readouterr().out
    assert "has saved step" not in shown(0, steps + 1)
