"""Launches that train: a fault on the way, a stop and a resume; then told again."""

from __future__ import annotations

import json
import re
import signal
from pathlib import Path

import pytest
from launching import launched, run_launch, wait_for

from ftrain.launch.cli import main
from ftrain.launch.reporting.status import PastStatus, read_status, status_text

TRAINING = """
import os, sys, time, torch, ftrain

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
data = torch.utils.data.DataLoader(torch.ones(1000, 4), batch_size=2)
total = int(os.environ.get("STEPS", 30))
session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=total)
for step, batch in session.steps():
    loss = model(batch).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    session.log(loss=loss)
    time.sleep(0.02)
    while total == 1000 and step > 10 and not os.path.exists("go-on"):
        open("holds", "w").close()
        time.sleep(0.02)
print("trained to step", session.step)
"""


@pytest.mark.end_to_end
def test_a_fault_is_told_once_and_again(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    faults = "faults=kill_rank", "faults.at_step=11", "faults.schedule=[{kind:exit,at_step:500}]"
    with launched(tmp_path, TRAINING, *faults, checks=["exact"]) as launch:
        assert launch.wait() == 0, launch.shown
        assert launch.shown.count("died: SIGKILL. Restarted from memory in") == 1
        before = launch.shown.partition("died: SIGKILL. Restarted")[0]
        assert re.search(r"restarting the ranks at step \d+: rank 0 \(node 0\) died", before)
        assert "trained to step 30" in launch.shown
        assert re.search(r"summary: 30 steps in .*; 1 incident, 1 restart, ", launch.shown)
        assert launch.shown.count("before this fault was injected") == 1
        end = launch.shown.splitlines()[-1]
        assert end == "ftrain: the run ended before this fault was injected: exit at step 500"
        assert "no ftrain.Session" not in launch.shown
        assert launch.gone_after(0)
    assert main(["status", str(launch.run_dir)]) == 1
    assert re.search(r"1 incident in the last launch\n  step .*SIGKILL", capsys.readouterr().out)
    assert main(["report", str(launch.run_dir)]) == 0
    told = capsys.readouterr().out
    for word in (
        "1 launch, 1 injected fault",
        "exit code 0",
        "died: SIGKILL",
        "goodput",
        "first step",
        "command: train.py",
        "injected: sigkill (rank 0)",
    ):
        assert word in told


@pytest.mark.end_to_end
def test_status_and_inject_on_a_running_job(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STEPS", "1000")
    with launched(tmp_path, TRAINING, checks=["exact"]) as launch:
        run = str(launch.run_dir)

        def has_snapshot() -> bool:
            ranks = [r for node in read_status(run).nodes for r in node.ranks]
            return any(rank.snapshot_step == 9 for rank in ranks)

        wait_for(lambda: (tmp_path / "holds").exists() and has_snapshot())
        assert main(["status", run]) == 0
        shown = capsys.readouterr().out
        assert "/1000" in shown
        assert max(map(len, shown.splitlines()[1:])) < 80
        assert "snapshot" in shown.splitlines()[1]
        assert main(["status", run, "--json"]) == 0
        told = json.loads(capsys.readouterr().out)
        (rank,) = told["nodes"][0]["ranks"]
        assert rank["total_steps"] == 1000
        assert (rank["snapshot_step"], rank["step"]) == (9, 11)
        assert (rank["phase"], rank["loss"] > 0) == ("step", True)
        assert told["nodes"][0]["agent_pid"] == launch.pid_of("ftrain.launch.agent")

        assert main(["inject", run, "kind=sigkill", "rank=0"]) == 0
        assert f"pid {rank['pid']}" in capsys.readouterr().out
        (tmp_path / "go-on").touch()
        wait_for(lambda: "died: SIGKILL. Restarted" in launch.shown)
        wait_for(lambda: launch.events("incident"))  # it is written in the background
        launch.popen.kill()
        assert launch.gone_after(10.0)
    assert main(["status", run]) == 1
    shown = capsys.readouterr().out
    assert "not running" in shown
    assert re.search(
        r"killed before it recorded an exit code; \d+ steps? completed; no checkpoint was saved;"
        r" the same command starts from the beginning",
        shown,
    )
    assert main(["inject", run, "kind=sigkill"]) == 2


@pytest.mark.end_to_end
def test_a_stop_saves_and_the_next_launch_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STEPS", "1000000")
    with launched(tmp_path, TRAINING) as launch:
        wait_for(lambda: launch.events("running"))
        launch.popen.send_signal(signal.SIGINT)
        assert launch.wait() == 75, launch.shown
        assert launch.gone_after(0)
        assert "trained" not in launch.shown
        assert f"run directory {launch.run_dir}; starts at step 0\n" in launch.shown
    saved = re.search(r"with step (\d+) saved", launch.shown)
    assert saved
    assert read_status(launch.run_dir).past == PastStatus(75, int(saved[1]), int(saved[1]), "")
    begin = f"found the checkpoint of step {saved[1]}"
    steps = int(saved[1]) + 5
    monkeypatch.setenv("STEPS", str(steps))
    again = run_launch(tmp_path, "--continue")
    assert f"trained to step {steps}" in again.shown
    assert re.search(rf"summary: 5 steps? in .*, up to step {steps};", again.shown)
    assert f"run directory {again.run_dir}; {begin}" in again.shown
    assert f"ftrain: resumes at step {saved[1]} from the checkpoint, with its" in again.shown
    assert f"although total_steps is {steps}, and was" in again.shown
    history = f"in this run, the first {saved[1]} steps had another limit (total_steps: 1000000 -> "
    *_, told, command = again.shown.splitlines()
    assert told.startswith(f"  {history}")
    assert command.startswith("  for a new run from step 0: ftrain launch --new ")
    assert "arguments differ" not in again.shown
    third = run_launch(tmp_path, arguments=["--hub-token=hush"])  # a credential is no input
    complete = f"ftrain: already complete at step {steps}, so no step was trained"
    assert f"{complete}; {history}" in third.shown
    assert "; to train from step 0, launch with --new\n" in third.shown
    assert not re.search("resumes|resumed|continues", third.shown)
    assert "the last launch: --hub-token=... (new)\n" in third.shown
    assert "hush" not in third.shown
    assert "summary:" not in third.shown
    assert f"\n{history}" in status_text(read_status(launch.run_dir), single_job=True)
