"""Replica groups that train together: one dies anywhere in a step, and comes back."""

from __future__ import annotations

import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import time
import uuid
from collections import Counter
from collections.abc import Collection
from pathlib import Path
from typing import Any

import pytest
from launching import rows, wait_for
from s3_server import free_port
from small_disk import small_disk

from ftrain.launch.cli import main

SOAK = pytest.mark.soak
SCRIPT = Path(__file__).with_name("replicas_job.py")
# A group that gets no core for a moment is not lost.
SETTINGS = ("fleet.silence_s=3", "launch.threads_per_rank=1")


class Fleet:
    """One ``ftrain launch --replica-groups``."""

    script = SCRIPT

    def __init__(
        self,
        folder: Path,
        groups: int,
        *script: str,
        options: tuple[str, ...] = (),
        out: Path | None = None,
    ) -> None:
        self.folder, self.groups = folder, groups
        self.out = out or folder / "out"
        command = [sys.executable, "-m", "ftrain.launch.cli", "launch"]
        command += ["--replica-groups", str(groups), "--run-dir", str(folder / "run")]
        command += [*SETTINGS, *options, str(self.script), "--out", str(self.out), *script]
        self.out.parent.mkdir(parents=True, exist_ok=True)
        self._log = Path(f"{self.out}-shown-{uuid.uuid4()}")
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=subprocess.STDOUT)

    @property
    def shown(self) -> str:
        """All that was printed so far."""
        return self._log.read_text(errors="replace")

    def rows(self, group: int | str) -> list[dict[str, Any]]:
        return rows(Path(f"{self.out}-{group}.jsonl"))

    def wait_for_step(self, group: int | str, step: int, timeout_s: float = 60) -> dict[str, Any]:
        end = time.monotonic() + timeout_s
        while True:
            for row in self.rows(group):
                if row["step"] >= step:
                    return row
            assert self.process.poll() is None, self.finish()
            assert time.monotonic() < end, f"group {group} never came to step {step}"
            time.sleep(0.02)

    def finish(self, timeout_s: float = 100) -> str:
        try:
            self.process.wait(timeout_s)
        finally:
            if self.process.poll() is None:
                self.process.send_signal(signal.SIGINT)
                self.process.send_signal(signal.SIGINT)
                self.process.wait(20)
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


