"""Hosts with private disks and one bucket get notices, lose hosts, and lose everything."""

import os
import signal
import time

import pytest
from etcd_server import EtcdCluster
from launching import Launch, wait_for
from metadata_server import metadata_service
from own_host import on_host
from spot_hosts import SpotHosts
from tracker_servers import MlflowServer

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.launch.cli import main
from ftrain.recovery.node_file import read_node_files

pytestmark = [pytest.mark.end_to_end, pytest.mark.timeout(900)]


@pytest.fixture
def spot(tmp_path, conditional_s3):
    with SpotHosts(tmp_path, conditional_s3) as hosts:
        yield hosts


@pytest.fixture
def tracker(spot):
    with MlflowServer() as server:
        spot.env |= server.variables | {"MLFLOW_TRACKING_URI": server.url}
        yield server


@pytest.fixture
def ec2():
    """The metadata services of a host that will get a notice, and of the others."""
    with metadata_service("ec2") as doomed, metadata_service("ec2") as calm:
        yield doomed, calm


def train_with_parity(spot, first, *, after=0):
    """Returns a step that the loss of one host can't undo."""
    step = spot.train(first, after=after)
    nodes = len(spot.formation(first)["places"])

    def protected():
        rounds = [one["data"] for one in first.events("parity")]
        return {one["node"] for one in rounds if one["version"]["step"] >= step}

    wait_for(lambda: len(protected()) >= nodes)
    spot.train(first, 2)
    return step


def restored_step(spot, host):
    return spot.formation(host)["restore"]["version"]["step"]


def test_a_run_outlives_one_host_and_then_all_hosts(spot, tracker, ec2):
    spot.job("--nnodes=2:3")
    hosts = [spot.host(node) for node in range(3)]
    generation = spot.generation_of(hosts[0], nodes=3)
    protected = train_with_parity(spot, hosts[0], after=generation - 1)
    assert "checkpoints go from memory straight to s3://bucket/run" in hosts[0].shown
    with spot.in_mid_upload(hosts[0], rank=2):
        spot.lose(hosts.pop())
    spot.train(hosts[0], after=generation)
    assert restored_step(spot, hosts[0]) >= protected
    assert main(["save", str(hosts[1].run_dir)]) == 0
    spot.train(hosts[0])
    saved = spot.require_plain_weights()
    with spot.in_mid_upload(hosts[0], rank=1) as unfinished:
        spot.lose(*hosts)
    assert spot.store.find().step == saved < unfinished

    doomed, calm = ec2
    spot.job("--nnodes=1:2", "spot=ec2", same_endpoint=True)
    first = spot.host(0, f"spot.endpoint={calm.url}")
    second = spot.host(1, f"spot.endpoint={doomed.url}")
    generation = spot.generation_of(first, nodes=2)
    reached = spot.train(first, after=generation - 1)
    assert first.events("formation")[0]["formation"]["restore"]["version"]["step"] == saved
    doomed.preempt()
    assert second.wait() == 75
    spot.train(first, after=generation)
    assert restored_step(spot, first) > reached
    assert main(["stop", str(first.run_dir)]) == 0
    assert first.wait() == 79
    assert not list(spot.folder.rglob("*.seg"))
    last = spot.require_plain_weights(first.run_dir)
    (logged,) = tracker.steps("step")
    assert set(logged) >= set(range(last))


