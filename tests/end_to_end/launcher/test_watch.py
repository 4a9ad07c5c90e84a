"""``preset=watch``: the job runs as under torchrun, whatever happens to ftrain."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest
from launching import FTRAIN, Launch, launched, wait_for
from locations import SCRIPTS
from s3_server import free_port
from small_disk import small_disk
from unknown_trainer_runs import NOTIFY, notifications

from ftrain.recovery.injection.faults import CATALOGUE, NEED_SESSION

pytestmark = pytest.mark.end_to_end

SOURCE = (SCRIPTS / "pytorch/watched_trainer.py").read_text()
STEPS = "60"
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--standalone"]
TORCHRUN += ["--local-addr=127.0.0.1"]
NODES = "--local-nodes=2"


def watched(folder, *tokens, arguments=(), **options):
    arguments = (STEPS, *arguments)
    return launched(
        folder, SOURCE, "preset=watch", *tokens, arguments=arguments, settings=(), **options
    )


def torchrun(folder, *arguments, **variables):
    (folder / "train.py").write_text(SOURCE)
    command = [*TORCHRUN, "train.py", STEPS, *arguments]
    environment = os.environ | variables
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True).returncode


def result(folder, rank=0):
    return json.loads((folder / f"result-{rank}.json").read_text())


def pids(folder):
    return [int((folder / f"pid-{rank}").read_text()) for rank in range(2)]


def actions(launch, **wanted):
    found = [one["data"] for one in launch.events("would_have")]
    return [one for one in found if wanted.items() <= one.items()]


def ftrain(folder, *words):
    return subprocess.run([*FTRAIN, *words], cwd=folder, capture_output=True, text=True)


def await_training(launch):
    wait_for(lambda: launch.events("running") or launch.popen.poll() is not None, 120)
    assert launch.popen.poll() is None


def await_coordinators(launch, count):
    wait_for(lambda: len(launch.events("launch")) >= count)


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    folder = tmp_path_factory.mktemp("torchrun")
    assert torchrun(folder) == 0
    return result(folder)


@pytest.mark.waits
def test_ranks_outlive_hangs_and_ftrains_failures_and_end_as_a_failed_rank_does(tmp_path):
    (tmp_path / "hold").touch()
    tokens = NODES, "--max-restarts=1", "detection.node_lease_s=2", f"metrics.port={free_port()}"
    with watched(tmp_path, *tokens, NOTIFY) as launch:
        await_training(launch)
        first = pids(tmp_path)
        assert "fork_server" not in str(launch.processes())

        os.kill(first[1], signal.SIGSTOP)
        hang = {"cause": "noncommunication_hang", "ranks": [1], "action": "restart"}
        wait_for(lambda: actions(launch, **hang))
        os.kill(first[1], signal.SIGCONT)
        (ended,) = wait_for(lambda: actions(launch, **hang, went_on=True))
        assert ended["setting"] == "detection.hang_s"
        assert "ftrain would have restarted the ranks" in launch.shown

        agent = launch.pid_of("ftrain.launch.agent")
        os.kill(agent, signal.SIGSTOP)
        wait_for(lambda: actions(launch, cause="silent_node"))
        os.kill(agent, signal.SIGCONT)
        wait_for(lambda: actions(launch, cause="silent_node", went_on=True))

        assert "only watched" in ftrain(tmp_path, "save", "run").stderr
        launch.kill("ftrain.launch.exporter.server")
        os.kill(launch.pid_of("ftrain.launch.coordinator"), signal.SIGSTOP)
        await_coordinators(launch, 2)
        # The next coordinator has nothing but the nodes' reports.
        coordinator = launch.pid_of("ftrain.launch.coordinator")
        os.kill(coordinator, signal.SIGSTOP)
        shutil.rmtree(tmp_path / "run/state")
        (tmp_path / "run/state").mkdir(exist_ok=True)
        os.kill(coordinator, signal.SIGKILL)
        wait_for(lambda: [one for one in launch.events("phase") if "earlier coord" in one["text"]])
        assert pids(tmp_path) == first
        assert not list(tmp_path.glob("terminated-*"))

        # The survivor is stopped, so that it gets its signal before it loses its connection.
        os.kill(first[0], signal.SIGSTOP)
        os.kill(first[1], signal.SIGKILL)
        wait_for(lambda: "restarting the ranks" in launch.shown)
        os.kill(first[0], signal.SIGCONT)
        wait_for(lambda: launch.events("incident"), 120)
        assert (tmp_path / "terminated-0").exists()
        os.kill(pids(tmp_path)[1], signal.SIGKILL)
        assert launch.wait() == 1
    assert "rank 1 (node 1) died: SIGKILL; --max-restarts 1 ends the job" in launch.messages[-1]
    assert {"verdict", "would_have", "incident"} <= {one["kind"] for one in notifications(tmp_path)}
    assert all(one["data"]["hooks_s"] > 0 for one in launch.events("watch_cost"))
    assert not (tmp_path / "run/checkpoints").exists()
    report = ftrain(tmp_path, "report", "run").stdout
    assert "overrides that avoid false alarms: detection.hang_s=" in report
    assert "next step: preset=core" in report
    counts = ftrain(tmp_path, "report", "--anonymous", "run").stdout
    assert "noncommunication_hang" in counts
    assert "train.py" not in counts


def test_ranks_are_new_unseeded_processes_with_the_results_of_torchrun(
    tmp_path, reference, cold_start
):
    with watched(tmp_path, "--nproc-per-node=2") as launch:
        assert launch.wait() == 0
    found = result(tmp_path)
    assert found["seed"] >= 2**32  # torch's own, whereas ftrain's have 32 bits
    assert not found["imported_early"]
    for key in ("weights", "threads", "command"):
        assert found[key] == reference[key]
    assert "\nrank 0 is done\n" in launch.shown


# What each fault does to a job under torchrun: it ends with code 1, or it trains on.
ENDS = {
    "sigkill": "rank=1",
    "segfault": "rank=1",
    "exit": "rank=1",
    "exception": "rank=1",
    "node": "node=1",
    "agent": "node=0",
    "bad_node": "node=1",
}
PASSES = {
    "sigstop": "rank=1 resume_s=6",
    "coordinator": "down_s=20",
    "slow_rank": "rank=1",
    "slow_loader": "rank=1",
    "hung_loader": "rank=1 duration_s=8",
    "slow_link": "node=1 duration_s=3",
    "cut_link": "node=1 duration_s=12",
    "flapping_link": "node=1 duration_s=6",
    "slow_agent": "node=1 factor=20",
    "slow_coordinator": "factor=20",
    "slow_disk": "",
    "full_disk": "",
    "failing_disk": "",
}
HANGS = {"gil_hang": "rank=1", "skip_collective": "rank=1"}
# Under torchrun a Session raises an error for a non-finite update, and notices nothing else.
NUMBERS = {"nan_once": 1, "nan_on_node": 1, "nan_batch": 1}
NUMBERS |= {"spike": 0, "gradient_flip": 0, "bit_flip": 0}


def test_every_kind_of_fault_is_tried_or_refused():
    without_target = {"smp", "worker_server", "slow_snapshot_manager", "slow_fork_server"}
    tried = {*ENDS, *PASSES, *HANGS, *NUMBERS, *without_target, "fleet_coordinator", "oom"}
    assert tried == set(CATALOGUE)
    assert {kind.name.lower() for kind in NEED_SESSION} <= {*HANGS, *NUMBERS}


def fault(kind, keys):
    return [f"faults.{one}" for one in (f"kind={kind}", "at_step=25", *keys.split())]


@pytest.mark.parametrize("kind", [*ENDS, *PASSES])
def test_a_fault_leaves_the_job_as_under_torchrun(tmp_path, reference, kind):
    tokens = fault(kind, (ENDS | PASSES)[kind])
    with watched(tmp_path, NODES, *tokens, "detection.user_warn_s=3") as launch:
        code = launch.wait()
    if "needs root" in launch.shown or "nftables" in launch.shown:
        pytest.skip("link faults need root and nftables")
    assert "before this fault was injected" not in launch.shown
    assert len(launch.events("formation")) == 1
    assert code == int(kind in ENDS)
    assert kind in ENDS or result(tmp_path)["weights"] == reference["weights"]


@pytest.mark.parametrize("kind", HANGS)
def test_a_hung_session_is_named_and_left_until_a_signal_comes(tmp_path, kind):
    tokens = NODES, *fault(kind, HANGS[kind]), "launch.stop_grace_s=3"
    with watched(tmp_path, *tokens, arguments=["session"]) as launch:
        (action,) = wait_for(lambda: actions(launch), 120)
        assert action["action"] == "restart"
        if kind == "gil_hang":
            first = pids(tmp_path)
            assert all(pid in launch.processes() for pid in first)
            os.kill(first[1], signal.SIGSTOP)  # so that it can't handle the signal
            launch.popen.send_signal(signal.SIGTERM)
        # gloo raises an error when the collectives' sizes differ.
        assert launch.wait() == 1
    assert len(launch.events("formation")) == 1
    assert kind != "gil_hang" or "still running 3 s after the first signal" in launch.shown


@pytest.mark.parametrize("kind", NUMBERS)
def test_a_session_meets_bad_numbers_as_under_torchrun(tmp_path, kind):
    target = {"nan_on_node": "node=1", "spike": ""}.get(kind, "rank=1")
    with watched(tmp_path, NODES, *fault(kind, target), arguments=["session"]) as launch:
        assert launch.wait() == NUMBERS[kind]
    assert "before this fault was injected" not in launch.shown
    assert len(launch.events("formation")) == 1
    if kind == "bit_flip":
        assert actions(launch, cause="silent_corruption")


def test_a_session_keeps_torchruns_checkpoints_and_moves_on_to_core(tmp_path, reference):
    assert torchrun(tmp_path, "session", KILL_AT="15") == 1
    options = {"arguments": ["session"], "run_dir": None}
    with watched(tmp_path, "--nproc-per-node=2", env={"KILL_AT": "35"}, **options) as launch:
        assert launch.wait() == 1
    assert "step 10" in launch.shown
    tokens = "preset=core", "--nproc-per-node=2"
    with Launch(tmp_path, *tokens, arguments=[STEPS, "session"], run_dir=None) as launch:
        assert launch.wait() == 0
    assert result(tmp_path)["first_step"] == 30
    assert result(tmp_path)["weights"] == reference["weights"]
    for done in (tmp_path / "ftrain-runs").glob("*/events.jsonl"):
        assert ftrain(tmp_path, "report", str(done.parent)).returncode == 0


@pytest.mark.parametrize("how", ["signal", "ftrain stop"])
def test_a_stop_reaches_the_ranks_without_a_coordinator(tmp_path, how):
    (tmp_path / "hold").touch()
    with watched(tmp_path, NODES, "--max-restarts=3") as launch:
        await_training(launch)
        os.kill(launch.pid_of("ftrain.launch.coordinator"), signal.SIGSTOP)
        if how == "signal":
            launch.popen.send_signal(signal.SIGTERM)
        else:
            assert ftrain(tmp_path, "stop", "run").returncode == 0
        assert launch.wait() == 1
    assert len(list(tmp_path.glob("terminated-*"))) == 2


@pytest.mark.parametrize("signalled", [0, 1])
def test_a_signal_to_one_host_ends_an_elastic_job_only_if_it_has_the_coordinator(
    tmp_path, signalled
):
    (tmp_path / "hold").touch()
    tokens = ["--nnodes=1:2", f"--rdzv-endpoint=127.0.0.1:{free_port()}", "--max-restarts=1"]
    tokens += ["launch.last_call_s=20"]
    with ExitStack() as stack:
        launches = (watched(tmp_path, *tokens, f"--node-rank={node}") for node in range(2))
        hosts = list(map(stack.enter_context, launches))
        await_training(hosts[0])
        hosts[signalled].popen.send_signal(signal.SIGTERM)
        assert hosts[signalled].wait() == 1
        (tmp_path / "hold").unlink()
        assert hosts[1 - signalled].wait() == 1 - signalled
    sizes = [len(one["formation"]["places"]) for one in hosts[0].events("formation")]
    assert sizes == [[2], [2, 1]][signalled]
    status = ftrain(tmp_path, "status", "run").stdout
    assert ["stopped by a signal", "node 1 was lost: SIGTERM"][signalled] in status


@pytest.mark.waits
@pytest.mark.parametrize("fails", [False, True])
def test_hosts_end_as_their_ranks_do_when_no_coordinator_can_run(tmp_path, reference, fails):
    (tmp_path / "hold").touch()
    tokens = ["--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{free_port()}", NOTIFY]
    tokens += ["launch.rejoin_timeout_s=6", "detection.node_lease_s=1"]
    secret = {"FTRAIN_SECRET": "a test's secret"}
    with ExitStack() as stack:
        first = stack.enter_context(watched(tmp_path, *tokens, "--node-rank=0", env=secret))
        # A host that has a coordinator waits for the others beyond launch.rejoin_timeout_s.
        wait_for(lambda: [one for one in first.events("wait") if one["data"]["waited_s"] > 8], 120)
        other = watched(tmp_path, *tokens, "--node-rank=1", env=secret, run_dir="own")
        second = stack.enter_context(other)
        await_training(first)
        (tmp_path / "run/job.json").unlink()  # so every further coordinator fails to start
        first.kill("ftrain.launch.coordinator")
        wait_for(lambda: all("no longer watched" in one.shown for one in (first, second)))
        wait_for(lambda: "not_watched" in [one["kind"] for one in notifications(tmp_path)])
        if fails:
            os.kill(pids(tmp_path)[0], signal.SIGKILL)
        (tmp_path / "hold").unlink()
        assert [first.wait(), second.wait()] == [int(fails)] * 2
    assert fails or result(tmp_path)["weights"] == reference["weights"]


def test_a_full_run_directory_neither_ends_a_job_nor_keeps_one_from_starting(tmp_path, reference):
    (tmp_path / "hold").touch()
    with small_disk(tmp_path / "disk", "4m") as fill:
        with watched(tmp_path, NODES, run_dir="disk/run") as launch:
            await_training(launch)
            fill(True)
            killed = launch.kill("ftrain.launch.coordinator")
            wait_for(lambda: launch.pid_of("ftrain.launch.coordinator") != killed)
            (tmp_path / "hold").unlink()
            assert launch.wait() == 0
        assert result(tmp_path)["weights"] == reference["weights"]
        (tmp_path / "spare").mkdir()
        spare = {"TMPDIR": str(tmp_path / "spare")}
        with watched(tmp_path, NODES, run_dir="disk/run", env=spare) as launch:
            assert launch.wait() == 0
        assert f"this launch's events go to {tmp_path / 'spare'}" in launch.shown


@pytest.mark.parametrize("form", ["command", "exec", "child"])
def test_whole_commands_and_other_programs(tmp_path, reference, form):
    (tmp_path / "train.py").write_text(SOURCE)
    start = {"command": " ".join(TORCHRUN), "exec": f"exec {sys.executable}"}
    program = tmp_path / "run.sh"
    program.write_text(f"#!/bin/sh\n{start.get(form, sys.executable)} train.py {STEPS}\ntrue\n")
    program.chmod(0o755)
    tokens = [] if form == "command" else ["--nproc-per-node=2", "--no-python"]
    with Launch(tmp_path, "preset=watch", *tokens, script="./run.sh", settings=()) as launch:
        assert launch.wait() == 0
    assert result(tmp_path)["weights"] == reference["weights"]
    assert (f"{STEPS} optimizer steps" in launch.shown) == (form != "child")
    assert ("can't be watched" in launch.shown) == (form == "child")


def test_an_elastic_job_restarts_with_the_hosts_that_are_left(tmp_path):
    (tmp_path / "hold").touch()
    tokens = "--local-nodes=1:2", "--max-restarts=1", *fault("node", "node=1 down_s=300")
    with watched(tmp_path, *tokens, "launch.last_call_s=2") as launch:
        wait_for(lambda: launch.events("incident"), 120)
        (tmp_path / "hold").unlink()
        assert launch.wait() == 0
    assert [len(one["formation"]["places"]) for one in launch.events("formation")] == [2, 1]
