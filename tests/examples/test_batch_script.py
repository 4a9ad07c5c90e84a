"""When train.sbatch requeues.  Slurm and the launch are stand-ins; test_slurm.py has real ones."""

import os
import re
import subprocess
import time
from contextlib import closing

import pytest
from cluster_run import RECIPES

from ftrain.comms.monitoring.events import EventLog
from ftrain.comms.protocol.messages import VersionId
from ftrain.launch.common.run_files import events
from ftrain.launch.coordinator.features.time_limit import CAUSE

TOOLS = {
    "scontrol": "[[ $1 = show ]] && echo 127.0.0.1 || echo $* >> calls",
    "squeue": "case $* in *%r) echo $REASON ;; *%e) echo $END ;; *%D) echo $NODES ;; esac",
    "date": "echo $BEGAN",
    "srun": """[[ $* = *job-name=watch* ]] && exit
        cat new.jsonl >> run/$GROUP/events.jsonl
        [[ $REASON ]] && kill -TERM $PPID
        until [[ ! $HANGS || -e calls ]] || ((SECONDS > 60)); do sleep 0.01; done
        exit $CODE""",
}


def saved(step):
    return events.PublishedEvent(fence=1, version=VersionId(1, step))


def stop(cause):
    return events.InfoEvent(data={"stop_cause": cause})


def ended(code):
    return events.EndEvent(data=events.EndData(code))


TRAINED, WARNED = events.RunningEvent(first_step=10), stop("SIGUSR1 at node 1")
USER_FAILED = events.EndEvent(data={"exit_code": 1, "by_user": True})
REQUEUED = {
    "saved": (75, [TRAINED, WARNED, saved(20)], {}),
    "slow last save": (1, [TRAINED, saved(100), WARNED], {}),
    "slow early save": (1, [TRAINED, saved(20), stop(CAUSE)], {}),
    "replica groups": (1, [TRAINED, saved(20), WARNED], {"GROUP": "group-1"}),
    "stop not logged": (1, [TRAINED, saved(20)], {"left_s": 5}),
    "hangs at the limit": (137, [saved(20)], {"REASON": "TimeLimit", "HANGS": 1, "left_s": 1}),
    "no Session": (75, [TRAINED, WARNED], {}),
    "not Python": (75, [WARNED], {"option": "--no-python"}),
    "drained": (75, [], {}),
    "lost node": (1, [], {"NODES": 0}),
}
NOT_REQUEUED = {
    "complete": (0, [TRAINED, WARNED, saved(20)], {}),
    "ftrain stop": (79, [TRAINED, WARNED, saved(20), ended(79)], {"NODES": 0}),
    "ftrain stop, unsaved": (1, [TRAINED, WARNED, saved(20), USER_FAILED], {"NODES": 0}),
    "bug": (1, [TRAINED, saved(20)], {}),
    "no time limit": (1, [TRAINED, saved(20)], {"END": "NONE"}),
    "lost directory": (1, [saved(20), stop("its directory is lost")], {}),
    "nothing saved": (1, [TRAINED, WARNED], {}),
    "no new step": (1, [TRAINED, saved(0), saved(10), WARNED], {}),
    "slow start": (75, [WARNED], {}),
    "killed unsaved": (137, [TRAINED], {"REASON": "TimeLimit", "left_s": 1}),
    "scancel": (75, [TRAINED, WARNED, saved(20)], {"REASON": "None", "left_s": 5}),
}


def write(path, records):
    with closing(EventLog(path, 1 << 20)) as log:
        for event in records:
            events.write_event(log, event)


def allocation(folder, code, records, left_s=3600, option="-m", skew_s=0, **variables):
    """Run the script after an allocation that has saved step 10; returns its exit code."""
    log = folder / "run" / variables.get("GROUP", "") / "events.jsonl"
    log.parent.mkdir(parents=True)
    write(log, [TRAINED, WARNED, saved(10), ended(75)])
    began_s = int(time.time())
    earlier_s = began_s - 60 + skew_s  # by the clock of that allocation's first node
    log.write_text(re.sub(r'"wall_s":\d+', f'"wall_s":{earlier_s}', log.read_text()))
    write(folder / "new.jsonl", records)
    for name, text in TOOLS.items():
        (folder / name).write_text(f"#!/bin/bash\n{text}\n")
        (folder / name).chmod(0o755)
    env = {"PATH": f"{folder}:{os.environ['PATH']}", "RUN_DIR": "run", "SPARES": 0, "CODE": code}
    env |= {"SLURM_JOB_ID": 7, "SLURM_JOB_NUM_NODES": 1, "NODES": 1}
    env |= {"BEGAN": began_s, "END": began_s + left_s, **variables}
    env = {name: str(value) for name, value in env.items()}
    command = ["bash", RECIPES / "train.sbatch", option, "train"]
    return subprocess.run(command, cwd=folder, env=env, timeout=30, check=False).returncode


@pytest.mark.parametrize("case", [*REQUEUED, *NOT_REQUEUED])
def test_whether_an_allocation_is_requeued(tmp_path, case):
    code, records, options = (REQUEUED | NOT_REQUEUED)[case]
    assert allocation(tmp_path, code, records, **options) == code
    calls = [path.read_text() for path in tmp_path.glob("calls")]
    assert calls == ["requeue 7\n"] * (case in REQUEUED)


def test_the_code_of_a_killed_node_is_not_the_jobs(tmp_path):
    assert allocation(tmp_path, 137, [saved(20), ended(0)], NODES=0) == 0
    assert not (tmp_path / "calls").exists()


@pytest.mark.parametrize(("recorded", "requeues"), [(0, False), (2, False), (75, True)])
def test_the_recorded_code_wins_over_that_of_an_oom_kill(tmp_path, recorded, requeues):
    assert allocation(tmp_path, 1, [saved(20), ended(recorded)]) == recorded
    assert (tmp_path / "calls").exists() == requeues


def test_a_command_that_fails_after_its_job_fails_the_allocation(tmp_path):
    failed = events.ErrorEvent(text="`bash` failed", data={"exit_code": 1})
    assert allocation(tmp_path, 1, [saved(20), ended(0), failed]) == 1


@pytest.mark.parametrize("code", [1, 137])
def test_an_earlier_allocations_code_is_not_taken_whatever_its_clock_said(tmp_path, code):
    assert allocation(tmp_path, code, [TRAINED], skew_s=600) == code
