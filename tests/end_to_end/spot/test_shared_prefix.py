"""Two jobs in different folders that are given the same ``checkpoint.remote``."""

from __future__ import annotations

import os
import re
import signal
from contextlib import ExitStack

import pytest
from etcd_server import EtcdCluster
from launching import launched, wait_for
from s3_server import free_port

from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.launch.cli import main

pytestmark = pytest.mark.end_to_end

TRAINING = """
import os, sys, time, torch, ftrain

torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
if os.environ["WORLD_SIZE"] != "1":
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=float(sys.argv[1]))
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=100_000)
print("rate", optimizer.param_groups[0]["lr"], flush=True)
for step, _ in session.steps():
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.1)
"""


@pytest.fixture
def uri(request):
    return request.getfixturevalue(getattr(request, "param", "conditional_s3")).uri("bucket/run")


@pytest.fixture
def job(uri, tmp_path):
    def launch(name, *tokens, rate="0.01", **options):
        folder = tmp_path / name
        folder.mkdir(exist_ok=True)
        remote = f"checkpoint.remote={uri}"
        return launched(folder, TRAINING, remote, *tokens, arguments=[rate], **options)

    return launch


def stop(launch):
    """Returns the step that it has uploaded."""
    wait_for(lambda: launch.events("running"), 120)
    launch.popen.send_signal(signal.SIGTERM)
    assert launch.wait() == 75
    return int(re.search(r"step (\d+) was copied", launch.shown)[1])


@pytest.mark.parametrize("later", [(), ("third", "first")], ids=["refusal", "resumes"])
def test_the_second_job_is_refused_and_the_first_command_resumes(job, uri, capsys, later):
    with job("first", "checkpoint.every_steps=6", "checkpoint.remote_every_steps=6") as first:
        wait_for(lambda: len(first.events("copied")) > 1)
        first.kill("ftrain.launch.coordinator")
        with job("second", rate="0.5") as second:
            assert second.wait() == 2
        assert "s3://bucket/run is in use by another job" in second.messages[-1]
        assert str(first.run_dir) in second.messages[-1]
        assert "rate 0.5" not in second.shown
        assert main(["checkpoints", "prune", uri, "--keep-last", "1"]) == 2
        assert "is in use by a job" in capsys.readouterr().err
        step = stop(first)
    uploaded = RemoteStore(Place(uri)).find().manifest
    assert uploaded.index == DurableStore(first.run_dir / "checkpoints").find().manifest.index != ""

    for name in later:  # the first folder then catches up
        with job(name) as launch:
            resumed, step = step, stop(launch)
        assert f"resumes at step {resumed} from the checkpoint" in launch.shown
        assert "rate 0.01" in launch.shown
        assert "another job" not in launch.shown


@pytest.mark.waits
@pytest.mark.timeout(400)
def test_a_frozen_job_is_replaced_and_then_keeps_out(job, uri):
    tokens = ("checkpoint.every_steps=6", "checkpoint.remote_every_steps=6")
    tokens += ("detection.node_lease_s=300",)
    with job("first", *tokens, lapses=("upload", "checkpoint")) as first:
        wait_for(lambda: first.events("copied"))
        coordinator = first.pid_of("ftrain.launch.coordinator")
        os.kill(coordinator, signal.SIGSTOP)
        with job("second") as second:
            step = stop(second)
        assert "taking over when it ends, or has been silent for 30 s" in second.shown
        objects = Place(uri).sizes()
        os.kill(coordinator, signal.SIGCONT)
        assert first.wait() == 2
    assert "has taken over s3://bucket/run" in first.messages[-1]
    assert str(second.run_dir) in first.messages[-1]

    local = DurableStore(first.run_dir / "checkpoints")
    kept = local.versions()
    with job("first") as again:
        assert again.wait() == 2
    assert f"which has step {step}, while" in again.messages[-1]
    assert f"has step {kept[0].step} of a different history" in again.messages[-1]
    assert local.versions() == kept
    assert Place(uri).sizes() == objects


@pytest.mark.waits
@pytest.mark.timeout(400)
@pytest.mark.parametrize("uri", ["s3"], indirect=True)  # it keeps its objects when it is killed
def test_a_launch_during_an_outage_takes_the_prefix_later(job, s3, uri):
    with job("first") as launch:
        step = stop(launch)
    s3.kill()
    with job("first") as launch:
        wait_for(lambda: launch.events("running"), 240)
        assert f"resuming from the local checkpoint, step {step}" in launch.shown
        s3.restart()
        store = RemoteStore(Place(uri))
        wait_for(lambda: store.ownership.read().state == "running")
        assert stop(launch) == store.find().step > step


@pytest.mark.parametrize("elected", [False, True])
def test_a_job_keeps_its_prefix_when_the_host_of_its_coordinator_is_replaced(
    job, uri, tmp_path, elected
):
    store = RemoteStore(Place(uri))
    tokens = ["--nnodes=2", "--run-id=run", "checkpoint.every_steps=6"]
    tokens += ["checkpoint.remote_every_steps=6", "detection.node_lease_s=10"]
    with ExitStack() as stack:
        if elected:
            etcd = EtcdCluster(tmp_path / "etcd", 1)
            stack.callback(etcd.kill)
            etcd.start()
            tokens += ["store=etcd", f"store.endpoints={etcd.endpoints[0]}"]
        else:
            tokens.append(f"--rdzv-endpoint=127.0.0.1:{free_port()}")

        def host(node):
            return stack.enter_context(job("shared", f"--node-rank={node}", *tokens))

        lost = host(0)
        wait_for(lambda: lost.events("launch"))
        survivor = host(1)
        wait_for(lambda: lost.events("copied"), 120)
        lost.popen.kill()
        assert lost.gone_after(10)
        generation = store.survey().fence
        new = host(0)
        wait_for(lambda: any(one["fence"] > generation for one in new.events("copied")), 120)
        new.popen.send_signal(signal.SIGUSR1)
        assert new.wait() == survivor.wait() == 75
    assert "another job" not in new.shown + survivor.shown
    assert store.find().key == DurableStore(new.run_dir / "checkpoints").find().key
    record = store.ownership.read()
    assert record.state == "released"
    assert len(record.former) == (0 if elected else 1)