def test_one_dies_in_each_phase_and_nothing_is_lost(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    deaths = ["1:3:forward", "2:17:grad0", "0:31:optimizer", "2:45:boundary"]
    arguments = [word for death in deaths for word in ("--die", death)]
    steps = 3 + 14 * len(deaths)
    fleet = Fleet(tmp_path, 3, "--small", "--steps", str(steps), "--groups", "3", *arguments)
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
    taken = fleet.averaged(range(3), steps)
    assert max(taken.values()) == 1, "a sample was averaged twice"


@pytest.mark.slow
def test_all_are_lost_at_once_and_go_on_from_their_last_snapshot(tmp_path: Path) -> None:
    """While others have the same state, one is taken about every second."""
    deaths = ["--die", "0:77:boundary", "--die", "1:77:boundary"]
    fleet = Fleet(tmp_path, 2, "--small", "--steps", "90", "--pause", "0.02", *deaths)
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    fleet.require_agreement(90)  # what was trained again, alike
    for group in range(2):
        steps = [row["step"] for row in fleet.rows(group)]
        (again,) = [step for before, step in itertools.pairwise(steps) if step <= before]
        assert 64 <= again <= 78  # a step takes 20 ms and more


@pytest.mark.slow
def test_every_sample_of_an_epoch_is_averaged_once(tmp_path: Path) -> None:
    """Two are lost, and what they had drawn is dealt out again.  No timeout is waited out."""
    deaths = ["--die", "1:12:forward", "--die", "2:30:grad0"]
    script = ["--small", "--steps", "80", "--samples", "600", "--groups", "3", *deaths]
    never = ("fleet.silence_s=600", "fleet.idle_timeout_s=600")
    fleet = Fleet(tmp_path, 3, *script, options=never)
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    fleet.require_agreement(80)
    after = (fleet.averaged(range(3), steps) for steps in range(81))
    taken = next(taken for taken in after if len(taken) == 600)  # the epoch is over
    assert sum(taken.values()) <= 600 + 3 * 4  # the last batches are made to divide
    assert sum(count > 1 for count in taken.values()) <= 3 * 4
    healed = [len(row["members"]) for row in fleet.rows(2) if row["step"] >= 30]
    assert healed[1:] == [3] * (len(healed) - 1)  # its first gradients are made in vain


HEALING = {
    "one of each": ["--die", "2:0:giving", "--die", "1:0:getting", "--stop", "1"],
    "both are killed": ["--die", "0:0:giving", "--die", "2:0:giving"],
}


@pytest.mark.slow
@pytest.mark.parametrize("what", ["one of each", pytest.param("both are killed", marks=SOAK)])
def test_something_happens_while_a_newcomer_gets_the_state(tmp_path: Path, what: str) -> None:
    """It was lost with a bucket on its way.  Donors are killed; it is killed or stands still."""
    script = ["--steps", "18", "--groups", "3", "--die", "1:2:grad1", *HEALING[what]]
    fleet = Fleet(tmp_path, 3, *script)
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    died = [word for word in HEALING[what] if ":" in word]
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


@pytest.mark.slow
def test_a_coordinator_that_dies_stops_nobody(tmp_path: Path) -> None:
    (slow := tmp_path / "out-slow").touch()
    fleet = Fleet(tmp_path, 2, "--small", "--steps", "40", "--groups", "2")
    row = fleet.wait_for_step(0, 2)
    kill_coordinator(fleet)
    fleet.wait_for_step(0, fleet.rows(0)[-1]["step"] + 2)
    os.kill(row["pid"], signal.SIGKILL)
    slow.unlink()
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    fleet.require_agreement(40)
    assert len({r["pid"] for r in fleet.rows(0)}) == 2


def kill_coordinator(fleet: Fleet) -> None:
    words = f"fleet_coordinator --job {fleet.folder}"
    found = subprocess.run(["pgrep", "-f", words], capture_output=True, text=True)
    os.kill(int(found.stdout.split()[0]), signal.SIGKILL)


def joined(
    fleet: Fleet, group: int, *script: str, options: tuple[str, ...] = ()
) -> subprocess.Popen[str]:
    """One more group, by a launch of its own."""
    job = json.loads((fleet.folder / "run" / "group-0" / "job.json").read_text())
    command = [sys.executable, "-m", "ftrain.launch.cli", "launch", f"fleet.group={group}"]
    command += [*SETTINGS, *options, "--join", job["config"]["fleet"]["coordinator"]]
    return subprocess.Popen(
        [*command, str(fleet.script), "--out", str(fleet.out), *script],
        cwd=fleet.folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


@pytest.mark.slow
def test_a_group_of_another_launch_joins_and_leaves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FTRAIN_SECRET", "a secret of both launches")
    script = ["--small", "--steps", "9999", "--pause", "0.02"]
    fleet = Fleet(tmp_path, 2, *script)
    fleet.wait_for_step(0, 5)
    third = joined(fleet, 7, *script)
    first = fleet.wait_for_step(7, 10)
    fleet.wait_for_step(7, first["step"] + 5)  # by then there is something to save
    third.send_signal(signal.SIGTERM)  # it saves, and goes in order
    said, _ = third.communicate(timeout=60)
    assert third.returncode in (0, 75), said
    assert Path(tmp_path, "ftrain-runs", "replicas_job", "group-7", "job.json").exists()
    last = fleet.rows(7)[-1]["step"]
    made = last + 1 - fleet.rows(7)[0]["step"]  # the others made those before
    assert f"{last + 1} ({made} in this launch)" in said
    fleet.wait_for_step(0, last + 5)
    fleet.process.send_signal(signal.SIGTERM)
    shown = fleet.finish()
    assert fleet.process.returncode in (0, 75), shown
    rows = {row["step"]: row for row in fleet.rows(0)}
    for row in (*fleet.rows(7), *fleet.rows(1)[: last + 5]):
        assert row["weights"] == rows[row["step"]]["weights"]
    members = [sorted(row["members"]) for row in fleet.rows(7)]
    assert members[0] == [0, 1]  # its first gradients are made in vain
    assert all(each == [0, 1, 7] for each in members[1:])
    assert sorted(rows[last + 3]["members"]) == [0, 1]


@pytest.mark.slow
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
    guest.kill()
    guest.communicate()
    slow.unlink()
    wait_for((tmp_path / "out-0-left").exists)
    kill_coordinator(fleet)
    before = len(fleet.rows(7))
    guest = joined(fleet, 7, *script)
    said, _ = guest.communicate(timeout=60)
    fleet.process.kill()
    fleet.finish()
    assert guest.returncode == 0, said
    assert "came back too late" in said
    assert "again" not in said
    assert len(fleet.rows(7)) == before


@pytest.mark.slow
@pytest.mark.parametrize("steps", [0, 50])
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


@pytest.mark.slow
def test_a_group_that_gets_its_state_behind_the_last_step_saves_it(tmp_path: Path) -> None:
    fleet = Fleet(tmp_path, 2, "--small", "--steps", "60", "--die", "1:59:forward")
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    for group in range(2):
        assert f"[group {group}] step 60 is checkpointed" in shown


@pytest.mark.slow
@pytest.mark.parametrize("after_s", [0.02, 0.5, pytest.param(2.0, marks=SOAK)])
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
    job = tmp_path / "run" / "group-0" / "job.json"
    while not job.exists():
        assert fleet.process.poll() is None, fleet.finish()
        time.sleep(0.1)
    launches = [joined(fleet, group, *script) for group in (7, 8)]
    for group in (0, 7, 8):
        fleet.wait_for_step(group, 5)
    for launch in (*launches, fleet.process):  # after the first one the others wait
        launch.send_signal(signal.SIGTERM)
        said = launch.communicate(timeout=15)[0] or fleet.shown
        assert launch.returncode == 75, said
        assert "Traceback" not in said
        last = fleet.rows(0)[-1]["step"]
        time.sleep(1)
        assert fleet.rows(0)[-1]["step"] == last, said
    for group in (0, 7, 8):
        rows = fleet.rows(group)
        assert len({row["weights"] for row in rows}) == len(rows), "a step changed nothing"


@pytest.mark.slow
def test_who_does_not_fit_is_refused_and_disturbs_nobody(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FTRAIN_SECRET", "a secret of both launches")
    fleet = Fleet(tmp_path, 1, "--small", "--steps", "9999", "--pause", "0.02")
    fleet.wait_for_step(0, 5)
    group = json.loads((tmp_path / "run" / "group-0" / "job.json").read_text())
    address = group["config"]["fleet"]["coordinator"]
    closed = socket.socket()  # bound, so that nobody else listens there
    closed.bind(("127.0.0.1", 0))
    nobody = f"127.0.0.1:{closed.getsockname()[1]}"
    wrong = {
        "total_steps is 50 in replica group 7, but total_steps is 9999": ("50", address, "7"),
        "another launch has a replica group of this number": ("9999", address, "0"),
        "the fleet has not let this peer in within 2 s": ("9999", nobody, "8"),
    }
    launches = {}
    for sentence, (steps, at, number) in wrong.items():
        command = [sys.executable, "-m", "ftrain.launch.cli", "launch", *SETTINGS, "--join", at]
        command += [f"fleet.group={number}", "fleet.join_timeout_s=2" if at != address else ""]
        command += ["--run-dir", str(tmp_path / f"join-{number}"), str(SCRIPT), "--small"]
        command += ["--steps", steps, "--out", str(tmp_path / "others")]
        launches[sentence] = subprocess.Popen(
            [word for word in command if word],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
    for sentence, launch in launches.items():
        said, _ = launch.communicate(timeout=90)
        assert sentence in said
        assert launch.returncode == 2, said
        assert "Traceback" not in said
        assert "trying again" not in said
    closed.close()
    fleet.wait_for_step(0, fleet.rows(0)[-1]["step"] + 5)
    fleet.process.send_signal(signal.SIGTERM)
    shown = fleet.finish()
    assert "the fleet begins with replica group 0" in shown
    assert "is lost" not in shown
    assert {(row["pid"], *row["members"]) for row in fleet.rows(0)} == {
        (fleet.rows(0)[0]["pid"], 0)
    }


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
def test_what_can_not_be_is_said_in_a_sentence(
    tmp_path: Path, options: list[str], sentence: str
) -> None:
    command = [sys.executable, "-m", "ftrain.launch.cli", "launch", "--run-dir", str(tmp_path)]
    done = subprocess.run(
        [*command, *options, str(SCRIPT), "--out", "x"], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 2
    assert sentence in done.stderr
    assert len(done.stderr.strip().splitlines()) == 1


TALKS = """
import sys, time
from pathlib import Path
print("x" * 3_000_000, "end", flush=True)
print("goes on", flush=True)
while not Path(sys.argv[1]).exists():
    time.sleep(0.05)
"""


@pytest.mark.slow
def test_a_long_line_and_a_second_launch_disturb_nobody(tmp_path: Path) -> None:
    script, over = tmp_path / "talks.py", tmp_path / "over"
    script.write_text(TALKS)
    command = [sys.executable, "-m", "ftrain.launch.cli", "launch", "--replica-groups", "1"]
    command += ["--run-dir", str(tmp_path / "run"), str(script), str(over)]
    pipe, stdout = subprocess.PIPE, subprocess.STDOUT
    with subprocess.Popen(command, stdout=pipe, stderr=stdout, text=True) as first:
        try:
            assert first.stdout is not None
            assert any("goes on" in line for line in first.stdout)
            job = (tmp_path / "run" / "fleet" / "job.json").read_bytes()
            second = subprocess.run(command, capture_output=True, text=True, check=False)
            assert "in use by another process" in second.stderr
            assert second.returncode == 2
            assert (tmp_path / "run" / "fleet" / "job.json").read_bytes() == job
        finally:
            over.touch()
        assert "every rank is done" in first.stdout.read()
    assert first.returncode == 0


class StreamFleet(Fleet):
    script = SCRIPT.with_name("stream_job.py")


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_lost_group_comes_back_though_the_disk_is_full(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "40m") as fill:
        script = ["--small", "--steps", "9999", "--pause", "0.02"]
        fleet = Fleet(tmp_path / "disk", 2, *script, out=tmp_path / "out")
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
