"""The Slurm recipes under a real Slurm."""

import json
import os
import re
import shutil
import time

import pytest
from cluster_run import PATH, RECIPES, SETTINGS, Run, undisturbed_weights, weights_in
from launch_checks import Expected, check_launch
from launching import INTERVAL, wait_for
from slurm_cluster import SlurmCluster

from ftrain.comms.protocol.messages import HostKind
from ftrain.launch.cli import main
from ftrain.launch.common.run_files.bad_hosts import BadHost, BadHosts, update_bad_hosts

pytestmark = [pytest.mark.end_to_end, pytest.mark.waits]

ENDED = ("COMPLETED", "FAILED", "CANCELLED", "NODE_FAIL", "TIMEOUT")
NO_WARNING = "--signal=CONT@0"
REPLICA_GROUP = """
import pathlib, socket, time, torch, ftrain
host, model = socket.gethostname(), torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=600, replicas="sync")
for step, _ in session.steps():
    model(torch.randn(4)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    pathlib.Path(f"trains-{host}").touch()
    time.sleep(0.5 * pathlib.Path("slow").exists())
pathlib.Path(f"weights-{host}").write_text(str(model.weight.tolist()))
"""
# The GPU of each host that the file `broken` names fails from step 10 on, or 50 for the second one.
BREAKS = """
    broken = Path("broken").read_text().split()
    host = os.environ["SLURMD_NODENAME"]
    if host in broken and step >= 10 + 40 * broken.index(host):
        raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
    if Path("bug").exists() and step == 60 and rank == 1:
        raise ValueError("bad shape")
    optimizer.step()
"""
# In place of Pyxis: records its options, and only a step that has them finds the command `ftrain`.
PYXIS_SRUN = """#!/bin/bash
for word; do
    shift
    case $word in
        --container-*) echo "$word" >> container-options; PATH={path} ;;
        *) set -- "$@" "$word" ;;
    esac
done
exec {srun} "$@"
"""
# In place of the command `ftrain`.  Task 0 of an array finishes and task 1 waits.  When they are
# told to, the others exit with 75 once.
ARRAY_TASK = """#!/bin/bash
task=$SLURM_ARRAY_TASK_ID
echo "$SLURM_JOB_ID $*" >> starts-$task
until [[ $task = 0 || -e go-$task ]]; do sleep 0.1; done
((task < 2 || $(wc -l < starts-$task) > 1)) || exit 75
"""


def documented_script(page):
    text = (RECIPES.parents[1] / "docs/reference" / page).read_text()
    (script,) = (
        one for one in re.findall(r"(?s)```\w*\n(.*?)```", text) if "scontrol requeue" in one
    )
    return script if script.startswith("#!") else f"#!/bin/bash\n{script}"


class SlurmRun(Run):
    def __init__(self, folder, slurm):
        super().__init__(folder)
        self.slurm, self.number = slurm, ""

    def submit(self, *settings, nodes=2, spares=1, options=(), **variables):
        self.number = self.slurm.run(
            *("sbatch", "--parsable", f"--nodes={nodes + spares}", "--time=60", *options),
            *(RECIPES / "train.sbatch", *SETTINGS, *settings, "train.py"),
            cwd=self.folder,
            RUN_DIR=str(self.run_dir),
            RANKS_PER_NODE="1",
            SPARES=str(spares),
            **variables,
        )

    def submit_groups(self, *options):
        (path := self.folder / "groups.sbatch").write_text(documented_script("replica_groups.md"))
        self.number = self.slurm.run("sbatch", "--parsable", *options, path, cwd=self.folder)

    def without_ftrain_on_the_host(self):
        """A PATH for the batch script."""
        srun = self.folder / "bin/srun"
        srun.parent.mkdir()
        srun.write_text(PYXIS_SRUN.format(path=PATH, srun=shutil.which("srun")))
        srun.chmod(0o755)
        rest = [one for one in os.get_exec_path() if not shutil.which("ftrain", path=one)]
        return os.pathsep.join([str(srun.parent), *rest])

    def limit(self, minutes):
        self.slurm.run("scontrol", "update", f"JobId={self.number}", f"TimeLimit={minutes}")

    @property
    def job(self):
        time.sleep(0.15)  # this is polled, and starts a process
        return self.slurm.job(self.number)

    @property
    def shown(self):
        return "".join(path.read_text() for path in sorted(self.folder.glob("slurm-*.out")))

    def keep_running(self):
        assert self.job["JobState"] not in ENDED

    def ends(self, state, restarts):
        wait_for(lambda: self.job["JobState"] in ENDED, 120)
        assert (self.job["JobState"], self.job["Restarts"]) == (state, str(restarts))


