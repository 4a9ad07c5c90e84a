"""With store=etcd no host is special: three hosts and a spare, each in a network namespace."""

import contextlib
import os
import signal
import subprocess
from pathlib import Path

import pytest
from launching import FTRAIN, INTERVAL, rows, wait_for
from namespace_job import NamespaceJob
from test_node_namespaces import NODES, hosts, ip  # noqa: F401

from ftrain.checkpoint.storage.durable import DurableStore

OPTIONS = (
    *("--spares=1", "--rdzv-id=job-1", "launch.drain=true", "launch.stop_grace_s=90"),
    *("store.lease_s=3", "detection.node_lease_s=3", "checkpoint.every_steps=3"),
    "launch.rejoin_timeout_s=300",
)
DDP = {"kind": "ddp", "steps": 240, "step_s": 0.3}  # the tests share its reference run


def begin(job, *, leader=0):
    """Train with ``leader`` leading, and with host 3 as the spare."""
    etcd = job.start_etcd()
    job.start(job.hosts[leader], f"--node-rank={leader}")
    assert job.leader() is job.hosts[leader]
    for host in job.hosts:
        if host.node != leader:
            job.start(host, f"--node-rank={host.node}")
    for host in job.hosts:
        job.wait_joined(host)
    job.train(1)
    job.wait_protected()
    return etcd


def without_ranks(job):
    nodes = {place["node"] for place in job.events("formation")[-1]["formation"]["places"]}
    return next(host for host in job.hosts if host.node not in nodes)


@pytest.mark.end_to_end
def test_the_job_goes_on_when_the_leaders_host_is_killed(hosts, tmp_path):  # noqa: F811
    options = [*OPTIONS, "checkpoint.every_steps=0", "snapshot.parity_lag_max=1"]
    options.append(f"notify.command=tee -a {tmp_path}/notified")
    with NamespaceJob(hosts, tmp_path, *options, steps=40, step_s=0.3) as job:
        begin(job)
        victim = job.leader()
        coverage = wait_for(lambda: job.events("worth"))[0]["text"]
        assert "as may any one of the racks rack0, rack" in coverage
        wait_for(lambda: len(rows(tmp_path / "rank0.jsonl")) > INTERVAL)
        victim.go_dark()
        job.finish([host for host in hosts if host is not victim])
        assert job.leader() is not victim
        assert [event["restore"]["level"] for event in job.events("incident")] == ["parity"]
        assert job.events("incident")[0]["steps_recomputed"] <= INTERVAL
        assert job.events("incident")[0]["detection_s"] > 3, "the election is lost time too"
        assert job.events("total_steps")[-1]["term"] == job.events("leader")[-1]["term"]
        assert len({event["launch"] for event in job.events("launch")}) == 1
        assert job.events("published")[-1]["version"]["step"] == job.steps
        status = [*FTRAIN, "status", "run"]
        done = subprocess.run(status, cwd=job.folders[job.leader()], capture_output=True, text=True)
        assert f"step {job.steps}" in done.stdout, done
        kinds = [message["kind"] for message in rows(tmp_path / "notified")]
        assert [kind for kind in kinds if kind in ("incident", "finished", "failed")] == [
            *("incident", "finished")
        ]


def lose_and_bring_back(job, host, fault):
    led, trained = job.leader() is host, without_ranks(job) is not host
    terms, incidents = len(job.events("leader")), len(job.events("incident"))
    if fault == "kill":
        host.kill()
        host.launch.wait()
    elif fault == "drain":
        host.launch.send_signal(signal.SIGTERM)
        assert host.launch.wait(120) == 75
    else:
        job.connect(host, False)
    wait_for(lambda: len(job.events("leader")) == terms + led, 120)
    wait_for(lambda: len(job.events("incident")) == incidents + trained, 120)
    job.wait_protected()
    assert len(job.events("incident")) == incidents + trained
    if fault == "partition":
        job.connect(host, True)
        job.train(6)
    else:
        job.start(host)  # the same command, without a node rank
        assert job.wait_joined(host) == host.node


