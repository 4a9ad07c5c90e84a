"""Without etcd, the survivors of node 0's host save what they hold before they give up."""

import signal

import pytest
from launching import INTERVAL, rows, wait_for
from namespace_job import NamespaceJob
from test_node_namespaces import NODES, hosts  # noqa: F401

from ftrain.checkpoint.storage.durable import DurableStore

OPTIONS = ("--rdzv-endpoint=10.77.0.1:29666", "--run-id=rescue", "checkpoint.every_s=900")
LEASE = "detection.node_lease_s=4"  # only its silence shows that a host is gone


def start(job, *options):
    for host in job.hosts[:NODES]:
        job.start(host, f"--node-rank={host.node}", *options)


def saved(job):
    """The only checkpoint's step, once the survivors have exited."""
    survivors = job.hosts[1:NODES]
    assert [host.launch.wait(120) for host in survivors] == [75] * len(survivors)
    (checkpoint,) = DurableStore(job.place / "durable").versions()
    for host in survivors:
        assert f"the surviving nodes saved step {checkpoint.step}" in job.shown(host)
    return checkpoint.step


def resume(job, step):
    start(job)
    job.finish(job.hosts[:NODES])
    restore = job.events("formation")[-1]["formation"]["restore"]
    assert (restore["level"], restore["version"]["step"]) == ("durable", step)


@pytest.mark.end_to_end
@pytest.mark.parametrize("kind", [pytest.param("ddp", marks=pytest.mark.soak), "fsdp"])
@pytest.mark.waits
def test_the_next_launch_resumes_from_the_survivors_snapshot(hosts, tmp_path, kind):  # noqa: F811
    with NamespaceJob(hosts, tmp_path, *OPTIONS, kind=kind, steps=30, step_s=0.3) as job:
        start(
            job,
            LEASE,
            "launch.rejoin_timeout_s=1",
            "snapshot.parity_lag_max=1",
            "snapshot.parity_wait_share_max=1",
        )
        job.train(3)
        job.wait_protected()
        hosts[0].go_dark()
        hosts[0].launch.wait()
        step = saved(job)
        assert step >= len(rows(tmp_path / "rank0.jsonl")) - INTERVAL
        assert ("from parity" in job.shown(hosts[1])) == (kind == "fsdp")
        hosts[0].light_up()
        resume(job, step)


@pytest.mark.soak
@pytest.mark.waits
def test_survivors_save_on_sigterm_while_node_0_is_only_cut_off(hosts, tmp_path):  # noqa: F811
    with NamespaceJob(hosts, tmp_path, *OPTIONS, kind="ddp", steps=30, step_s=0.3) as job:
        start(job, LEASE, "launch.rejoin_timeout_s=900", "launch.stop_grace_s=30")
        job.train(4)
        job.connect(hosts[0], False)
        for host in hosts[1:NODES]:
            host.launch.send_signal(signal.SIGTERM)
        step = saved(job)
        wait_for(lambda: "was lost" in str(job.events("phase")))
        job.connect(hosts[0], True)
        for host in hosts[1:NODES]:  # the old coordinator goes on, from its own node's memory
            job.start(host, f"--node-rank={host.node}", LEASE)
        job.finish(hosts[:NODES])
        assert job.events("formation")[-1]["formation"]["restore"]["version"]["step"] >= step