@pytest.fixture
def run(request, tmp_path, tmp_path_factory):
    loopback_names = getattr(request, "param", ())
    with SlurmCluster(tmp_path_factory.mktemp("slurm"), 4, loopback_names) as slurm:
        found = SlurmRun(tmp_path, slurm)
        yield found
        print(found.shown)


@pytest.mark.parametrize("run", [["n0"]], indirect=True, ids=["container, n0 is 127.0.1.1"])
def test_the_time_limit_comes_a_node_dies_and_the_job_is_cancelled(run):
    submitted_s = time.monotonic()
    container = {"CONTAINER_IMAGE": "example.invalid#train:1", "CONTAINER_MOUNTS": "/data:/data:ro"}
    run.submit(PATH=run.without_ftrain_on_the_host(), **container)
    run.trains(generations=1)
    assert run.job["MinMemoryNode"] == "0"  # all of it, and not the cluster's default
    assert (run.folder / "container-options").read_text().split() == [
        "--container-image=example.invalid#train:1",
        f"--container-mounts={run.folder}:{run.folder},{run.run_dir}:{run.run_dir},/data:/data:ro",
        f"--container-workdir={run.folder}",
    ]
    end = run.slurm.run("squeue", "--noheader", "--format=%A %e", SLURM_TIME_FORMAT="%s")
    run.wait_for(lambda: (run.folder / f"slurm-{run.number}.end").read_text().strip() == end)
    run.limit(minutes=3 + round((time.monotonic() - submitted_s) / 60))
    run.wait_for(run.exit_codes)  # three minutes before the limit
    saved = run.steps()[-1] + 1
    run.limit(minutes=60)
    run.trains(generations=2)
    assert "DataLoader worker" not in run.shown
    assert "Traceback" not in run.shown
    run.slurm.kill("n1")
    run.trains(generations=3)
    run.wait_for(lambda: run.job["NumNodes"] == "2")  # Slurm has noticed, and lets the job run
    run.slurm.run("scancel", run.number)
    run.ends("CANCELLED", restarts=1)
    wait_for(lambda: len(run.exit_codes()) == 2, 120)
    run.check()
    assert run.members() == [[0, 1], [0, 1], [0, 2]]
    assert run.exit_codes() == [75, 75]
    assert f"resumes at step {saved}" in run.shown
    assert run.events("published")[-1]["version"]["step"] == run.steps()[-1] + 1


def test_the_job_gets_its_nodes_cores_whatever_the_default_binding(tmp_path, tmp_path_factory):
    if not {0, 1} <= os.sched_getaffinity(0):
        pytest.skip("needs the CPUs 0 and 1")
    count = "env -u OMP_NUM_THREADS nproc"
    (tmp_path / "bin").mkdir()
    (ftrain := tmp_path / "bin/ftrain").write_text(f"#!/bin/sh\n{count} > cores-$(hostname)\n")
    ftrain.chmod(0o755)
    with SlurmCluster(tmp_path_factory.mktemp("slurm"), 2, bound_cpus=(2, 1)) as slurm:
        assert slurm.run("srun", "--exclusive", "-n1", "-wn0", *count.split()) == "1"
        run = SlurmRun(tmp_path, slurm)
        run.submit(spares=0, PATH=f"{ftrain.parent}:{PATH}")
        run.ends("COMPLETED", restarts=0)
    assert int((tmp_path / "cores-n0").read_text()) >= 2
    assert int((tmp_path / "cores-n1").read_text()) >= 1  # the smaller node has not been refused


