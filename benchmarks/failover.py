"""The pause when the leader's host is lost, against that for any other host.

::

    python benchmarks/failover.py --etcd 127.0.0.1:2379 [--kills 5]
    python benchmarks/failover.py --silent [--kills 5]

Three hosts and a spare are four launches on this machine, with ``store=etcd`` and FSDP2.  A kill is
a SIGKILL of a launch with all its processes, so nobody reports it and the leases must expire.  The
host is then launched again with the same command, and becomes the spare.

With ``--silent`` the job has default settings, and a host's packets are dropped before it is
killed, as in a power failure.  That needs root, for network namespaces, and etcd on the PATH.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import secrets
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

from common import (
    FTRAIN,
    Launch,
    LaunchError,
    Record,
    StepFiles,
    launched,
    print_table,
    write_results,
)
from wan_net import Quality, Wan

from ftrain.comms.environment import SECRET_VARIABLE
from ftrain.comms.monitoring.events import read_events
from ftrain.recovery.node_file import read_node_files

JOB = Path(__file__).with_name("node_loss_job.py")
NODES = 3
ETCD_HOST = NODES + 1
LAN, DEAD = Quality(rate_mbit=10_000, delay_ms=0), Quality(loss=1.0)


def wait_for(condition: Callable[[], object]) -> None:
    """Poll for up to three minutes."""
    deadline_s = time.monotonic() + 180
    while not condition():
        if time.monotonic() > deadline_s:
            raise LaunchError("the job has made no progress for 180 s")
        time.sleep(0.1)


class Job:
    """Four hosts that share a run directory."""

    def __init__(self, folder: Path, options: list[str], network: Wan | None) -> None:
        self._network = network
        self._environment = {"OMP_NUM_THREADS": "1", SECRET_VARIABLE: secrets.token_hex(16)}
        self._folder, self._run = folder, folder / "run"
        self._command = [*FTRAIN, "launch", f"--nnodes={NODES}", "--spares=1", *options]
        self._command += [f"--run-dir={self._run}", f"--rdzv-id=failover-{secrets.token_hex(4)}"]
        if network is None:
            self._command.append("snapshot.every_steps=1")
        else:
            self._environment["GLOO_SOCKET_IFNAME"] = "path0"
        self._steps = StepFiles(folder).read
        self.hosts: dict[int, Launch] = {}

    def start(self, node: int) -> None:
        """Launch a host."""
        script = [JOB, "100000000", "256", self._folder / "steps"]
        command = [*self._command, f"--node-rank={node}", *script]
        if self._network is not None:
            command = ["ip", "netns", "exec", self._network.namespace(node), *command]
        self._set_link(node, LAN)
        self.hosts[node] = Launch(command, self._folder / f"host{node}", self._environment)

    def _set_link(self, node: int, quality: Quality) -> None:
        if self._network is not None:
            self._network.change(quality, source=node)
            self._network.change(quality, target=node)
            time.sleep(0.5)  # the relay applies it in its own time

    def settle(self, since_ns: int, settle_s: float) -> None:
        """Until the job trains and a new agent runs, and then for its imports."""
        wait_for(self._steps)
        wait_for(lambda: any(file.incarnation > since_ns for file in read_node_files(self._run)))
        time.sleep(settle_s)

    def kill(self, *, leader: bool) -> float:
        """Kill the leader's host, or another one with ranks; returns the pause in seconds."""
        events = list(read_events(self._run / "events.jsonl"))
        leads = [e["data"]["leader"] for e in events if "leader" in e.get("data", {})][-1]
        places = [e["formation"]["places"] for e in events if e["kind"] == "formation"][-1]
        (node, *_) = (p["node"] for p in places if (p["node"] == leads) == leader)
        epoch = self._steps()[-1]["epoch"]
        killed_ns = time.monotonic_ns()
        self._set_link(node, DEAD)
        self.hosts[node].process.kill()
        self.hosts[node].end()
        wait_for(lambda: self._steps()[-1]["epoch"] > epoch)
        resumed_ns = next(step["t_ns"] for step in self._steps() if step["epoch"] > epoch)
        self.start(node)
        return float(resumed_ns - killed_ns) / 1e9


def measure(job: Job, kills: int, settle_s: float) -> dict[str, list[float]]:
    """The pauses of both kinds of kill, which take turns."""
    pauses: dict[str, list[float]] = {"leader": [], "other": []}
    since_ns = 0
    for _ in range(kills):
        for kind, found in pauses.items():
            job.settle(since_ns, settle_s + random.uniform(0, 2))  # any point between two renewals
            since_ns = time.time_ns()
            found.append(job.kill(leader=kind == "leader"))
    return pauses


def start_etcd(network: Wan, folder: Path, stack: contextlib.ExitStack) -> str:
    """In a namespace of its own; returns its endpoint."""
    endpoint = f"{network.address(ETCD_HOST)}:2379"
    urls = [f"--{kind}-client-urls=http://{endpoint}" for kind in ("listen", "advertise")]
    command = ["ip", "netns", "exec", network.namespace(ETCD_HOST), "etcd", *urls]
    stack.enter_context(launched(command, folder / "etcd"))
    return endpoint


def main() -> None:
    """Measure, print, write."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("--etcd", help="HOST:PORT of a running etcd")
    mode.add_argument("--silent", action="store_true", help="a lost host closes no connection")
    parser.add_argument("--kills", type=int, default=5, help="of each kind")
    parser.add_argument("--lease-s", type=int, default=5, help="both etcd's and the nodes' lease")
    parser.add_argument("--settle-s", type=float, default=10.0, help="before each kill")
    parser.add_argument("--no-results", action="store_true")
    options = parser.parse_args()
    leases = [f"store.lease_s={options.lease_s}", f"detection.node_lease_s={options.lease_s}"]
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        network = stack.enter_context(Wan(ETCD_HOST + 1, LAN)) if options.silent else None
        etcd = start_etcd(network, Path(folder), stack) if network else options.etcd
        job = Job(Path(folder), ["store=etcd", f"store.endpoints={etcd}", *leases], network)
        stack.callback(lambda: [host.end() for host in job.hosts.values()])
        for node in range(NODES):
            job.start(node)
        job.settle(0, 0)
        job.start(NODES)
        pauses = measure(job, options.kills, options.settle_s)
    target_s = median(pauses["other"]) + (0 if options.silent else options.lease_s)
    rows = [(kind, len(found), median(found), max(found)) for kind, found in pauses.items()]
    print_table("From the kill to the next step", ("host", "kills", "median s", "max s"), rows)
    print(f"target for the leader's host: {target_s:.3g} s; load average {os.getloadavg()[0]:.1f}")
    if not options.no_results:
        results: Record = {"lease_s": options.lease_s, "load": os.getloadavg()[0]}
        name = "failover_silent" if options.silent else "failover"
        write_results(name, results | {"pause_s": pauses, "target_s": target_s})


if __name__ == "__main__":
    main()
