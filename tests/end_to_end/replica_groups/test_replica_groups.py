"""Replica groups that train together: one dies anywhere in a step, and comes back."""

from __future__ import annotations

import itertools
import json
import os
import re
import signal
import socket
import time
from collections import Counter
from collections.abc import Collection
from pathlib import Path
from typing import Any

import pytest
from launching import Launch, launched, rows, run_launch, wait_for, with_settings
from locations import SCRIPTS
from s3_server import free_port
from small_disk import small_disk

from ftrain.launch.cli import main

SOAK = pytest.mark.soak
SCRIPT = SCRIPTS / "fleets/replicas_job.py"
COORDINATOR = "ftrain.launch.coordinator.fleet_coordinator"
# A group that gets no core for a moment is not lost.
SETTINGS = ("fleet.silence_s=3", "launch.threads_per_rank=1")


class Fleet(Launch):
    """One ``ftrain launch --replica-groups``. ``harness``: further arguments of ``Launch``."""

    script = SCRIPT

    def __init__(self, folder, groups, *script, options=(), out=None, **harness):
        self.groups, self.out = groups, out or folder / "out"
        folder.mkdir(parents=True, exist_ok=True)
        tokens = f"--replica-groups={groups}", *with_settings(options, SETTINGS)
        arguments = "--out", self.out, *script
        harness.setdefault("run_dir", folder / "run")
        super().__init__(folder, *tokens, script=self.script, arguments=arguments, **harness)
        self.process = self.popen

    def rows(self, group: int | str) -> list[dict[str, Any]]:
        return rows(Path(f"{self.out}-{group}.jsonl"))

    def wait_for_step(self, group: int | str, step: int, timeout_s: float = 60) -> dict[str, Any]:
        def reached():
            running = self.popen.poll() is None
            found = [row for row in self.rows(group) if row["step"] >= step]
            assert found or running, self.shown
            return found

        return wait_for(reached, timeout_s)[0]

    def finish(self, timeout_s: float = 120) -> str:
        with self:
            self.wait(timeout_s)
        return self.shown

    def require_agreement(self, steps: int) -> None:
        """All groups have the same after every step, and made each of the last ones."""
        found: dict[int, tuple[Any, ...]] = {}
        for group in range(self.groups):
            rows = self.rows(group)
            assert rows, self.shown
            assert rows[-1]["step"] == steps - 1, self.shown
            for row in rows:
                state = (row["weights"], row["moments"], row["rate"])
                assert found.setdefault(row["step"], state) == state, (group, row["step"])
        assert sorted(found) == list(range(steps))

    def averaged(self, groups: Collection[int], steps: int) -> Counter[int]:
        """How often each sample's gradient was in an average of the first steps."""
        drawn = {
            (row["step"], group): row["samples"]
            for group in groups
            for row in self.rows(f"{group}-drawn")
        }
        members = {row["step"]: row["members"] for group in groups for row in self.rows(group)}
        places = ((step, group) for step in range(steps) for group in members[step])
        return Counter(sample for place in places for sample in drawn[place])