def test_a_job_of_fixed_size_ends_with_plain_weights_and_one_tracker_run(spot, tracker, ec2):
    doomed, calm = ec2
    spot.job("--nnodes=3", "spot=ec2")
    services = calm, doomed, calm
    hosts = [spot.host(node, f"spot.endpoint={one.url}") for node, one in enumerate(services)]
    reached = spot.train(hosts[0])
    doomed.preempt()
    assert [host.wait() for host in hosts] == [75] * 3
    assert spot.require_plain_weights() > reached
    spot.lose(*hosts)

    spot.job("--nnodes=3", "spot=other", "launch.rejoin_timeout_s=10")
    hosts = [spot.host(node) for node in range(3)]
    protected = train_with_parity(spot, hosts[0])
    generation = spot.formation(hosts[0])["epoch"]
    with spot.in_mid_upload(hosts[0], rank=2):
        spot.lose(hosts.pop())
    wait_for(lambda: spot.store.find().step >= protected, 120)  # without a replacement
    hosts.append(spot.host(2))
    spot.train(hosts[0], after=generation)
    assert main(["save", str(hosts[0].run_dir)]) == 0
    spot.train(hosts[0])
    with spot.in_mid_upload(hosts[0], rank=0):
        spot.lose(*hosts)

    total = spot.store.find().step + 30
    spot.env["STEPS"] = str(total)
    spot.job("--nnodes=2", "spot=other")
    hosts = [spot.host(node) for node in range(2)]
    assert [host.wait(240) for host in hosts] == [0, 0]
    assert spot.require_plain_weights() == total
    (logged,) = tracker.steps("step")
    assert set(logged) >= set(range(total))


def test_a_spare_a_new_node_0_and_the_survivors_last_save(spot, tracker):
    spot.job("--nnodes=3", "--spares=1", "launch.rejoin_timeout_s=90")
    hosts = [spot.host(node) for node in range(3)]
    train_with_parity(spot, hosts[0])
    hosts.append(spot.host(3))
    wait_for(lambda: any(one["data"]["nodes"] for one in hosts[0].events("spares")))
    spot.lose(hosts.pop(1))
    protected = train_with_parity(spot, hosts[0], after=1)
    assert spot.formation(hosts[0])["restore"]["level"] == "parity"

    spot.lose(hosts[0])
    hosts[0] = spot.host(0)
    later = train_with_parity(spot, hosts[0])
    assert restored_step(spot, hosts[0]) >= protected

    spot.lose(hosts.pop(0))
    assert [host.wait(240) for host in hosts] == [75, 75]
    assert spot.require_plain_weights() >= later
    assert spot.store.ownership.read().state == "released"
    assert len(tracker.runs) == 1


def test_an_elected_coordinator_goes_on_without_the_first_host(spot, tracker):
    etcd = EtcdCluster(spot.folder / "etcd", 1)
    spot.callback(etcd.kill)
    etcd.start()
    election = f"store.endpoints={etcd.endpoints[0]}", "store.lease_s=5", "--local-addr=127.0.0.1"
    spot.job("--nnodes=2:3", "--rdzv-id=run", *election)
    hosts = [spot.host(node) for node in range(3)]
    leader = wait_for(lambda: [host for host in hosts if host.events("formation")], 120)[0]
    generation = spot.generation_of(leader, nodes=3)
    protected = train_with_parity(spot, leader, after=generation - 1)
    hosts.remove(leader)
    spot.lose(leader)
    assert spot.train(hosts[0], after=generation) > protected
    assert main(["stop", str(hosts[0].run_dir)]) == 0
    assert [host.wait() for host in hosts] == [79, 79]
    assert spot.require_plain_weights() > protected
    assert len(tracker.runs) == 1


def test_a_job_that_began_on_one_disk_grows_to_a_host_without_it(spot):
    spot.env["REPLICATED"] = "1"
    spot.job("--nnodes=1:2", "--nproc-per-node=2", "launch.last_call_s=0")
    first = spot.host(0, "checkpoint.every_steps=6")
    wait_for(lambda: first.events("published"), 120)
    second = spot.host(1, "checkpoint.every_steps=6")
    reached = spot.train(second)
    assert "because node 1 does not share" in first.shown
    first.popen.send_signal(signal.SIGUSR1)
    assert (first.wait(), second.wait()) == (75, 75)
    assert spot.require_plain_weights(first.run_dir) > reached
    with Launch(first.folder) as without_bucket:
        assert without_bucket.wait() == 2
    assert "are only in s3://bucket/run" in without_bucket.shown


