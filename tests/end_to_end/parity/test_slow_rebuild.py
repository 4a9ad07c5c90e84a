"""Hosts with a second network for snapshots, on which a rebuild takes long enough to disturb it."""

import mmap
import os
import re
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from launching import INTERVAL, wait_for
from namespace_job import NamespaceJob
from sharded_job import SOURCE, ShardedRun, read_losses
from test_node_namespaces import NODES, Host, command_of, hosts, ip, reached  # noqa: F401

from ftrain.launch.reporting.status import read_status, status_text

STEPS, WIDTH, TIMEOUT_S, REBUILD_S = 12, 1400, 8, 14
STATE_BYTES = 12 * (WIDTH + 42) * WIDTH // NODES
PROGRESS = re.compile(r"rebuilt from parity; node 3 \(gpu3\): .* of .* MB at .*B/s, about .* left")
SCRIPT = SOURCE.replace(
    "session = ftrain.Session(model=model, optimizer=optimizer, total_steps=steps)\n",
    f"""
from datetime import timedelta
c10d = dist.distributed_c10d
set_timeout = getattr(c10d, "set_timeout", None) or c10d._set_pg_timeout
dist.barrier()
set_timeout(timedelta(seconds={TIMEOUT_S} if ftrain.attempt().number > 1 else 300))
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=steps)
dist.all_reduce(torch.ones(1))
set_timeout(timedelta(seconds=300))
""",
).replace("sleep(pause_s)", "sleep(600 if (step, ftrain.attempt().number) == (10, 1) else pause_s)")

pytestmark = [pytest.mark.end_to_end, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("undisturbed") / "run"
    return ShardedRun(folder, nodes=NODES, steps=STEPS, width=WIDTH, plain=True).losses()


class Job:
    """Node 2 is lost at step 10, with parity of step 9 and a checkpoint of step 6."""

    def __init__(self, machines, folder):
        self.hosts, self.folder, self.switch = machines, folder, f"ftrain-test-{os.getpid()}"
        ip("-n", self.switch, "link", "add", "second", "up", "type", "bridge")
        for host in machines:
            port = f"fast{host.node}"
            ip(
                "-n",
                self.switch,
                "link",
                "add",
                port,
                "type",
                "veth",
                "peer",
                "ib0",
                "netns",
                host.name,
            )
            ip("-n", self.switch, "link", "set", port, "master", "second", "up")
            ip("-n", host.name, "addr", "add", f"10.78.0.{host.node + 1}/24", "dev", "ib0")
            ip("-n", host.name, "link", "set", "ib0", "up")
        self.tc(f"tbf rate {8 * STATE_BYTES // REBUILD_S}bit burst 64kb latency 500ms")
        self.first, *_ = (self.start(host) for host in machines[:NODES])
        wait_for(lambda: reached(folder) == 10 and self.first.events("published"), 200)
        for spare in machines[NODES:]:
            self.start(spare)
            wait_for(lambda spare=spare: self.manager(spare.node), 100)

    def start(self, host):
        (folder := self.folder / f"host{host.node}").mkdir(exist_ok=True)
        (folder / "train.py").write_text(SCRIPT)
        spares = len(self.hosts) - NODES
        tokens = f"""--nnodes={NODES} --spares={spares} --node-rank={host.node} --run-id=slow
            --rdzv-endpoint=10.77.0.1:29666 snapshot.interfaces=ib0 snapshot.parity_lag_max=1
            snapshot.parity_wait_share_max=1 snapshot.scrub_every_s=0 checkpoint.every_steps=6
            checkpoint.dir={self.folder}/checkpoints train.py {STEPS} {WIDTH} 0.05"""
        return host.launch_in(folder, *tokens.split())

    def tc(self, discipline):
        command = f"tc -n {self.switch} qdisc replace dev fast{NODES} root {discipline}"
        subprocess.run(command.split(), check=True)

    def manager(self, node):
        pids = self.hosts[node].pids()
        return next((pid for pid in pids if "snapshot.manager" in command_of(pid)), 0)

    def received(self, interface):
        """By the spare, in multiples of the lost state."""
        path = f"/sys/class/net/{interface}/statistics/rx_bytes"
        return int(ip("netns", "exec", self.hosts[NODES].name, "cat", path)) / STATE_BYTES

    def lose_node(self, until):
        self.hosts[2].kill()
        wait_for(lambda: self.received("ib0") > until, 120)

    def cut(self, state):
        """The switch drops the packets between node 1 and the first spare, on both networks."""
        for port in ("port1", "fast1", f"port{NODES}", f"fast{NODES}"):
            ip("-n", self.switch, "link", "set", port, "type", "bridge_slave", "isolated", state)

    def finish(self):
        self.tc("pfifo")
        assert self.first.wait(200) == 0, self.first.shown
        return read_losses(sorted(self.folder.glob("host*")), NODES, STEPS)


@pytest.fixture
def job(hosts, tmp_path):  # noqa: F811
    return Job(hosts, tmp_path)


def test_a_rebuild_on_the_named_interface_is_shown_and_outlasts_the_timeout(undisturbed, job):
    job.lose_node(until=0.5)
    assert job.received("eth0") < 0.1
    run_dir = job.first.run_dir
    wait_for(lambda: PROGRESS.search(status_text(read_status(run_dir), single_job=True)), 30)
    wait_for(lambda: job.first.events("rebuilt"), 120)
    assert job.finish() == undisturbed
    assert PROGRESS.search(job.first.shown)
    assert job.first.events("rebuilt")[0]["data"]["seconds"] > TIMEOUT_S
    (incident,) = job.first.events("incident")
    assert (incident["restore"]["level"], incident["new_epoch"]) == ("parity", 2)
    assert {one["level"] for one in incident["restore"]["estimates"]} == {"parity", "durable"}


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["dies", "stalls"])
def test_a_survivors_manager_fails_in_the_middle(undisturbed, job, fault):
    job.lose_node(until=0.1)
    os.kill(job.manager(1), fault)
    assert job.finish() == undisturbed
    assert [one["restore"]["level"] for one in job.first.events("incident")] == ["parity"]