@pytest.mark.end_to_end
def test_one_dies_in_each_phase_and_nothing_is_lost(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """What a lost group had drawn is sharded again. No timeout is waited out."""
    deaths = ["1:3:forward", "2:17:grad0", "0:31:optimizer", "2:45:boundary"]
    arguments = [word for death in deaths for word in ("--die", death)]
    steps, never = 80, ("fleet.silence_s=600", "fleet.idle_timeout_s=600")
    script = "--small", f"--steps={steps}", "--samples=600", "--groups=3", *arguments
    fleet = Fleet(tmp_path, 3, *script, options=never)
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    fleet.require_agreement(steps)
    for death in deaths:
        group, step, _ = death.split(":")
        rest = [number for number in range(3) if number != int(group)]
        rows = [row for number in rest for row in fleet.rows(number)]
        assert any(int(group) not in row["members"] for row in rows if row["step"] >= int(step))
        assert shown.index(f"group {group} is lost (") < shown.index(f"group {group} is back")
    incidents = Counter(death.split(":")[0] for death in deaths)
    table = [line.split()[:4] for line in shown.splitlines()[-3:]]
    assert table == [[group, "done", str(steps), str(incidents[group])] for group in "012"], shown
    assert main(["report", str(tmp_path / "run")]) == 0
    report = capsys.readouterr().out
    for group in incidents:
        assert report.index(f"group-{group}: step ") < report.index(f"group {group} is back")
    assert "Restarted at the fleet's step" in report
    assert sorted(fleet.rows(1)[-1]["members"]) == [0, 1, 2]
    assert "Traceback" not in shown
    after = (fleet.averaged(range(3), count) for count in range(steps + 1))
    before, taken = next(pair for pair in itertools.pairwise(after) if len(pair[1]) == 600)
    assert max(before.values()) == 1, "a sample was averaged twice"
    assert sum(taken.values()) <= 600 + 3 * 4  # the epoch's last batches are padded
    sizes = [len(row["members"]) for row in fleet.rows(2) if row["step"] > 45]
    assert sizes[1:] == [3] * (len(sizes) - 1)  # its first gradients are made in vain


@pytest.mark.end_to_end
def test_all_are_lost_at_once_and_go_on_from_their_last_snapshot(tmp_path: Path) -> None:
    """While others have the same state, snapshots are about replicated_every_s apart."""
    script = "--small", "--steps=24", "--pause=0.04", "--die=0:17:boundary", "--die=1:17:boundary"
    fleet = Fleet(tmp_path, 2, *script, options=("snapshot.replicated_every_s=0.2",))
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    fleet.require_agreement(24)  # what was trained again, alike
    for group in range(2):
        steps = [row["step"] for row in fleet.rows(group)]
        (again,) = [step for before, step in itertools.pairwise(steps) if step <= before]
        assert again == 15


TRANSFER_FAULTS = {
    "one of each": ["--die", "any:0:giving", "--die", "1:0:getting", "--stop", "1"],
    "both are killed": ["--die", "0:0:giving", "--die", "2:0:giving"],
}


@pytest.mark.end_to_end
@pytest.mark.parametrize("what", ["one of each", pytest.param("both are killed", marks=SOAK)])
def test_something_happens_while_a_newcomer_gets_the_state(tmp_path: Path, what: str) -> None:
    """It was lost with a bucket on its way.  Donors are killed; it is killed or stands still."""
    script = ["--steps", "18", "--groups", "3", "--die", "1:2:grad1", *TRANSFER_FAULTS[what]]
    fleet = Fleet(tmp_path, 3, *script)
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    died = [word for word in TRANSFER_FAULTS[what] if ":" in word]
    assert all(Path(f"{fleet.out}-died-{death}").exists() for death in died)
    if what != "both are killed":  # else a step may have been made twice
        fleet.require_agreement(18)
        assert set(fleet.averaged(range(3), 18).values()) == {1}
    last = [fleet.rows(group)[-1] for group in range(3)]
    assert [row["step"] for row in last] == [17] * 3
    assert [sorted(row["members"]) for row in last] == [[0, 1, 2]] * 3
    assert len({(row["weights"], row["moments"]) for row in last}) == 1
    for group in range(3):
        steps = [row["step"] for row in fleet.rows(group)]
        again = [step for before, step in itertools.pairwise(steps) if step <= before]
        assert len(again) <= (what == "both are killed")


@pytest.mark.end_to_end
def test_a_coordinator_that_dies_stops_nobody(tmp_path: Path) -> None:
    (slow := tmp_path / "out-slow").touch()
    fleet = Fleet(tmp_path, 2, "--small", "--steps", "40", "--groups", "2")
    row = fleet.wait_for_step(0, 2)
    fleet.kill(COORDINATOR)
    fleet.wait_for_step(0, fleet.rows(0)[-1]["step"] + 2)
    os.kill(row["pid"], signal.SIGKILL)
    slow.unlink()
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    fleet.require_agreement(40)
    assert len({r["pid"] for r in fleet.rows(0)}) == 2


def joined(fleet, group, *script, options=(), address=None, **harness):
    """One more group, by a launch of its own."""
    wait_for((job := fleet.run_dir / "group-0" / "job.json").exists)
    address = address or json.loads(job.read_text())["config"]["fleet"]["coordinator"]
    tokens = f"--join={address}", f"fleet.group={group}", *with_settings(options, SETTINGS)
    arguments = "--out", fleet.out, *script
    harness.setdefault("run_dir", f"joined-{group}")
    return Launch(fleet.folder, *tokens, script=fleet.script, arguments=arguments, **harness)


@pytest.mark.end_to_end
def test_a_group_of_another_launch_joins_and_leaves_and_misfits_disturb_nobody(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FTRAIN_SECRET", "a secret of both launches")
    script = ["--small", "--steps", "9999", "--pause", "0.05"]
    fleet = Fleet(tmp_path, 1, *script)
    pid = fleet.wait_for_step(0, 5)["pid"]
    assert_misfits_are_refused(fleet)
    assert "the fleet begins with replica group 0" in fleet.shown
    assert "is lost" not in fleet.shown
    assert {(row["pid"], *row["members"]) for row in fleet.rows(0)} == {(pid, 0)}
    with joined(fleet, 7, *script, run_dir=None) as guest:
        fleet.wait_for_step(7, fleet.wait_for_step(7, 0)["step"] + 5)
        guest.popen.terminate()
        assert guest.wait() == 75
    assert Path(tmp_path, "ftrain-runs", "replicas_job", "group-7", "job.json").exists()
    last = fleet.rows(7)[-1]["step"]
    made = last + 1 - fleet.rows(7)[0]["step"]  # the others made those before
    assert re.search(rf"summary: {made} steps? in .*, up to step {last + 1};", guest.shown)
    fleet.wait_for_step(0, last + 5)
    fleet.process.send_signal(signal.SIGTERM)
    shown = fleet.finish()
    assert fleet.process.returncode == 75, shown
    rows = {row["step"]: row for row in fleet.rows(0)}
    for row in fleet.rows(7):
        assert row["weights"] == rows[row["step"]]["weights"]
    members = [sorted(row["members"]) for row in fleet.rows(7)]
    assert members[0] == [0]  # its first gradients are made in vain
    assert all(each == [0, 7] for each in members[1:])
    assert sorted(rows[last + 3]["members"]) == [0]


@pytest.mark.soak
@pytest.mark.waits
def test_a_group_that_comes_back_after_the_end_has_nothing_to_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others' script is still at work behind its loop, so their launch is there; its
    coordinator is another one than heard that they had ended."""
    monkeypatch.setenv("FTRAIN_SECRET", "a secret of all launches")
    script = ["--small", "--steps", "40"]
    (slow := tmp_path / "out-slow").touch()
    fleet = Fleet(tmp_path, 1, *script, "--after", "600")
    fleet.wait_for_step(0, 0)
    guest = joined(fleet, 7, *script)
    fleet.wait_for_step(7, fleet.wait_for_step(7, 0)["step"] + 1)
    guest.popen.kill()
    guest.wait()
    slow.unlink()
    wait_for((tmp_path / "out-0-left").exists)
    fleet.kill(COORDINATOR)
    before = len(fleet.rows(7))
    guest = joined(fleet, 7, *script)
    assert guest.wait() == 0, guest.shown
    fleet.process.kill()
    fleet.finish()
    assert "came back too late" in guest.shown
    assert "again" not in guest.shown
    assert len(fleet.rows(7)) == before


@pytest.mark.end_to_end
@pytest.mark.parametrize("steps", [0, pytest.param(50, marks=SOAK)])
def test_a_group_that_dies_behind_the_loop_comes_back_there(tmp_path: Path, steps: int) -> None:
    """The others have left by then; without a number of steps only its data say that it ended."""
    options = ["--small", "--steps", str(steps), "--samples", "400"]
    fleet = Fleet(tmp_path, 2, *options, "--after", "1.5", "--die", "1:0:end")
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    assert (tmp_path / "out-died-1:0:end").exists()
    assert (tmp_path / "out-0-saves").exists()
    assert (tmp_path / "out-1-end").exists()
    fleet.require_agreement(50)


@pytest.mark.end_to_end
def test_a_group_that_gets_its_state_behind_the_last_step_saves_it(tmp_path: Path) -> None:
    fleet = Fleet(tmp_path, 2, "--small", "--steps", "20", "--die", "1:19:forward")
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    for group in range(2):
        assert f"[group {group}] step 20 is checkpointed" in shown


@pytest.mark.end_to_end
@pytest.mark.parametrize("after_s", [0.5, *(pytest.param(s, marks=SOAK) for s in (0.02, 2.0))])
@pytest.mark.usefixtures("cold_start")
def test_a_stop_while_groups_start_needs_no_words_of_pythons(
    tmp_path: Path, after_s: float
) -> None:
    fleet = Fleet(tmp_path, 2, "--small", "--steps", "9999")
    wait_for(lambda: "2 replica groups in" in fleet.shown)
    time.sleep(after_s)
    fleet.process.send_signal(signal.SIGINT)
    shown = fleet.finish(30)
    assert fleet.process.returncode == 75, shown
    assert "Traceback" not in shown


@pytest.mark.soak
def test_groups_that_wait_for_others_can_be_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With three launches; test_grouped_replicas.py has two."""
    monkeypatch.setenv("FTRAIN_SECRET", "a secret of all launches")
    script = ["--small", "--steps", "9999", "--pause", "0.02"]
    options = ("fleet.groups_min=3", "fleet.gather_s=1", f"fleet.port={free_port()}")
    fleet = Fleet(tmp_path, 1, *script, options=options)
    launches = [joined(fleet, group, *script) for group in (7, 8)]
    for group in (0, 7, 8):
        fleet.wait_for_step(group, 5)
    for launch in (*launches, fleet):  # after the first one the others wait
        launch.popen.terminate()
        assert launch.wait() == 75, launch.shown
        assert "Traceback" not in launch.shown
        last = fleet.rows(0)[-1]["step"]
        time.sleep(1)
        assert fleet.rows(0)[-1]["step"] == last, launch.shown
    for group in (0, 7, 8):
        rows = fleet.rows(group)
        assert len({row["weights"] for row in rows}) == len(rows), "a step changed nothing"


def assert_misfits_are_refused(fleet):
    with socket.socket() as closed:  # bound, so that nobody else listens there
        closed.bind(("127.0.0.1", 0))
        nobody = f"127.0.0.1:{closed.getsockname()[1]}"
        script = "--small", "--steps=9999", "--out=others"
        launches = {
            "total_steps is 50 in replica group 6, but total_steps is 9999": joined(
                fleet, 6, *script, "--steps=50"
            ),
            "another launch has a replica group of this number": joined(fleet, 0, *script),
            "the fleet has not let this peer in within 2 s": joined(
                fleet, 8, *script, address=nobody, options=("fleet.join_timeout_s=2",)
            ),
        }
        for sentence, launch in launches.items():
            with launch:
                assert launch.wait() == 2
                assert sentence in launch.shown
                assert "Traceback" not in launch.shown
                assert "trying again" not in launch.shown


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        (["--replica-groups", "0"], "must be a whole number of at least 1"),
        (["--replica-groups", "2", "--join", "127.0.0.1:1"], "leave one out"),
        (["--join", "127.0.0.1:1"], "needs fleet.group=K"),
        (["--join", "127.0.0.1:1", "fleet.group=1"], "needs the fleet's secret"),
        (["--replica-groups", "2", "fleet.groups_min=3"], "training would never begin"),
        (["--replica-groups", "2", "fleet.bind=0.0.0.0"], "needs fleet.host=ADDRESS"),
        (["--replica-groups", "2", "--nnodes", "2"], "start a group that spans several"),
        (["--replica-groups", "256"], "ask for fewer"),
    ],
)
def test_what_can_not_be_is_said_in_a_sentence(tmp_path, capsys, options, sentence):
    assert main(["launch", "--run-dir", str(tmp_path), *options, str(SCRIPT)]) == 2
    (line,) = capsys.readouterr().err.strip().splitlines()
    assert sentence in line


