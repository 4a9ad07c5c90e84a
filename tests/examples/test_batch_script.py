"""When train.sbatch requeues.  Slurm and the launch are stand-ins; test_slurm.py has real ones."""

import os
import re
import subprocess
import time
from contextlib import closing

import pytest
from cluster_run import RECIPES

from ftrain.comms.monitoring.events import EventLog
from ftrain.comms.protocol.messages import HostKind, VersionId
from ftrain.launch.common.run_files import events
from ftrain.launch.common.run_files.bad_hosts import BadHost, BadHosts, update_bad_hosts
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
BROKEN, BROKEN_AGAIN = (
    events.EndEvent(data=events.EndData(c, broken_hardware=True)) for c in (75, 1)
)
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
    "broken hardware, near the limit": (75, [BROKEN], {"left_s": 5}),
    "drained": (75, [], {}),
    "lost node": (1, [], {"NODES": 0}),
}
NOT_REQUEUED = {
    "complete": (0, [TRAINED, WARNED, saved(20)], {}),
    "ftrain stop": (79, [TRAINED, WARNED, saved(20), ended(79)], {"NODES": 0}),
    "ftrain stop, unsaved": (1, [TRAINED, WARNED, saved(20), USER_FAILED], {"NODES": 0}),
    "broken hardware without progress": (1, [BROKEN_AGAIN], {"NODES": 0}),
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


def allocation(folder, code, records, left_s=3600, option="-m", skew_s=0, tools=(), **variables):
    """Run the script after an allocation that has saved step 10; returns its exit code."""
    log = folder / "run" / variables.get("GROUP", "") / "events.jsonl"
    log.parent.mkdir(parents=True, exist_ok=True)
    write(log, [TRAINED, WARNED, saved(10), ended(75)])
    began_s = int(time.time())
    earlier_s = began_s - 60 + skew_s  # by the clock of that allocation's first node
    log.write_text(re.sub(r'"wall_s":\d+', f'"wall_s":{earlier_s}', log.read_text()))
    write(folder / "new.jsonl", records)
    for name, text in (TOOLS | dict(tools)).items():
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


CLUSTER = {
    "scontrol": """case $2 in
        hostnames) tr , '\\n' <<< $3 ;;
        reservation) echo "   Nodes=$RESERVED NodeCnt=2" ;;
        *) echo $* >> calls ;;
        esac""",
    "squeue": """case $* in
        *%x) [[ $OWN != busy ]] && echo $OWN ;; *%n) echo $REQUIRED ;; *%P) echo all ;;
        *%f) echo ${CONSTRAINT:-(null)} ;; *%v) echo ${RESERVATION:-(null)} ;;
        esac""",
    "sinfo": """[[ $* = *--nodes=* ]] && wanted=${RESERVED//,/|}
        grep -E "^($wanted)" nodes | case $* in
        *%f) cat ;; *%G) cut -d ' ' -f 1 ;; *) cut -d '|' -f 1 ;;
        esac""",
    "sleep": ":",
}
NODES = """\
a|allocated|gpu:8 new
b|idle~|gpu:8 new
c|mixed|gpu:8 old
cpu|idle|(null) new
down|drained|gpu:8 new
silent|idle*|gpu:8 new
taken|reserved|gpu:8 new
"""


@pytest.mark.parametrize(
    ("bad", "variables", "excluded"),
    [
        ("a", {}, "a"),
        ("a", {"OWN": "c,down"}, "c,down,a"),
        ("a b c", {}, "a,b"),
        ("c a", {"OWN": "b"}, "b,c"),
        ("a b down", {"CONSTRAINT": "new"}, "a,down"),
        ("a", {"RESERVATION": "mine", "RESERVED": "a"}, ""),
        ("a", {"RESERVATION": "mine", "RESERVED": "a,taken"}, "a"),
        ("a b", {"REQUIRED": "a"}, "b"),
        ("elsewhere a", {}, "a"),
        ("a", {"OWN": "busy"}, None),
    ],
)
def test_bad_hosts_are_excluded_while_the_job_still_fits(tmp_path, bad, variables, excluded):
    """The job needs one node, and runs on a."""
    (tmp_path / "run/state").mkdir(parents=True)
    (tmp_path / "nodes").write_text(NODES)
    forged = '"name":"c","expires_s":9999999999'
    hosts = [
        BadHost(name, round(time.time()) + 900 - age, HostKind.MACHINE, (), forged, "1")
        for age, name in enumerate(bad.split())
    ]
    update_bad_hosts(tmp_path / "run", lambda _: BadHosts(tuple(hosts)))
    assert allocation(tmp_path, 75, [BROKEN], tools=CLUSTER, SLURM_JOB_NODELIST="a", **variables)
    updates = [f"update JobId=7 ExcNodeList={excluded}"] * (excluded is not None)
    assert (tmp_path / "calls").read_text().splitlines() == ["requeue 7", *updates]


@pytest.mark.parametrize(
    ("array", "job"),
    [
        ({}, "7"),
        ({"SLURM_ARRAY_JOB_ID": 7, "SLURM_ARRAY_TASK_ID": 2}, "7_2"),
        # Another task of an array, or a job that such a task has submitted.
        ({"SLURM_ARRAY_JOB_ID": 5, "SLURM_ARRAY_TASK_ID": 2}, "7"),
    ],
)
def test_the_watchers_of_the_batch_host_exclude_bad_hosts_too(tmp_path, array, job):
    (tmp_path / "run/state").mkdir(parents=True)
    (tmp_path / "nodes").write_text(NODES)
    host = BadHost("c", round(time.time()) + 900, HostKind.MACHINE, (), "", "1")
    update_bad_hosts(tmp_path / "run", lambda _: BadHosts((host,)))
    tools = CLUSTER | {
        "squeue": f'[[ $* = *"--jobs={job} "* ]] || exit\n'
        + CLUSTER["squeue"].replace("*%x)", "*%N) echo RUNNING b ;; *%x)"),
        "sleep": "[[ $1 != 30 || ! -e calls ]]",
        "srun": """if [[ $* = *job-name=watch* ]]; then "${@: -5}"; exec touch watched; fi
            until [[ -e watched ]] || ((SECONDS > 25)); do :; done""",
    }
    assert allocation(tmp_path, 0, [], tools=tools, SLURM_JOB_NODELIST="a", **array) == 0
    calls = (tmp_path / "calls").read_text().splitlines()
    assert calls == [f"requeue {job}", f"update JobId={job} ExcNodeList=c"]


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
