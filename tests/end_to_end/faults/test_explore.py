"""``ftrain explore`` on real jobs."""

import json
import os
import shlex
import signal
import subprocess
import sys

import pytest
from launch_checks import Expected, check_launch
from locations import SCRIPTS
from test_explore_command import JOB

from ftrain.recovery.protocol.exploration.probes import INJECTABLE

FTRAIN = [sys.executable, "-m", "ftrain.launch.cli"]
SOME_FAULTS = "rank_crash,rank_hang,snapshot_manager_restart,slow_snapshot_manager"


def start(folder, *words, **variables):
    return subprocess.Popen(
        [*FTRAIN, "explore", "--json", "--out", "out", *words],
        cwd=folder,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # ignored under `&`
    )


def explore(folder, *words, until_confirmed=False, **variables):
    saved = folder / "out/exploration.json"
    with start(folder, *words, **variables) as process:
        try:
            for line in process.stderr:
                print(line, end="", flush=True)
                if until_confirmed and saved.exists() and confirmed(json.loads(saved.read_text())):
                    process.send_signal(signal.SIGINT)
                    break
            out = process.stdout.read()
            return process.wait(), json.loads(out)
        finally:
            process.kill()


def confirmed(result):
    found = [one for one in result["findings"] if one["status"] == "confirmed"]
    return [{where["fault"] for where in one["cycle"]} for one in found]


def edges(result):
    return {(edge["cause"]["fault"], edge["effect"]["fault"]) for edge in result["edges"]}


@pytest.mark.end_to_end
@pytest.mark.waits
def test_ctrl_c_after_a_hung_trial_keeps_it_and_the_real_run_is_untouched(tmp_path):
    real = ["--run-dir", "real", "--log-dir", "logs", "checkpoint.dir=saved"]
    real.append(f"checkpoint.remote=file://{tmp_path}/bucket")
    words = ["--settle", "0.5s", "--faults", "rank_hang,node_loss"]
    words += ["--", *real, "detection=off", JOB]
    with start(tmp_path, *words) as process:
        try:
            assert any("2. rank_hang" in line for line in process.stderr)
        finally:
            process.send_signal(signal.SIGINT)
        result = json.loads(process.stdout.read())
    assert process.returncode == 130
    assert result == json.loads((tmp_path / "out/exploration.json").read_text())
    assert (result["verdict"], result["untried"]) == ("inconclusive", ["node_loss"])
    assert result["trials"][1]["outcome"] == "hung"
    assert ("rank_hang", "job_hang") in edges(result)
    assert "rank_hang → job_hang" in (tmp_path / "out/report.html").read_text()
    assert os.listdir(tmp_path) == ["out"]


@pytest.mark.end_to_end
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("options", "cycle"),
    [
        ("--faults rank_crash --settle 3s", {"rank_restart"}),
        pytest.param(
            f"--faults {SOME_FAULTS} --budget 6m",
            {"rank_hang", "rank_restart"},
            marks=pytest.mark.soak,
        ),
    ],
    ids=["one fault", "four faults"],
)
@pytest.mark.waits
def test_a_restore_slower_than_its_timeout_is_found_and_replayed(tmp_path, options, cycle):
    job = ["detection.user_stall_s=1", JOB, "--restore-s", "20"]
    code, result = explore(tmp_path, *options.split(), "--", *job)
    assert (code, confirmed(result)) == (1, [cycle])
    command = shlex.split(result["replays"][0]["command"])
    replay = subprocess.run(  # in the checkout, its processes would need warm images of their own
        [*FTRAIN, *command[1:]], cwd=tmp_path, capture_output=True, text=True, timeout=300
    )
    assert replay.returncode == 1
    assert replay.stderr.count("no progress in phase restoring") >= 3
    check_launch(tmp_path / "out/replay-1", replay.stderr, Expected(lapses=("final",)))


@pytest.mark.soak
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("faults", "cycle"),
    [
        ("snapshot_manager_restart", {"snapshot_manager_restart"}),
        (SOME_FAULTS, {"slow_snapshot_manager", "snapshot_manager_restart"}),
    ],
    ids=["one fault", "four faults"],
)
def test_a_replacement_that_causes_overload_is_found(tmp_path, faults, cycle):
    folders = [str(SCRIPTS / "overload"), os.environ.get("PYTHONPATH")]
    variant = os.pathsep.join(filter(None, folders))
    paths = dict.fromkeys({"PYTHONPATH", *(os.environ.keys() & {"WARM_START_PATH"})}, variant)
    fixed = "snapshot.every_steps=1", "snapshot.overhead_max=1"  # however long a trial lasts
    words = ["--budget", "15m", "--faults", faults, "--", *fixed, JOB]
    _, result = explore(tmp_path, *words, until_confirmed=True, **paths)
    assert confirmed(result) == [cycle]
    assert ("snapshot_manager_restart", "slow_snapshot_manager") in edges(result)


@pytest.mark.end_to_end
@pytest.mark.waits
@pytest.mark.timeout(1200)
def test_a_healthy_job_has_no_cascade(tmp_path):
    code, result = explore(tmp_path, "--faults", "node_loss", "--settle", "3s", "--", JOB)
    assert (code, result["verdict"], result["untried"]) == (0, "none found", [])
    assert "snapshot_stall" not in result["background"]
    assert ("node_loss", "rank_restart") in edges(result)


@pytest.mark.soak
@pytest.mark.timeout(1200)
def test_no_other_fault_sets_off_a_cascade(tmp_path):
    """Without the faults that the tests above inject, and those that need privileges."""
    faults = [name for name in INJECTABLE if name not in SOME_FAULTS and "link" not in name]
    job = ["--local-nodes", "2", "--spares", "1", JOB]
    code, result = explore(tmp_path, "--faults", ",".join(faults), "--", *job)
    assert not confirmed(result)
    assert code == {"none found": 0, "inconclusive": 3}[result["verdict"]]
    assert ("node_loss", "rank_restart") in edges(result)
    assert ("full_disk", "checkpoint_failure") in edges(result) or "full_disk" in result["untried"]


@pytest.mark.soak
@pytest.mark.timeout(1200)
def test_a_hang_is_confirmed(tmp_path):
    words = ["--settle", "1s", "--faults", "rank_hang", "--", "detection=off", JOB]
    _, result = explore(tmp_path, *words, until_confirmed=True)
    assert result["trials"][1]["outcome"] == "hung"
    assert confirmed(result) == [set()]


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("source", "problem"),
    [("raise KeyError('oops')", "failed without any fault"), ("pass", "made 0 steps")],
)
def test_a_script_that_does_not_train_is_inconclusive(tmp_path, source, problem):
    (tmp_path / "train.py").write_text(source)
    code, result = explore(tmp_path, "--", "--max-restarts", "0", "train.py")
    assert code == 3
    assert problem in result["problem"]