def test_ranks_without_snapshots_upload_and_restore_by_themselves(spot):
    for total, nodes in ((12, 2), (20, 3)):
        spot.env["STEPS"] = str(total)
        spot.job(f"--nnodes={nodes}", "snapshot=off", "checkpoint.every_steps=4")
        hosts = [spot.host(node) for node in range(nodes)]
        assert [host.wait() for host in hosts] == [0] * nodes
        assert hosts[0].events("running")[0]["first_step"] == (0 if nodes == 2 else 12)
        spot.lose(*hosts)
    assert spot.require_plain_weights() == 20
    assert [one.step for one in spot.store.versions()] == [20, 16]


def test_one_preemptible_host_uploads_early_and_recovers_during_an_outage(spot):
    spot.job("--nproc-per-node=2", "spot=other", "checkpoint.mtbf_s=604800")
    host = spot.host(0, settings=(), prefix=())
    wait_for(lambda: "uploading every 60 s" in host.shown, 180)
    spot.is_down = True
    (node,) = read_node_files(host.run_dir)
    os.kill(node.ranks[1].pid, signal.SIGKILL)
    reached = spot.train(host, after=node.epoch)
    assert spot.formation(host)["restore"]["level"] == "memory"
    spot.is_down = False
    # A scheduler may repeat its signal.
    wait_for(lambda: host.popen.terminate() or host.events("end"))
    assert host.wait() == 75
    assert spot.require_plain_weights() > reached


def test_a_stop_overtakes_a_slow_upload_and_outlasts_its_grace_period(spot):
    limits = "checkpoint.remote_bytes_per_s_max=8000", "launch.stop_grace_s=4"
    spot.job("spot=other", "checkpoint.every_steps=30", *limits)
    host = spot.host(0)
    wait_for(lambda: spot.train(host) > 35)
    host.popen.terminate()
    assert host.wait() == 75
    assert "the last upload has outlasted 4 s" in host.shown
    written = [one["data"]["version"]["step"] for one in host.events("written")]
    assert written == [spot.require_plain_weights()]
    assert written[0] > 35


@pytest.mark.parametrize("stopped", [True, False])
def test_one_host_saves_to_its_disk_if_the_bucket_fails_at_the_end(spot, stopped):
    spot.env["STEPS"] = "100000" if stopped else "300"
    spot.job("spot=other", "checkpoint.remote_end_s=5")
    host = spot.host(0)
    spot.train(host)
    assert main(["save", str(host.run_dir)]) == 0
    earlier = spot.store.find().step
    spot.is_down = True
    reached = spot.train(host)
    if stopped:
        host.popen.terminate()
    assert host.wait(400) == (75 if stopped else 1)
    assert f"uses the checkpoint of step {earlier} in s3://bucket/run" in host.shown
    assert "resumes from there" not in host.shown
    assert "first, because an upload has failed" in host.shown
    saved = DurableStore(host.run_dir / "checkpoints").find().step
    assert saved > reached

    spot.is_down = False
    env = spot.env | {"STEPS": str(saved + 5)}
    options = f"checkpoint.remote={spot.uri}", "spot=other", "checkpoint.keep_last=9"
    with Launch(host.folder, *options, env=env, prefix=on_host(host.folder.name)) as again:
        assert again.wait() == 0
    assert restored_step(spot, again) == saved
    assert spot.require_plain_weights() == saved + 5
    assert {earlier, saved} < {one.step for one in spot.store.versions()}


def test_stopping_hosts_wait_for_the_bucket(spot):
    spot.job("--nnodes=2", "spot=other")
    hosts = [spot.host(node) for node in range(2)]
    reached = spot.train(hosts[0])
    spot.is_down = True
    hosts[0].popen.terminate()
    wait_for(lambda: "the newest state is only in memory" in hosts[0].shown, 120)
    time.sleep(90)  # longer than a handover's attempts take
    spot.is_down = False
    assert [host.wait() for host in hosts] == [75, 75]
    assert spot.require_plain_weights() > reached