@pytest.mark.parametrize("source", ["train.sbatch", "clusters.md", "replica_groups.md"])
def test_a_task_of_an_array_requeues_only_itself(run, source):
    folder, slurm, script = run.folder, run.slurm, RECIPES / source
    if source.endswith(".md"):
        (script := folder / "own.sbatch").write_text(documented_script(source))
    (folder / "bin").mkdir()
    (ftrain := folder / "bin/ftrain").write_text(ARRAY_TASK)
    ftrain.chmod(0o755)
    (folder / "run-3/state").mkdir(parents=True)
    bad = BadHost("n0", round(time.time()) + 900, HostKind.MACHINE, (), "", "1")
    update_bad_hosts(folder / "run-3", lambda _: BadHosts((bad,)))
    submit = ("sbatch", "--parsable", "--array=0-3", "--nodes=1", "--time=60", "--requeue", script)
    variables = {"RUN_DIR": f"{folder}/run-%a", "SPARES": "0", "PATH": f"{ftrain.parent}:{PATH}"}
    array = slurm.run(*submit, cwd=folder, **variables)

    def tasks(field):
        time.sleep(0.3)  # this is polled, and starts processes
        return [slurm.job(f"{array}_{task}")[field] for task in range(4)]

    def starts(task):
        return [
            line for path in folder.glob(f"starts-{task}") for line in path.read_text().splitlines()
        ]

    wait_for(lambda: all(map(starts, range(4))) and tasks("JobState")[0] == "COMPLETED", 120)
    assert starts(3)[0].split()[0] == array  # the last task has the array's own id
    for task, restarts in ((3, ["0", "0", "0", "1"]), (2, ["0", "0", "1", "1"])):
        (folder / f"go-{task}").touch()
        wait_for(lambda task=task: tasks("Restarts")[task] == "1", 120)
        assert tasks("Restarts") == restarts
    (folder / "go-1").touch()
    wait_for(lambda: tasks("JobState") == ["COMPLETED"] * 4, 120)
    assert [len(starts(task)) for task in range(4)] == [1, 1, 2, 2]
    if source == "train.sbatch":
        assert tasks("ExcNodeList") == ["(null)"] * 3 + ["n0"]
        assert all(f"--run-dir={folder}/run-{task} " in starts(task)[0] for task in range(4))


@pytest.mark.timeout(600)
def test_without_a_warning_the_job_stops_before_its_extended_limit(run):
    run.submit("launch.stop_grace_s=30", spares=0, options=["--time=2", NO_WARNING])
    run.trains(generations=1)
    run.limit(minutes=3)
    end_s = int(run.slurm.run("squeue", "--noheader", "--format=%e", SLURM_TIME_FORMAT="%s"))
    wait_for(run.exit_codes, 240)
    run.hurry()
    run.ends("COMPLETED", restarts=1)
    assert end_s - 60 < run.events("published")[0]["wall_s"] < end_s
    assert "stopped (time limit) with step" in run.shown
    assert run.exit_codes() == [75, 0]
    run.check()
    assert weights_in(run.folder) == undisturbed_weights()


@pytest.mark.timeout(600)
def test_a_job_that_runs_into_its_limit_is_requeued_only_after_saved_progress(run):
    script = run.folder / "train.py"  # without snapshots, a stop waits for its endless step
    script.write_text(script.read_text().replace("0.3 + step / 40", "600 if step == 5 else 0.3"))
    settings = ("snapshot=off", "checkpoint.every_steps=3", "launch.stop_grace_s=10")
    run.submit(*settings, nodes=1, spares=0, options=[NO_WARNING])
    run.wait_for(lambda: run.events("published") and 5 in run.steps())
    run.limit(minutes=1)
    wait_for(lambda: run.job["Restarts"] == "1", 180)
    run.limit(minutes=60)
    wait_for(lambda: len(run.events("launch")) == 2, 180)
    run.wait_for(lambda: run.steps().count(5) == 2)
    run.limit(minutes=1)
    run.ends("TIMEOUT", restarts=1)
    assert run.exit_codes() == []
    assert run.shown.count("Not requeued: this allocation saved no new step") == 1


@pytest.mark.parametrize("hosts", [1, 3])
def test_replica_groups_stop_before_the_limit_and_resume(run, hosts):
    (run.folder / "train.py").write_text(REPLICA_GROUP)
    if hosts == 1:
        run.submit("--replica-groups=3", nodes=1, spares=0, options=["--time=2", NO_WARNING])
    else:
        run.submit_groups("--time=2")
    run.wait_for(lambda: list(run.folder.glob("trains-*")))
    run.wait_for(lambda: run.job["Restarts"] == "1")
    run.limit(minutes=60)
    run.hurry()
    run.ends("COMPLETED", restarts=1)
    assert run.shown.count("stopped (time limit)") == 3
    newest = max(map(int, re.findall(r"\(time limit\).* step (\d+)", run.shown)))
    assert f"resumes at step {newest} " in run.shown
    check_launch(run.folder, run.shown, Expected())