@pytest.mark.end_to_end
@pytest.mark.waits
def test_the_leader_is_drained_and_the_next_one_is_cut_off(hosts, tmp_path):  # noqa: F811
    with NamespaceJob(hosts, tmp_path, *OPTIONS, **DDP) as job:
        begin(job)
        for fault in ("drain", "partition"):
            lose_and_bring_back(job, job.leader(), fault)
        job.finish(hosts)
        assert [len(event["nodes"]) for event in job.events("incident")] == [1, 1]
        assert "fresh" not in {event["restore"]["level"] for event in job.events("incident")}


def coordinator_of(host):
    def runs_it(pid):
        with contextlib.suppress(OSError):
            return b"ftrain.launch.coordinator" in Path(f"/proc/{pid}/cmdline").read_bytes()

    return wait_for(lambda: [pid for pid in host.pids() if runs_it(pid)])[0]


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_leader_that_loses_only_its_coordinator_or_etcd_keeps_its_node(hosts, tmp_path):  # noqa: F811
    members, options = hosts[:NODES], [*OPTIONS, "--spares=0", "detection.node_lease_s=5"]
    with NamespaceJob(members, tmp_path, *options, **DDP, lapses=("checkpoint",)) as job:
        etcd = begin(job)
        for fault in ("no etcd", signal.SIGSTOP, signal.SIGKILL):  # etcd stays out of its reach
            former, term = job.leader(), job.events("leader")[-1]["term"]
            if fault == "no etcd":
                ip("-n", former.name, "route", "add", "blackhole", etcd.address)
            else:
                os.kill(coordinator_of(former), fault)
            wait_for(lambda term=term: any(e["term"] > term for e in job.events("published")), 120)
        assert "this host's coordinator resigns" in job.shown(members[0])
        job.finish(members)
        assert len(job.events("formation")) == 1


@pytest.mark.soak
@pytest.mark.parametrize("fault", ["kill", "drain", "partition"])
def test_each_host_in_turn_is_lost_and_comes_back(hosts, tmp_path, fault):  # noqa: F811
    with NamespaceJob(hosts, tmp_path, *OPTIONS, steps=200) as job:
        begin(job)
        for host in (*hosts, None):
            lose_and_bring_back(job, host or without_ranks(job), fault)
        job.finish(hosts)
        assert "fresh" not in {event["restore"]["level"] for event in job.events("incident")}


@pytest.mark.end_to_end
@pytest.mark.waits
def test_no_rank_restarts_for_a_lost_spare_that_leads_a_wrong_host_or_an_etcd_outage(
    hosts,  # noqa: F811
    tmp_path,
    monkeypatch,
):
    # The spare waits for the others, and the members for the next leader.
    options = [*OPTIONS, "detection.node_lease_s=6"]
    with NamespaceJob(hosts, tmp_path, *options, **DDP, lapses=("checkpoint",)) as job:
        etcd = begin(job, leader=3)
        stranger = hosts[3]
        stranger.kill()
        stranger.launch.wait()
        for options, message in [  # the first comes between two leaders
            (["checkpoint.keep_last=5"], "checkpoint.keep_last is 5 here"),
            ([], "secret"),
        ]:
            with monkeypatch.context() as patch:
                if not options:
                    patch.setattr("test_node_namespaces.SECRET", "another secret of some length")
                job.start(stranger, *options)
            assert stranger.launch.wait(120) == 2
            assert message in job.shown(stranger)
        assert job.leader() is not stranger

        job.connect(etcd, False)
        job.train(13)  # more than a lease
        published = len(job.events("published"))
        job.train(INTERVAL + 1)
        assert len(job.events("published")) == published
        job.connect(etcd, True)
        wait_for(lambda: len(job.events("published")) > published, 120)

        for host in hosts[:NODES]:  # the whole job is preempted
            host.launch.send_signal(signal.SIGUSR1)
        assert [host.launch.wait(120) for host in hosts[:NODES]] == [75] * NODES
        log = rows(tmp_path / "rank0.jsonl")
        assert len({row["pid"] for row in log}) == 1
        assert len({event["launch"] for event in job.events("launch")}) == 1
        assert DurableStore(tmp_path / "durable").versions()[0].step == len(log)

        for host in hosts[:NODES]:  # a new launch, begun by whichever host is first
            job.start(host, "checkpoint.every_steps=0")
        job.finish(hosts[:NODES])
        assert len({event["launch"] for event in job.events("launch")}) == 2
