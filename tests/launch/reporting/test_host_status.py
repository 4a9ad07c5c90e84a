"""What status concludes from the files of other hosts."""

import json
import os
import re
import shutil
import time
from contextlib import closing
from dataclasses import replace

import msgspec
import pytest
from launching import wait_for
from status_files import edit, write_as_other_host

from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.job import JobSpec, write_job
from ftrain.comms.protocol.messages import Formation, RestoreLevel, RestorePlan, VersionId
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.run_files.events import WaitData
from ftrain.launch.common.run_files.run_directory import RunRecord
from ftrain.launch.common.run_files.status_file import Presence, StatusFile, read_status_file
from ftrain.launch.coordinator.features.progress import Rate
from ftrain.launch.exporter.collector import JobSource
from ftrain.launch.reporting.hosts import (
    HostEnd,
    HostRecord,
    exit_code_of_others,
    host_file,
    other_coordinator,
)
from ftrain.launch.reporting.local_nodes import NodeStatus, RankStatus
from ftrain.launch.reporting.report import show_report
from ftrain.launch.reporting.status import read_status, status_text
from ftrain.launch.reporting.watch import LiveView
from ftrain.recovery.node_file import NodeFile, node_file_path, write_node_file

RUN = RunRecord(run_id="r", script="/train.py", digest="", world_size=2)


class Run:
    def __init__(self, path):
        self.path, self.now_s = path, time.time()
        (path / "run.json").write_bytes(msgspec.json.encode(RUN))
        self.log("launch", 900, launch="1")
        self.log("nodes", 899, data={"hosts": [[0, "gpu0"], [1, "gpu1"]]})

    def log(self, kind, age_s, **fields):
        with (self.path / "events.jsonl").open("a") as log:
            print(json.dumps({"kind": kind, "wall_s": self.now_s - age_s, **fields}), file=log)

    def host(self, node, age_s=0.0, code=None, began_s=901):
        rank = RankStatus(node, 77, "compute", 0.1, 40, 100, 2.5, 1.0, 39)
        began_s = self.now_s - began_s
        record = HostRecord(
            run=RUN,
            node_rank=node,
            hosts=2,
            began_s=began_s,
            nodes=(NodeStatus(node, 1, 1, 75, 76, 0, (rank,)),),
            losses={0: "nan"},
            coordinator_up=True if node == 0 else None,
            exit_code=code,
            ends=() if code is None else (HostEnd(code, "why", began_s, self.now_s - age_s),),
        )
        write_as_other_host(host_file(self.path, node), record, age_s, host=f"gpu{node}")

    @property
    def text(self):
        return " ".join(status_text(read_status(self.path), single_job=True).split())


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


def test_recent_reports_show_a_running_job(run):
    run.host(0), run.host(1, age_s=100), run.host(5, age_s=5000, began_s=6000)
    assert "r: running" in run.text
    assert "0 (gpu0) 0 77 compute 0.1 s 40/100 nan" in run.text
    assert "1 (gpu1) unknown: no report for 1." in run.text
    assert "gpu5" not in run.text
    with closing(LiveView(run.path)) as view:
        assert "coordinator: up" in view.render()
        assert not view.over


def test_a_watched_job_is_not_said_to_have_copies(run):
    run.log("published", 800, fence=1, version=msgspec.to_builtins(VersionId(1, 30)))
    run.host(0), run.host(1)
    claims = ("checkpoint: step 30", "losing a rank now costs")
    assert all(claim in run.text for claim in claims)
    run.log("launch", 700, launch="2", watch=True)
    assert "r: running, 2 ranks of /train.py only watched" in run.text
    assert not any(claim in run.text for claim in claims)


def test_a_node_that_the_job_has_lost_is_not_shown_training(run, capsys):
    run.host(0), run.host(1)
    run.log("nodes", 1, data={"lost": [1]})
    assert "1 (gpu1) lost" in run.text
    assert read_status(run.path).protection.node_loss is None
    show_report(run.path)
    assert "lost and not back: node 1 (gpu1)" in capsys.readouterr().out