@pytest.mark.parametrize("lost", ["n0", "n1"], ids=["batch host", "no spare"])
def test_a_job_that_cannot_go_on_is_requeued(run, lost):
    run.submit("launch.replace_timeout_s=1", "launch.rejoin_timeout_s=5", spares=0)
    run.trains(generations=1)
    run.slurm.kill(lost)
    run.wait_for(lambda: run.job["Restarts"] == "1")
    reached = max(run.steps())
    run.hurry()
    run.ends("COMPLETED", restarts=1)
    restore = run.events("formation")[-1]["formation"]["restore"]
    assert restore["level"] == "durable"  # the survivor wrote it: no periodic one was due
    assert reached + 1 >= restore["version"]["step"] >= reached - INTERVAL > 0
    run.check(lapses=("final",))
    assert weights_in(run.folder) == undisturbed_weights()


def with_broken_gpus(folder, slurm, hosts):
    run = SlurmRun(folder, slurm)
    script = folder / "train.py"
    source = script.read_text().replace("\n    optimizer.step()\n", BREAKS)
    script.write_text(source.replace("import sys\n", "import os\nimport sys\n"))
    (folder / "broken").write_text(hosts)
    run.hurry()
    return run


def hosts_of_each_launch(run):
    found = {}
    for event in run.events("nodes"):
        found.setdefault(event["launch"], set()).update(name for _, name in event["data"]["hosts"])
    return list(found.values())


@pytest.mark.timeout(600)
def test_a_job_with_one_spare_meets_two_broken_gpus_and_goes_on_without_their_hosts(
    tmp_path, tmp_path_factory
):
    with SlurmCluster(tmp_path_factory.mktemp("slurm"), 6) as slurm:
        run = with_broken_gpus(tmp_path, slurm, "n1 n0")
        run.submit(options=["--exclude=n3"])
        run.wait_for(lambda: run.job["Restarts"] == "1")
        run.ends("COMPLETED", restarts=1)
        assert run.job["ExcNodeList"] == "n3,n0,n1"
    assert hosts_of_each_launch(run) == [{"n0", "n1", "n2"}, {"n2", "n4", "n5"}]
    assert run.members() == [[0, 1], [0, 1], [0, 2], [0, 2], [0, 1]]
    assert run.exit_codes() == [75, 0]
    assert weights_in(tmp_path) == undisturbed_weights()
    assert run.events("formation")[-1]["formation"]["restore"]["version"]["step"] >= 50 - INTERVAL
    first_launch = (tmp_path / f"slurm-{run.number}-node0.out").read_text().splitlines()
    (last_line,) = [line for line in first_launch if "no spare is left;" in line]
    assert "node 0 (n0) has broken hardware (its ranks failed 2 times, last with CUDA" in last_line
    assert last_line.endswith("Bad hosts: n1, n0")


@pytest.mark.timeout(600)
def test_a_bug_is_not_requeued_although_a_gpu_has_broken_before(tmp_path, tmp_path_factory):
    with SlurmCluster(tmp_path_factory.mktemp("slurm"), 4) as slurm:
        run = with_broken_gpus(tmp_path, slurm, "n1")
        (tmp_path / "bug").touch()
        run.submit()
        run.ends("FAILED", restarts=0)
    assert run.exit_codes() == [1]
    assert [event["data"]["host"] for event in run.events("bad_host")] == ["n1"]


@pytest.mark.timeout(600)
def test_the_spare_under_the_broken_nodes_switch_takes_over(tmp_path, tmp_path_factory):
    racks = {"left": "n0,n2", "right": "n1,n3"}
    with SlurmCluster(tmp_path_factory.mktemp("slurm"), 4, racks=racks) as slurm:
        run = with_broken_gpus(tmp_path, slurm, "n1")
        run.submit(spares=2)
        run.ends("COMPLETED", restarts=0)
    places = run.events("formation")[-1]["formation"]["places"]
    assert [(place["node"], place["rack"]) for place in places] == [(0, "left"), (3, "right")]
    assert weights_in(tmp_path) == undisturbed_weights()


