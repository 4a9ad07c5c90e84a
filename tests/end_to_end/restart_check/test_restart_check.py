"""After a SIGKILL, a repeated step is compared with its first run."""

import json
import os
import re
import signal
import time

import pytest
from launching import launched, wait_for
from locations import SCRIPTS

from ftrain.launch.cli import main

NONE_SKIPPED = "snapshot.slots=8"  # however late the snapshot manager frees them

# What is not restored, and the first difference that the check has to name.
DROPPED = {
    "weights": "the loss (",
    "5.weight": "the loss (",
    "exp_avg": "/exp_avg of",
    "exp_avg_sq": "/exp_avg_sq of",
    "step": "/step of",
    "lr": "the hyperparameter optimizer[0]['lr']",
    "scheduler": "the registered object scheduler['last_epoch']",
    "scaler": "the registered object scaler['_growth_tracker']",
    "average": "average",
    "small_average": "small_average",
    "buffers": "the buffer model",
    "session.state": "session.state['tokens']",
    "random": "the torch RNG state",
    "data": "the batch",
}


def source(attempts, **options):
    folder = str(SCRIPTS / "pytorch")
    call = f"checked_job.run({list(attempts)!r}, **{options!r})"
    return f"import sys\nsys.path.insert(0, {folder!r})\nimport checked_job\n{call}\n"


@pytest.mark.end_to_end
@pytest.mark.parametrize(("interval", "repeated"), [(3, "2 steps"), (1, "1 step")])
def test_each_component_that_is_not_restored_is_noticed(tmp_path, capsys, interval, repeated):
    """By a sample of the state, or at an interval of 1 by going back for all of it."""
    tokens = f"snapshot.every_steps={interval}", NONE_SKIPPED
    checks = ["exact", *["differs"] * len(DROPPED), "exact"]
    with launched(tmp_path, source(["", "", *DROPPED, ""]), *tokens, checks=checks) as launch:
        assert launch.wait() == 0
        first, *dropped, last = launch.events("incident")
        for one in (first, last):
            assert f"{repeated} recomputed, 0 samples lost. Check: exact." in one["text"]
        for (flaw, name), one in zip(DROPPED.items(), dropped, strict=True):
            assert name in one["check_reason"], flaw
            assert ("0 samples lost" in one["text"]) == (flaw != "data")
        assert launch.shown.count("THE RESTART IS NOT EXACT") == len(DROPPED)
        assert "give a custom dataset or sampler state_dict()" in launch.shown
        assert f"{len(DROPPED)} DIFFERS, 2 exact" in launch.shown
    assert main(["report", str(launch.run_dir), "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    found = [(one["check"], one["samples_lost"]) for one in report["jobs"][0]["incidents"]]
    assert found[-2:] == [("differs", None), ("exact", 0)]


@pytest.mark.end_to_end
def test_rounding_is_close_and_still_hides_no_lost_state(tmp_path):
    attempts = ["", "", "scaled", "exp_avg_sq", "average"]
    checks = ["close", "unchecked", "differs", "differs"]
    with launched(tmp_path, source(attempts, noise=1e-3), NONE_SKIPPED, checks=checks) as launch:
        assert launch.wait() == 0
        rounded, scaled = (one["check_reason"] for one in launch.events("incident")[:2])
    assert 1e-4 < float(re.search(r"differs by (\S+) of the update", rounded)[1]) < 1e-2
    assert "its errors have a direction" in scaled


STOPS_THE_COORDINATOR = """
import os, signal, torch, ftrain
attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
if attempt == 1:
    os.kill(int(open("run/state/coordinator.pid").read()), signal.SIGSTOP)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=60).steps():
    model(torch.ones(8)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if (attempt, step) in ((0, 5), (1, 50)):
        open(f"killed{attempt}", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.end_to_end
def test_a_coordinator_that_hears_of_a_restart_and_the_next_failure_at_once_logs_both(tmp_path):
    with launched(tmp_path, STOPS_THE_COORDINATOR, checks="exact") as launch:
        wait_for((tmp_path / "killed1").exists)
        time.sleep(0.3)  # for the agent's report; a later one would be the easy case
        os.kill(launch.pid_of("ftrain.launch.coordinator"), signal.SIGCONT)
        assert launch.wait() == 0
        assert [one["step"] for one in launch.events("incident")] == [5, 50]
        assert "the restart failed" not in launch.shown


@pytest.mark.end_to_end
def test_the_job_can_stop_and_keeps_the_state_from_before_the_difference(tmp_path):
    options = ("--nproc-per-node", "2", "recovery.check=stop")
    with launched(tmp_path, source(["local", "local"]), *options, checks="differs") as launch:
        assert launch.wait() == 2
        assert "the restart is not exact, and recovery.check is stop" in launch.shown
        assert "add ftrain.keep(lambda: weight)" in launch.shown
        assert launch.events("published")[-1]["version"]["epoch"] == 1


@pytest.mark.end_to_end
def test_without_the_check_no_step_is_repeated_and_nothing_is_claimed(tmp_path):
    tokens = "recovery.check=off", "snapshot.every_steps=1", NONE_SKIPPED
    with launched(tmp_path, source(["", "data"]), *tokens, checks=["unchecked"]) as launch:
        assert launch.wait() == 0
        (one,) = launch.events("incident")
        assert one["text"].endswith("0 steps recomputed. Check: unchecked (recovery.check is off).")


@pytest.mark.end_to_end
def test_long_intervals_are_checked_by_a_sample_of_the_state_without_a_loss(tmp_path):
    """The kills come in steps 12, 24, …; the one in step 60 follows its snapshot directly."""
    attempts = ["", "", "exp_avg", "random", "scheduler", "", "exp_avg_sq", ""]
    script = source(attempts, logs=False, steps=12, offset=0, eager=(1, 3, 6))
    checks = ["exact", "differs", "differs", "differs", "unchecked", "differs", "exact"]
    with launched(
        tmp_path, script, "--nproc-per-node=2", "snapshot.every_steps=10", checks=checks
    ) as launch:
        assert launch.wait() == 0
        found = launch.events("incident")
    assert [one["restore"]["version"]["step"] for one in found] == [10, 20, 30, 40, 60, 70, 80]
    assert found[0]["check_reason"] == "a sample of the state after step 10 is the same"
    for flaw, one in zip(attempts[1:], found, strict=True):
        assert DROPPED.get(flaw, "") in one["check_reason"]


@pytest.mark.end_to_end
def test_a_restart_from_a_checkpoint_is_checked_too(tmp_path):
    script = source(["", "", "exp_avg"], steps=5, offset=3)
    tokens = "snapshot=off", "checkpoint.every_steps=5"
    with launched(tmp_path, script, *tokens, checks=["exact", "differs"]) as launch:
        assert launch.wait() == 0


@pytest.mark.end_to_end
@pytest.mark.parametrize("restarts", [2, pytest.param(100, marks=pytest.mark.soak)])
@pytest.mark.parametrize(("noise", "outcome"), [(0.0, "exact"), (1e-3, "close")])
def test_a_correct_script_never_differs(tmp_path, restarts, noise, outcome):
    """It has timers, a count of its starts, and a running mean that it does not save.

    Rounding shows only if it logs the loss itself.
    """
    script = source(["" if noise else "mean"] * (restarts + 1), noise=noise)
    with launched(
        tmp_path, script, "--local-nodes=2", NONE_SKIPPED, checks=[outcome] * restarts
    ) as launch:
        assert launch.wait(280) == 0