def test_a_job_that_lacks_a_node_is_called_waiting_in_the_report_too(run, capsys):
    run.host(0)
    run.log("phase", 9, data={"phase": "gathering", "epoch": 1})
    wait = WaitData(name="nodes", what="node 1", since_s=run.now_s, waited_s=3)
    write_as_other_host(run.path / "state/waits-1.json", [wait], host="gpu0")
    assert (read_status(run.path).state, "r: waiting, 2 ranks" in run.text) == ("waiting", True)
    show_report(run.path)
    assert re.search(r": waiting\n.*\n  waiting for node 1; ", capsys.readouterr().out)
    (run.path / "run.json").unlink()
    assert show_report(run.path) == 0
    assert "nothing to report yet" in capsys.readouterr().out


def test_only_a_recent_report_of_another_host_shows_that_its_coordinator_runs(run):
    run.host(0, age_s=8), run.host(1)
    assert other_coordinator(run.path, 1, 30) == "gpu0"
    assert other_coordinator(run.path, 1, 5) == other_coordinator(run.path, 0, 30) == ""
    run.host(0, code=75)
    assert other_coordinator(run.path, 1, 30) == ""


@pytest.mark.parametrize("code", [1, 75])
def test_a_spare_waits_for_the_exit_code_of_the_hosts_that_save(run, code):
    def answer():
        return exit_code_of_others(run.path, 2, since_s=run.now_s - 60)

    run.host(0, age_s=60)  # it was lost
    run.host(2)
    assert answer() == 75  # the others don't report here
    run.host(1, age_s=100, code=0)  # in an earlier launch
    assert answer() == 75
    run.host(1)
    assert answer() is None
    run.host(1, code=code)
    assert answer() == code


def test_silence_is_not_called_a_kill_and_no_local_process_is_taken_for_a_node(run):
    run.host(0, age_s=300), run.host(1, age_s=200)
    write_node_file(run.path, NodeFile(node=0, incarnation=1, epoch=1, agent_pid=os.getpid()))
    edit(node_file_path(run.path, 0), namespace="elsewhere")
    assert "state unknown" in run.text
    assert "came from gpu1 3." in run.text
    assert "same command" not in run.text
    host_file(run.path, 0).unlink(), host_file(run.path, 1).write_text("{torn")
    assert "state unknown" in run.text


def test_a_logged_end_outweighs_a_recent_report(run):
    run.host(0, age_s=3), run.host(1, age_s=3)
    run.log("end", 1, text="another model", data={"exit_code": 2})
    assert "not running" in run.text
    assert run.text.endswith("last message: another model")
    assert "same command" not in run.text, "it would be refused again"
    run.host(0, began_s=0.5)
    assert read_status(run.path).running


def test_the_survivors_end_counts_unless_the_job_went_on(run, capsys):
    run.host(0, age_s=500), run.host(1, age_s=400, code=75)
    assert "(exit code 75)" in run.text
    run.host(0, age_s=100)  # node 1 was only cut off
    assert "state unknown" in run.text
    run.host(0, age_s=500)
    run.log("launch", 300, launch="2")
    assert "(exit code 75)" not in run.text
    show_report(run.path)
    _, first, second = capsys.readouterr().out.split("\nlaunch ")
    assert ": exit code 75\n  nodes: 0 (gpu0), 1 (gpu1)\n  end: why" in first
    assert "no end recorded" in second


def test_a_killed_launch_does_not_get_the_end_of_the_one_that_replaced_it(run, capsys):
    run.log("launch", 800, launch="2")
    run.log("end", 10, launch="2", data={"exit_code": 0})
    run.host(0, age_s=10, code=0, began_s=801)
    run.host(1, age_s=10, code=0)  # it has taken part in both
    show_report(run.path)
    assert re.findall(r"launch (\d), .*: exit code 0", capsys.readouterr().out) == ["2"]


def test_a_launch_that_is_killed_at_once_does_not_get_the_previous_ones_end(run):
    run.host(0, age_s=107, code=75)
    run.log("end", 107, data={"exit_code": 75})
    run.log("launch", 105, launch="2")
    run.host(1, age_s=100, began_s=104)
    assert "state unknown" in run.text


def test_a_wait_of_one_host_is_not_shown_as_the_jobs(run):
    run.host(0)
    wait = WaitData(name="coordinator", what="the coordinator", since_s=run.now_s, waited_s=3)
    write_as_other_host(run.path / "state/waits-1.json", [wait], host="gpu1")
    assert "waiting for gpu1 to reach the coordinator;" in run.text