def test_a_job_with_bad_hosts_is_requeued_even_if_slurm_refuses_to_exclude_them(run):
    """Without an accounting database, Slurm refuses to change a job that has lost a node."""
    (run.folder / "bin").mkdir()
    (ftrain := run.folder / "bin/ftrain").write_text(
        '#!/bin/sh\ntouch "ran-on-$(hostname)"\n[ "$SLURM_RESTART_COUNT" ] || sleep 600\n'
    )
    ftrain.chmod(0o755)
    (run.run_dir / "state").mkdir(parents=True)
    (run.run_dir / "state/bad_hosts.json").write_text('{"name":"n1","expires_s":9999999999}')
    run.submit(spares=0, PATH=f"{ftrain.parent}:{PATH}")
    run.wait_for((run.folder / "ran-on-n1").exists)
    run.slurm.kill("n0")
    run.wait_for(lambda: run.job["Restarts"] == "1")
    run.ends("COMPLETED", restarts=1)
    assert "_slurm_rpc_update_job" in (run.slurm.folder / "slurmctld.log").read_text()


@pytest.mark.timeout(600)
def test_exclusions_leave_enough_nodes_and_follow_the_runs_list(tmp_path, tmp_path_factory):
    """A stand-in for ftrain has the run remember other hosts in each allocation."""
    (tmp_path / "bin").mkdir()
    (ftrain := tmp_path / "bin/ftrain").write_text(
        '#!/bin/sh\nnumber=${SLURM_RESTART_COUNT:-0}\nsqueue -ho "%N %x" > allocation-$number\n'
        "mkdir -p my-run/state\ncp hosts-$number my-run/state/bad_hosts.json && exit 75\nexit 0\n"
    )
    ftrain.chmod(0o755)
    for number, names in enumerate((["unknown", "n4", "n0", "n1"], ["n1"], [])):
        later_s = [round(time.time()) + 900 - index for index in range(len(names))]
        hosts = [{"name": n, "expires_s": s} for n, s in zip(names, later_s, strict=True)]
        hosts.append({"name": "n2", "expires_s": 5})
        (tmp_path / f"hosts-{number}").write_text(json.dumps(hosts, separators=",:"))
    with SlurmCluster(tmp_path_factory.mktemp("slurm"), 5) as slurm:
        slurm.run("scontrol", "update", "NodeName=n4", "State=DRAIN", "Reason=repair")
        run = SlurmRun(tmp_path, slurm)
        run.submit(spares=0, options=["--exclude=n3"], PATH=f"{ftrain.parent}:{PATH}")
        run.wait_for(lambda: run.job["Restarts"] == "3")
        run.ends("COMPLETED", restarts=3)
    assert [(tmp_path / f"allocation-{number}").read_text().strip() for number in range(4)] == [
        "n[0-1] n3",
        "n[1-2] n[0,3-4]",
        "n[0,2] n[1,3]",
        "n[0-1] n3",
    ]
    assert "The bad host n1 is not excluded: the job could not start without it" in run.shown


def test_the_script_for_replica_groups_survives_a_node(run):
    (run.folder / "train.py").write_text(REPLICA_GROUP)
    run.submit_groups()
    run.wait_for(lambda: len(list(run.folder.glob("trains-*"))) == 3)
    run.slurm.kill("n1")
    run.wait_for(lambda: run.job["NumNodes"] == "2")
    run.hurry()
    run.ends("COMPLETED", restarts=0)
    check_launch(run.folder, run.shown, Expected())
    assert (run.folder / "weights-n0").read_text() == (run.folder / "weights-n2").read_text()


def test_a_job_that_the_user_has_stopped_stays_stopped_and_a_new_one_resumes(run):
    run.submit()
    run.trains(generations=1)
    assert main(["save", str(run.run_dir), "--timeout=2m"]) == 0
    assert main(["stop", str(run.run_dir), "--timeout=2m"]) == 0
    run.ends("FAILED", restarts=0)
    run.hurry()
    run.slurm.run("scontrol", "requeue", run.number)
    run.ends("FAILED", restarts=1)
    assert run.job["ExitCode"] == "79:0"
    run.submit()
    run.ends("COMPLETED", restarts=0)
    assert run.exit_codes() == [79, 0]
    assert run.events("running")[-1]["first_step"] == run.steps()[-1] + 1
    assert weights_in(run.folder) == undisturbed_weights()
