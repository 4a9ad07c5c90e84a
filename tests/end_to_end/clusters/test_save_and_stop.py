"""``ftrain save`` and ``ftrain stop`` against running jobs."""

import re
import subprocess
from contextlib import ExitStack

import pytest
import yaml
from cluster_run import PATH, RECIPES, Run, undisturbed_weights, weights_in
from etcd_server import EtcdCluster
from launching import FTRAIN, Launch, launched, run_launch, wait_for
from s3_server import free_port
from test_slurm import REPLICA_GROUP

from ftrain.launch.common.checkpoints.checkpoint_location import open_place

pytestmark = pytest.mark.end_to_end

SECRET = {"FTRAIN_SECRET": "0123456789abcdef" * 2}


def command(action, run_dir, code=0):
    words = [*FTRAIN, action, str(run_dir), "--timeout=2m"]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    print(done.stderr + done.stdout)
    assert done.returncode == code
    return done.stderr if code else done.stdout


def step_in(text):
    return int(re.search(r"step (\d+)", text)[1])


def newest(place):
    with open_place(str(place)) as store:
        return store.versions()[0].step


@pytest.mark.parametrize("settings", [(), ("snapshot=off",)], ids=["snapshots", "snapshot=off"])
def test_a_job_saves_from_its_start_on_stops_and_resumes(tmp_path, settings):
    run = Run(tmp_path)
    bucket = (tmp_path / "bucket").as_uri()
    tokens = ("--nproc-per-node=2", f"checkpoint.remote={bucket}", *settings)
    with Launch(tmp_path, "--new", *tokens, run_dir=run.run_dir) as launch:
        wait_for((run.run_dir / "state/host0.json").exists)
        assert step_in(command("save", run.run_dir)) == newest(bucket)
        run.trains(generations=1)
        reached = run.steps()[-1]
        launch.kill("ftrain.launch.coordinator")
        assert step_in(command("save", run.run_dir)) == newest(bucket) >= reached
        stopped = command("stop", run.run_dir)
        assert step_in(stopped) == newest(bucket) == run.steps()[-1] + 1
        assert "without --new" in stopped
        assert launch.wait() == 79
    assert run.exit_codes() == [79]
    assert [path.read_text() for path in run.run_dir.glob("*/*.new-run")] == ["stopped by hand"]
    assert "no job runs" in command("stop", run.run_dir, code=2)
    run.hurry()
    resumed = run_launch(tmp_path, *tokens, run_dir=run.run_dir)
    assert resumed.events("running")[0]["first_step"] == step_in(stopped)
    assert weights_in(tmp_path) == undisturbed_weights()


def test_a_failed_upload_fails_both_commands(tmp_path):
    run = Run(tmp_path)
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    remote = f"checkpoint.remote={bucket.as_uri()}"
    with Launch(tmp_path, remote, "checkpoint.remote_end_s=5", run_dir=run.run_dir) as launch:
        run.trains(generations=1)
        command("save", run.run_dir)
        bucket.rename(tmp_path / "gone")
        bucket.touch()
        run.trains(generations=1)
        assert "has failed" in command("save", run.run_dir, code=1)
        assert re.search("not reached|not confirmed", command("stop", run.run_dir, code=1))
        assert launch.wait() == 79


def test_any_host_stops_an_elected_coordinators_job(tmp_path):
    run = Run(tmp_path)
    with ExitStack() as stack:
        etcd = EtcdCluster(tmp_path / "etcd", 1)
        stack.callback(etcd.kill)
        etcd.start()
        tokens = ["--nnodes=2", "--run-id=run", "checkpoint.dir=shared", "launch.drain=true"]
        tokens += ["store=etcd", f"store.endpoints={etcd.endpoints[0]}"]
        hosts = [
            stack.enter_context(Launch(tmp_path, *tokens, run_dir=name, env=SECRET))
            for name in "ab"
        ]
        run.wait_for(run.steps)
        (follower,) = [host.run_dir for host in hosts if not host.events("formation")]
        assert step_in(command("save", follower)) == newest(tmp_path / "shared")
        assert step_in(command("stop", follower)) == run.steps()[-1] + 1
        assert [host.wait() for host in hosts] == [79, 79]


def test_a_stop_saves_after_the_loss_of_node_0(tmp_path):
    run = Run(tmp_path)
    tokens = [
        "--nnodes=2",
        f"--rdzv-endpoint=127.0.0.1:{free_port()}",
        "launch.rejoin_timeout_s=1h",
    ]
    with (
        Launch(tmp_path, *tokens, "--node-rank=0", run_dir=run.run_dir) as first,
        Launch(tmp_path, *tokens, "--node-rank=1", run_dir=run.run_dir) as second,
    ):
        run.trains(generations=1)
        first.popen.kill()
        assert step_in(command("stop", run.run_dir)) == newest(run.run_dir)
        assert second.wait() == 79


def test_all_groups_of_a_fleet_save_and_stop(tmp_path):
    (tmp_path / "slow").touch()
    with launched(tmp_path, REPLICA_GROUP, "--replica-groups=2") as launch:
        groups = [launch.run_dir / f"group-{number}" for number in (0, 1)]
        wait_for(lambda: all((group / "state/host0.json").exists() for group in groups))
        for action in ("save", "stop"):
            lines = sorted(command(action, launch.run_dir).splitlines())[-2:]
            assert [step_in(line) for line in lines] == [newest(group) for group in groups]
        assert launch.wait() == 79


def test_skypilots_script_stays_stopped_until_a_new_task_resumes_it(tmp_path):
    run = Run(tmp_path)
    (tmp_path / "ftrain.yaml").write_text("{}")
    script = yaml.safe_load((RECIPES / "skypilot/skypilot.yaml").read_text())["run"]
    bucket = (tmp_path / "bucket").as_uri()

    def start(stack, task, node):
        env = SECRET | {
            "PATH": PATH,
            "HOME": str(tmp_path / f"home{node}"),
            "BUCKET": bucket,
            "SPOT": "other",
            "PORT": str(port),
            "SKYPILOT_TASK_ID": task,
            "SKYPILOT_NODE_IPS": "127.0.0.1\n127.0.0.1",
            "SKYPILOT_NUM_NODES": "2",
            "SKYPILOT_NODE_RANK": str(node),
            "SKYPILOT_NUM_GPUS_PER_NODE": "0",
        }
        # The script has its own command line, and ignores the harness's.
        options = {"prefix": ["bash", "-c", script], "run_dir": f"home{node}/ftrain-run"}
        return stack.enter_context(Launch(tmp_path, env=env, **options))

    port = free_port()
    with ExitStack() as stack:
        hosts = [start(stack, "first", node) for node in (0, 1)]
        run.wait_for(lambda: len(run.steps()) > 3)
        assert step_in(command("stop", hosts[1].run_dir)) == newest(bucket) == run.steps()[-1] + 1
        assert [host.wait() for host in hosts] == [70, 70]
        run.hurry()
        for task, code in (("first", 70), ("second", 0)):
            hosts = [start(stack, task, node) for node in (0, 1)]
            assert [host.wait() for host in hosts] == [code, code]
    assert hosts[0].events("running")[0]["first_step"] == run.steps()[-1] + 1
    assert weights_in(tmp_path) == undisturbed_weights()


def test_a_script_without_a_session_cannot_save_but_stops(tmp_path):
    run = Run(tmp_path)
    with Launch(tmp_path, arguments=["plain"], run_dir=run.run_dir) as launch:
        run.trains(generations=1)
        assert "no Session" in command("save", run.run_dir, code=1)
        command("stop", run.run_dir)
        assert launch.wait() == 79
