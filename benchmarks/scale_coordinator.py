"""CPU time of a real coordinator process that serves simulated hosts over loopback."""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from unittest.mock import patch

from common import Record
from scale_agents import TICK_S, Cluster, Host, Inventory

from ftrain.comms import wire
from ftrain.comms.host.process import allow_many_descriptors
from ftrain.comms.job import JobSpec, write_job
from ftrain.comms.protocol.messages import NodeGone
from ftrain.comms.transport.addresses import bound_address, listen_tcp
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.exporter.collector import JobSource, RunCollector

LOCAL_WORLD = 8
STEP_S = 1.5
_FIRST_STEP = 1000  # after few steps, the planner would rather start again than rebuild
_TIMEOUT_S = 300
_CPUCLOCK_SCHED = 2


def cpu_s(pid: int) -> float:
    """Of all threads of a process, from its CPU-time clock (clock_getcpuclockid)."""
    return time.clock_gettime((~pid << 3) | _CPUCLOCK_SCHED)


@contextmanager
def coordinator(nodes: int, folder: Path) -> Iterator[tuple[JobSpec, int]]:
    """A coordinator for ``nodes`` nodes and a spare, and its pid."""
    (folder / "state").mkdir()
    size = [f"launch.nnodes={nodes}", f"launch.nproc_per_node={LOCAL_WORLD}", "launch.spares=1"]
    heartbeat, other_end = socket.socketpair()
    with listen_tcp("127.0.0.1:0") as listener, heartbeat, other_end:
        job = JobSpec(
            run_id="scale",
            secret=secrets.token_hex(16),
            run_dir=str(folder),
            # One process plays all hosts, and falls behind when all get a new formation.
            config=resolve([*size, "detection.node_lease_s=60", f"checkpoint.dir={folder}/saved"]),
            argv=("train.py",),
            module=False,
            script_digest="",
            coordinator=bound_address(listener),
            front_pid=os.getpid(),
        )
        fds = listener.fileno(), other_end.fileno()
        command = [sys.executable, "-m", "ftrain.launch.coordinator", f"--job={write_job(job)}"]
        command += [f"--listen-fd={fds[0]}", f"--pulse-fd={fds[1]}"]
        with subprocess.Popen(command, pass_fds=fds) as process:
            try:
                yield job, process.pid
            finally:
                process.kill()


class Run:
    """Drives the hosts."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.hosts = [Host(cluster, node) for node in range(cluster.job.all_nodes)]
        self._tasks: dict[Host, list[asyncio.Task[None]]] = {}

    async def connect(self) -> None:
        """Connect all hosts."""
        for host in self.hosts:
            await host.connect()
            self._tasks[host] = [asyncio.create_task(host.listen(c)) for c in host.channels]

    def remove(self, host: Host) -> None:
        """The host is gone."""
        self.hosts.remove(host)
        for task in self._tasks.pop(host):
            task.cancel()
        for channel in host.channels:
            channel.close()

    async def until(self, done: Callable[[], bool], *, training: bool = False) -> None:
        """Tick the hosts, a tenth of them at a time, as their clocks are not aligned."""
        began_s, first_step, turn = time.monotonic(), self.cluster.step, 0
        while not done():
            turn += 1
            await asyncio.sleep(max(0.0, began_s + turn * TICK_S / 10 - time.monotonic()))
            if time.monotonic() - began_s > _TIMEOUT_S:
                raise TimeoutError(f"the coordinator got no further: {self.hosts[0].notices[-3:]}")
            if training:
                self.cluster.step = first_step + int(turn * TICK_S / 10 / self.cluster.step_s)
            for host in self.hosts[turn % 10 :: 10]:
                host.tick()


async def _measure(job: JobSpec, pid: int, inventory: Inventory, steps: int) -> Record:
    cluster = Cluster(job, inventory, STEP_S, _FIRST_STEP)
    run = Run(cluster)
    await run.connect()
    notices = run.hosts[0].notices
    try:
        await run.until(lambda: sum(host.running for host in run.hosts) == job.nodes)
        await run.until(lambda: cluster.step >= _FIRST_STEP + 2, training=True)
        began_s = cpu_s(pid)
        await run.until(lambda: cluster.step >= _FIRST_STEP + 2 + steps, training=True)
        cores = (cpu_s(pid) - began_s) / (steps * STEP_S)

        lost, began_s = run.hosts[job.nodes // 2], cpu_s(pid)
        run.remove(lost)
        report = lost.machine.report
        run.hosts[0].channels[1].post(NodeGone(report.node, report.incarnation, "SIGKILL"))
        for host in (host for host in run.hosts if host.running):
            host.lose_peer()
        await run.until(lambda: any(notice.kind == "incident" for notice in notices))
        recovery_s, level = cpu_s(pid) - began_s, run.hosts[0].level
    finally:
        for host in list(run.hosts):
            run.remove(host)
    return {"cores": cores, "recovery_cpu_s": recovery_s, "restored_from": level}


def measure(nodes: int, inventory: Inventory, steps: int = 8) -> Record:
    """Train for ``steps`` steps, lose a node, recover on the spare, and scrape the metrics."""
    allow_many_descriptors()
    began_s = time.time()
    decode = lru_cache(8)(wire.decode)  # real hosts would decode a directive in parallel
    with (
        tempfile.TemporaryDirectory() as name,
        coordinator(nodes, Path(name)) as (job, pid),
        patch.object(wire, "decode", lambda data: decode(bytes(data))),
    ):
        found = asyncio.run(_measure(job, pid, inventory, steps))
        source, before_s = JobSource(Path(name, "job.json"), began_s), time.process_time()
        RunCollector([source]).collect()
        source.close()
        return found | {"scrape_cpu_s": time.process_time() - before_s}
