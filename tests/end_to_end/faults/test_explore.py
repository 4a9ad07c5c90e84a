"""ftrain explore on real jobs, and its command line and report."""

import json
import os
import shlex
import signal
import subprocess
import sys
from html.parser import HTMLParser

import pytest
from launch_checks import Expected, check_launch
from locations import SCRIPTS

from ftrain.launch.cli.commands import main
from ftrain.launch.exploration.trial import Limits, OutOfTime, TrialRun
from ftrain.launch.reporting.exploration import Exploration, Replay
from ftrain.recovery.node_file import NodeFile, NodeRank, write_node_file
from ftrain.recovery.protocol.exploration.graph import Trial
from ftrain.recovery.protocol.exploration.probes import INJECTABLE, first_probe, site
from ftrain.recovery.protocol.exploration.search import Search
from ftrain.recovery.protocol.exploration.trace import Occurrence, Trace

JOB = str(SCRIPTS / "pytorch/explored_job.py")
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


def test_a_trial_kills_a_rank_that_outlives_its_launch(tmp_path):
    """As one does that is stopped before it has set its parent-death signal."""
    limits = Limits(start_s=60, quiet_s=1, watch_s=1, stop_s=1, deadline_s=0)
    trial = TrialRun(tmp_path, Trace(0, 0, 0), limits, 0, (), print)
    with subprocess.Popen(["sleep", "600"]) as rank:
        try:
            rank.send_signal(signal.SIGSTOP)
            ranks = (NodeRank(rank=0, pid=rank.pid, telemetry_fd=0),)
            node = NodeFile(node=0, incarnation=1, epoch=1, agent_pid=0, ranks=ranks)
            write_node_file(tmp_path / "run", node)
            with pytest.raises(OutOfTime):
                trial.run(["--help"])
            assert rank.wait(60) == -signal.SIGKILL
        finally:
            rank.kill()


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


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        ("JOB", "after --"),
        ("--budget 1m --", "no script"),
        ("--local-nodes 2 -- JOB", "--local-nodes is no option of ftrain explore"),
        ("-- missing.py", "there is no script missing.py"),
        ("--budget 0 -- JOB", "--budget needs a time above 0"),
        ("--settle nan -- JOB", "--settle needs a time"),
        ("--faults slow_dsk -- JOB", "'slow_dsk' is none of"),
        ("--faults slow_disk -- checkpoint=off JOB", "checkpoint=off writes nothing"),
        ("-- faults=kill_rank JOB", "injects its own faults"),
        ("-- --replica-groups 2 JOB", "takes one job"),
        ("-- --nnodes 2 JOB", "runs on one host"),
        ("--out . -- JOB", "is not empty"),
        ("--out file/x -- JOB", "can't be created"),
        ("--out real/x -- --run-dir real JOB", "in the job's run directory"),
        ("--out saved -- checkpoint.dir=saved JOB", "in the job's checkpoint directory"),
    ],
)
def test_bad_input_is_refused_before_anything_is_written(
    tmp_path, monkeypatch, capsys, words, complaint
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").touch()
    assert main(["explore", *(JOB if word == "JOB" else word for word in words.split())]) == 2
    assert complaint in capsys.readouterr().err
    assert os.listdir(tmp_path) == ["file"]


def test_the_report_draws_the_cycle_and_shows_the_users_text_as_text(tmp_path, capsys):
    text = '</title></svg><script>alert("x")</script>\udcff'
    probe, search = first_probe("node_loss"), Search([], 60, spares=False)
    seen = [Occurrence(at_s, probe.site, text) for at_s in (1, 2, 3)]
    seen.append(Occurrence(2, site(f"warning: {text}")))
    search.record(
        Trial(
            number=1,
            stage=1,
            probes=(probe,),
            occurrences=tuple(seen),
            length_s=9,
            outcome="unsettled",
            injected_s=1,
            ended_s=1,
        )
    )
    result = Exploration(
        script=text,
        budget_s=60,
        elapsed_s=9,
        interrupted=False,
        problem=text,
        untried=(),
        background=(text,),
        findings=tuple(search.findings),
        replays=(Replay("", text),),
        edges=tuple(search.edges),
        trials=tuple(search.trials),
    )
    (tmp_path / "exploration.json").write_bytes(result.encode())
    assert main(["report", str(tmp_path), "--html", str(tmp_path / "page.html")]) == 0
    tags, parser = [], HTMLParser()
    parser.handle_starttag = lambda tag, attributes: tags.append(
        (tag, dict(attributes).get("class"))
    )
    parser.feed((tmp_path / "page.html").read_text())
    assert ("path", "edge candidate") in tags
    assert "script" not in dict(tags)
    assert main(["report", str(tmp_path)]) == 0
    assert "candidate cascade: node_loss → node_loss" in capsys.readouterr().out
    (tmp_path / "exploration.json").write_text("{")
    assert main(["report", str(tmp_path)]) == 2


def test_a_ctrl_c_inside_a_finalizer_is_not_lost():
    script = """
import signal, sys, time
from ftrain.launch.cli import explore
class Finalized:
    def __del__(self):
        signal.raise_signal(signal.SIGINT)
signal.signal(signal.SIGINT, signal.default_int_handler)
print(explore._is_interrupted(lambda: [Finalized() is None, time.sleep(60)]))
"""
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "True\n"
