"""A job of stand-in nodes, for the tests of the injector."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ftrain.comms.job import JobSpec, read_job, write_job
from ftrain.comms.monitoring.events import read_events
from ftrain.configs.schema import FaultConfig, FaultsConfig, FtrainConfig, LaunchConfig
from ftrain.recovery.injection.injector import (
    FAULTS_FILE,
    Injector,
)
from ftrain.recovery.injection.targets import freeze_node
from ftrain.recovery.node_file import NodeFile, read_node_files

HERE = Path(__file__).parent
COORDINATOR = "import signal; 'coordinator'; signal.pause()"


class FakeJob:
    """Two nodes of one or two ranks, and a coordinator."""

    def __init__(self, run_dir: Path, nodes: int = 2, per_node: int = 1, spares: int = 0) -> None:
        self.run_dir = run_dir
        self.nodes = nodes
        self.spares = spares
        self.per_node = per_node
        self.processes: list[subprocess.Popen[bytes]] = []
        self.write_job(FaultsConfig())

    def write_job(self, faults: FaultsConfig) -> Path:
        launch = LaunchConfig(
            local_nodes=self.nodes, spares=self.spares, nproc_per_node=self.per_node
        )
        return write_job(
            JobSpec(
                run_id="r",
                secret="00",
                run_dir=str(self.run_dir),
                config=FtrainConfig(launch=launch, faults=faults),
                argv=("train.py",),
                module=False,
                script_digest="0" * 32,
                coordinator="127.0.0.1:1",
                front_pid=os.getpid(),
            )
        )

    def start(self) -> None:
        for node in range(self.nodes):
            self.start_node(node, self.per_node, 1)
        wait_for(lambda: len(self.files()) == self.nodes)

    def start_node(self, *numbers: int) -> None:
        command = [sys.executable, str(HERE / "fake_node.py"), str(self.run_dir)]
        self.processes.append(subprocess.Popen([*command, *map(str, numbers)]))

    def start_coordinator(self) -> subprocess.Popen[bytes]:
        process = subprocess.Popen([sys.executable, "-c", COORDINATOR])
        (self.run_dir / "state").mkdir(exist_ok=True)
        (self.run_dir / "state" / "coordinator.pid").write_text(str(process.pid))
        self.processes.append(process)
        return process

    def files(self) -> list[NodeFile]:
        return list(read_node_files(self.run_dir))

    def inject(self, *faults: FaultConfig, seed: int = 0) -> list[dict[str, Any]]:
        job = read_job(self.run_dir / "job.json")
        return asyncio.run(Injector(job, faults, seed).run(hold_ranks=True))

    def ends(self, node: int) -> list[dict[str, int]]:
        """How ranks ended, as their parent saw it."""
        path = self.run_dir / f"ends{node}.jsonl"
        return [json.loads(line) for line in path.read_text().splitlines()]

    def events(self) -> list[dict[str, Any]]:
        return list(read_events(self.run_dir / FAULTS_FILE))

    def close(self) -> None:
        victims = [victim for file in self.files() for victim in freeze_node(file)]
        for victim in victims:
            victim.send(signal.SIGKILL)
            victim.close()
        for process in self.processes:
            process.kill()
            process.wait()


def wait_for(condition: Callable[[], bool], seconds: float = 60.0) -> None:
    deadline_s = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline_s, "it did not come about in time"
        time.sleep(0.005)


def gone(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "ZX"
    except FileNotFoundError, ProcessLookupError:
        return True