TALKS = """
import time
from pathlib import Path
print("x" * 3_000_000, "end", flush=True)
print("goes on", flush=True)
while not Path("over").exists():
    time.sleep(0.05)
"""


@pytest.mark.end_to_end
def test_a_long_line_and_a_second_launch_disturb_nobody(tmp_path: Path) -> None:
    with launched(tmp_path, TALKS, "--replica-groups=1") as first:
        wait_for(lambda: "goes on" in first.shown)
        job = (first.run_dir / "fleet" / "job.json").read_bytes()
        second = run_launch(tmp_path, "--replica-groups=1", code=2)
        assert "in use by another process" in second.shown
        assert (first.run_dir / "fleet" / "job.json").read_bytes() == job
        (tmp_path / "over").touch()
        assert first.wait() == 0
        assert "every rank is done" in first.shown


class StreamFleet(Fleet):
    script = SCRIPT.with_name("stream_job.py")


@pytest.mark.end_to_end
def test_streams_go_on_and_all_end_with_the_same(tmp_path: Path) -> None:
    """Two are lost in the middle, after steps that changed nothing; one in the last step."""
    steps, deaths = 100, ("1:30", "2:31", "1:99")
    wanted = [word for death in deaths for word in ("--die", death)]
    fleet = StreamFleet(tmp_path, 3, "--steps", str(steps), *wanted)
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    found: dict[int, list[float]] = {}
    for group in range(3):
        rows = fleet.rows(group)
        assert [row["sample"] for row in rows[:-1]] == [row["step"] for row in rows[:-1]]
        assert rows[-1]["step"] == steps, shown
        for row in rows:
            assert found.setdefault(row["step"], row["weights"]) == row["weights"], (group, row)


@pytest.mark.end_to_end
def test_a_lost_group_comes_back_though_the_disk_is_full(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "40m") as fill:
        script = ["--small", "--steps", "9999", "--pause", "0.02"]
        fleet = Fleet(tmp_path, 2, *script, run_dir="disk/run")
        row = fleet.wait_for_step(1, 5)
        fill(True)
        os.kill(row["pid"], signal.SIGKILL)
        fleet.wait_for_step(0, fleet.rows(0)[-1]["step"] + 10)
        fleet.wait_for_step(1, fleet.rows(1)[-1]["step"] + 10)
        fill(False)
        fleet.process.send_signal(signal.SIGTERM)
        shown = fleet.finish()
    assert fleet.process.returncode == 75, shown
    assert len({row["pid"] for row in fleet.rows(1)}) == 2