def test_a_rolled_back_checkpoint_is_not_shown(run):
    run.host(0)
    for step, age_s in ((3, 600), (130, 300)):
        run.log("published", age_s, fence=1, version={"epoch": 1, "step": step})
    restore = RestorePlan(level=RestoreLevel.DURABLE, version=VersionId(1, 3))
    formation = Formation(
        epoch=2, places=(), store_host="", store_port=0, restore=restore, restarts=0
    )
    run.log("formation", 100, formation=msgspec.to_builtins(formation))
    assert "checkpoint: step 3, 10." in run.text


def test_a_leader_that_joined_late_exports_the_jobs_metrics(run):
    fields = dict.fromkeys(("run_id", "secret", "script_digest", "coordinator"), "")
    job = JobSpec(
        **fields, run_dir=str(run.path), config=FtrainConfig(), argv=(), module=False, front_pid=1
    )
    with closing(JobSource(write_job(job), run.now_s - 500)) as source:
        assert "job_phase" not in {name for name, _, _ in source.samples(run.now_s)}
        run.log("launch", 100, launch="1")
        assert "job_phase" in {name for name, _, _ in source.samples(run.now_s)}


@pytest.mark.parametrize("step_s", [0.01, 0.45, 7.3])
def test_the_progress_line_has_the_true_rate(step_s):
    rate = Rate()
    shown = [rate.update(int(now_s / step_s), now_s) for now_s in range(200)]
    assert shown[100:] == pytest.approx([1 / step_s] * 100, rel=0.03)
    assert rate.update(int(199 / step_s), 260) == 0


def test_hosts_with_run_directories_of_their_own(run):
    run.host(0)
    assert "1 (gpu1) does not report here" in run.text
    for name in ("run.json", "events.jsonl", "state/host0.json"):
        (run.path / name).unlink()
    run.host(1)
    assert "r: running" in run.text
    run.host(1, code=0)
    assert "(exit code 0)" in run.text
    assert "no checkpoint" not in run.text


def test_a_former_leaders_log_does_not_hide_a_later_launch(run):
    run.log("end", 800, data={"exit_code": 75})
    run.host(1, age_s=100, began_s=700)
    assert "state unknown" in run.text
    run.host(1, age_s=100, began_s=700, code=0)
    assert "(exit code 0)" in run.text


@pytest.mark.parametrize("skew_s", [-3600, 3600])
def test_a_wrong_clock_and_a_copy_mislead_nobody(tmp_path, skew_s):
    write_as_other_host(tmp_path / "a", 1, written_s=time.time() + skew_s)
    assert read_status_file(tmp_path / "a", int).presence is Presence.ALIVE
    shutil.copy(tmp_path / "a", tmp_path / "b")
    assert read_status_file(tmp_path / "b", int).presence is Presence.SILENT


def test_a_file_is_refreshed_after_an_error_but_its_deleted_folder_is_not_made_again(tmp_path):
    calls, path = [], tmp_path / "run/a"

    def content():
        calls.append(None)
        if len(calls) == 2:
            raise OSError
        return len(calls)

    file = StatusFile(path, content, refresh_s=0.01)
    file.changed()
    wait_for(lambda: (found := read_status_file(path, int)) and found.content > 2)
    path.parent.rename(tmp_path / "run.rescued-1")
    file.close(60)
    assert not path.parent.exists()
    with pytest.raises(RunDirectoryError, match=r"was deleted or moved .*run\.rescued-1"):
        read_status(path.parent)


def test_a_rank_whose_agent_is_gone_has_no_step(run):
    run.host(0)
    gone = RankStatus(1, 0, "gone", 0.0, 0, 0, None, 0.0, -1)
    status = read_status(run.path)
    nodes = status.nodes[0], NodeStatus(1, 1, 1, 0, 0, 0, (gone,))
    text = status_text(replace(status, nodes=nodes), single_job=True)
    assert ["1", "1", "-", "gone"] in [line.split() for line in text.splitlines()]


def test_a_run_that_is_over_has_its_incidents(run):
    for step in range(5):
        run.log("incident", 800 - step, text=f"step {step}: a rank died.", step=step)
    run.log("end", 700, text="every rank is done", data={"exit_code": 0})
    assert run.text.endswith(
        "5 incidents in the last launch; ftrain report lists them "
        "step 2: a rank died. step 3: a rank died. step 4: a rank died."
    )
    run.log("launch", 600, launch="2")
    run.log("end", 500, text="every rank is done", data={"exit_code": 0})
    assert run.text.endswith("5 incidents in earlier launches; ftrain report lists them")
