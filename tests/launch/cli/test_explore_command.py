"""The command line and the report of ``ftrain explore``."""

import os
import signal
import subprocess
import sys
from html.parser import HTMLParser

import pytest
from locations import SCRIPTS

from ftrain.launch.cli.commands import main
from ftrain.launch.exploration.trial import Limits, OutOfTime, TrialRun
from ftrain.launch.reporting.exploration import Exploration, Replay
from ftrain.recovery.node_file import NodeFile, NodeRank, write_node_file
from ftrain.recovery.protocol.exploration.graph import Trial
from ftrain.recovery.protocol.exploration.probes import first_probe, site
from ftrain.recovery.protocol.exploration.search import Search
from ftrain.recovery.protocol.exploration.trace import Occurrence, Trace

JOB = str(SCRIPTS / "pytorch/explored_job.py")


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


@pytest.mark.slow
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
