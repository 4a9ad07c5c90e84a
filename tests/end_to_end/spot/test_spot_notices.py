"""Launches that hear their cloud's notices, each from a metadata service of its own."""

import socket
from contextlib import ExitStack

import elastic_job
import pytest
from cluster_run import Run, undisturbed_weights, weights_in
from launching import Launch, launched, run_launch, wait_for
from metadata_server import metadata_service
from s3_server import free_port
from webhook import receiving

from ftrain.comms.environment import SECRET_VARIABLE
from ftrain.recovery.node_file import node_file_path

pytestmark = pytest.mark.end_to_end

LOOP = """
import os, time, torch, ftrain
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
session = ftrain.Session(model=model, optimizer=optimizer, data=range(10**6), {options})
for step, _ in session.steps():
    model(torch.ones(4)).sum().backward()
    while os.path.exists("hold"):
        open("holding", "w").write(str(step))
        time.sleep(0.05)
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.1)
"""


class Hosts(ExitStack):
    def __init__(self, folder, *tokens):
        super().__init__()
        self.folder = folder
        self.tokens = (*tokens, f"--rdzv-endpoint=127.0.0.1:{free_port()}", "--run-id=spot")
        self.clouds = []
        self.launches = []

    def start(self, cloud, run_dir):
        node = len(self.launches)
        self.clouds.append(self.enter_context(metadata_service(cloud)))
        tokens = (*self.tokens, f"--node-rank={node}", *self.clouds[node].overrides)
        env = {SECRET_VARIABLE: "correct horse battery staple, and more", "LAYOUT": "fsdp"}
        launch = self.enter_context(Launch(self.folder, *tokens, run_dir=run_dir, env=env))
        self.launches.append(launch)
        wait_for(node_file_path(launch.run_dir, node).exists, 120)
        return launch


def test_a_warning_uploads_and_a_notice_outlasts_the_grace_period(tmp_path):
    tokens = ["launch.stop_grace_s=0.5", f"checkpoint.remote=file://{tmp_path}/bucket"]
    with (
        metadata_service("ec2") as cloud,
        receiving() as hook,
        launched(
            tmp_path, LOOP.format(options=""), *tokens, *cloud.overrides, f"notify.url={hook.url}"
        ) as launch,
    ):
        wait_for(lambda: launch.steps, 120)
        cloud.warn()
        wait_for(lambda: launch.events("copied"))
        (tmp_path / "hold").touch()
        wait_for((tmp_path / "holding").exists)
        cloud.preempt()
        polls = len(cloud.requests)
        wait_for(lambda: len(cloud.requests) > polls + 8)  # SIGTERM would have given up by now
        (tmp_path / "hold").unlink()
        assert launch.wait() == 75
        assert launch.events("published")[-1]["version"]["step"] > int(
            (tmp_path / "holding").read_text()
        )
        assert launch.shown.count("a checkpoint is requested (EC2's rebalance") == 1
        assert [one["data"]["status"] for one in launch.events("spot")] == ["warning", "notice"]
        assert "EC2's interruption notice" in hook.wait_for("stopped")["text"]
        assert hook.kinds.count("spot") == 2


def test_a_short_notice_does_not_wait_for_the_grace_period(tmp_path):
    with (
        metadata_service("azure") as cloud,
        launched(
            tmp_path,
            LOOP.format(options=""),
            "launch.stop_grace_s=1h",
            *cloud.overrides,
            lapses=("final",),
        ) as launch,
    ):
        wait_for(lambda: launch.steps, 120)
        (tmp_path / "hold").touch()
        wait_for((tmp_path / "holding").exists)
        cloud.preempt(8)
        assert launch.wait() == 75
        assert "stopped (Azure's Preempt event at node 0" in launch.shown
        assert "stop_grace_s" not in launch.shown
        again = run_launch(tmp_path, *cloud.overrides, code=75)  # on the same machine
        assert "stopped (Azure's Preempt event at node 0" in again.shown


def test_hosts_leave_one_by_one_until_the_job_has_to_stop(tmp_path):
    run = Run(tmp_path)
    with Hosts(tmp_path, "--nnodes=2", "--spares=2", "launch.stop_grace_s=120") as hosts:
        first, member = hosts.start("ec2", run.run_dir), hosts.start("ec2", run.run_dir)
        run.trains(1)
        idle, spare = hosts.start("google", run.run_dir), hosts.start("azure", run.run_dir)
        hosts.clouds[2].preempt()
        assert idle.wait() == 75
        hosts.clouds[1].preempt()
        wait_for(lambda: "draining this node" in member.shown)
        member.popen.terminate()
        assert member.wait() == 75
        run.trains(2)
        assert run.members() == [[0, 1], [0, 3]]
        assert (
            run.events("incident")[0]["cause"] == "node 1 was drained (EC2's interruption notice)"
        )
        hosts.clouds[3].preempt(120)
        assert (spare.wait(), first.wait()) == (75, 75)
        assert "stopped (Azure's Preempt event at node 3" in spare.shown

    with socket.socket() as absent:
        absent.bind(("127.0.0.1", 0))
        spot = ["spot=ec2", f"spot.endpoint=http://127.0.0.1:{absent.getsockname()[1]}"]
        with Launch(tmp_path, "--local-nodes=2", *spot, run_dir=run.run_dir) as launch:
            wait_for(lambda: launch.events("spot"))
            run.hurry()
            assert launch.wait() == 0
    assert launch.shown.count("preemption notices are not heard") == 1
    assert weights_in(tmp_path) == undisturbed_weights()


def test_an_elastic_job_shrinks(tmp_path):
    (tmp_path / "train.py").write_text(elastic_job.SOURCE)
    (tmp_path / "slow").touch()
    with Hosts(tmp_path, "--nnodes=2:3", "launch.last_call_s=200") as hosts:
        first, second, third = (hosts.start("ec2", "run") for _ in range(3))
        wait_for(lambda: elastic_job.steps_at(tmp_path, 3) >= 4, 120)
        hosts.clouds[1].preempt()
        assert second.wait() == 75
        (tmp_path / "slow").unlink()
        assert (first.wait(), third.wait()) == (0, 0)
    assert elastic_job.sizes(tmp_path) == [(0, 3), (3, 2)]
    elastic_job.require_exact(tmp_path)


def test_a_fleet_polls_once_and_stops_all_its_groups(tmp_path):
    source = LOOP.format(options='replicas="sync"')
    with (
        metadata_service("ec2") as cloud,
        receiving() as hook,
        launched(
            tmp_path,
            source,
            "--replica-groups=2",
            "fleet.groups_min=2",
            *cloud.overrides,
            f"notify.url={hook.url}",
        ) as launch,
    ):
        wait_for(lambda: "[group 1] step " in launch.shown, 120)
        cloud.preempt()
        assert launch.wait() == 75
        assert launch.shown.count("stopped (EC2's interruption notice at node 0) with step") == 2
        assert "EC2's interruption notice" in hook.wait_for("stopped")["text"]
        assert len(cloud.tokens) == 1