def test_a_survivor_is_lost_in_the_middle(undisturbed, job):
    job.lose_node(until=0.1)
    job.hosts[1].kill()
    job.start(job.hosts[1])
    assert job.finish() == undisturbed
    assert job.first.events("incident")[-1]["restore"]["level"] == "durable"


def test_a_second_spare_takes_over_if_the_first_is_cut_off_from_a_survivor(
    undisturbed,
    hosts,  # noqa: F811
    tmp_path,
):
    hosts.append(Host(NODES + 1, f"ftrain-test-{os.getpid()}"))
    job = Job(hosts, tmp_path)
    job.lose_node(until=0.1)
    job.cut("on")
    wait_for(lambda: job.first.events("rebuilt"), 200)
    assert job.finish() == undisturbed
    assert "node 3 (gpu3) is quarantined: it can't reach node 1 (gpu1)" in job.first.shown
    restore = job.first.events("incident")[-1]["restore"]
    assert (restore["level"], restore["version"]["step"]) == ("parity", 9)
    assert [rebuild["node"] for rebuild in restore["rebuilds"]] == [4]


def test_without_a_second_spare_the_job_names_the_hosts_saves_and_waits(undisturbed, job):
    def status():
        return status_text(read_status(job.first.run_dir), single_job=True)

    job.lose_node(until=0.1)
    job.cut("on")
    cut = "node 3 (gpu3) can't reach node 1 (gpu1)"
    wait_for(lambda: f"or a spare: {cut}" in status(), 200)
    assert "to be rebuilt" not in status()
    assert f"{cut} for 20 s, and no spare is available" in job.first.shown
    job.cut("off")
    assert job.finish() == undisturbed
    restore = job.first.events("incident")[-1]["restore"]
    assert (restore["level"], restore["version"]["step"]) == ("durable", 9)


def test_a_copy_of_replicated_state_waits_for_a_link_that_rejects_packets(hosts, tmp_path):  # noqa: F811
    def route(verb):
        for one, other in ((hosts[1], hosts[NODES]), (hosts[NODES], hosts[1])):
            ip("-n", one.name, "route", verb, "unreachable", f"{other.address}/32")

    options = "--spares=1", "--max-restarts=1", "--run-id=cut", "--rdzv-endpoint=10.77.0.1:29666"
    with NamespaceJob(hosts, tmp_path, *options, kind="ddp") as job:
        for host in hosts[:NODES]:
            job.start(host, f"--node-rank={host.node}")
        job.train(4)
        job.start(hosts[NODES], f"--node-rank={NODES}")
        job.wait_joined(hosts[NODES])
        route("add")
        hosts[2].kill()
        waiting = "or a spare: node 3 (gpu3) can't reach node 1 (gpu1)"
        wait_for(lambda: waiting in job.shown(hosts[0]), 200)
        route("del")
        job.finish([hosts[0], hosts[1], hosts[NODES]])
        assert job.events("incident")[-1]["steps_recomputed"] <= INTERVAL + 1


def test_a_survivor_holds_a_corrupt_byte(undisturbed, job):
    files = {}
    for path in Path(f"/proc/{job.manager(1)}/fd").iterdir():
        with suppress(FileNotFoundError):
            files[os.readlink(path)] = path
    for path in [path for name, path in files.items() if "ftrain-parity" in name]:
        with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as slot:
            slot[STATE_BYTES // 4] ^= 1
    job.lose_node(until=0.1)
    assert job.finish() == undisturbed
    assert "row 0 of parity on node 1" in job.first.shown
    assert job.first.events("incident")[-1]["restore"]["level"] == "durable"
