"""The replica groups that diloco.py measures: forked processes that train the LLaMA example.

They run a real Session and fleet coordinator without the launcher, so they take no snapshots.
"""

from __future__ import annotations

import asyncio
import ctypes
import math
import os
import re
import runpy
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch._dynamo  # else every forked process imports it with its first optimizer
from common import ROOT, Record
from torch.utils.data import DataLoader, DistributedSampler
from wan_net import Wan, enter

from ftrain import Session
from ftrain.comms.environment import RankContext, encode_context
from ftrain.comms.fleet.access import run_of
from ftrain.comms.fleet.protocol.coordinator import FleetCoordinator
from ftrain.comms.fleet.protocol.peers import Limits
from ftrain.comms.fleet.server import FleetServer
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.messages import Formation, RestorePlan
from ftrain.configs.parser.resolve import resolve

llama = SimpleNamespace(**runpy.run_path(str(ROOT / "examples" / "llama" / "train.py")))
CACHE = Path(tempfile.gettempdir()) / f"llama-corpus-{os.getuid()}"
SECRET = os.urandom(32)
MODES = ("default", "streaming", "async")
PRESETS = (*MODES, "async_mix")
_M_MMAP_THRESHOLD = -3


@dataclass(frozen=True)
class Job:
    """One run of some groups; ``arm`` is a DiLoCo mode, "sync", "torchft" or "lone" (one group)."""

    arm: str
    model: tuple[int, int, int, int]  # width, layers, heads, hidden
    steps: int
    batch: int
    length: int
    seed: int = 0
    overrides: tuple[str, ...] = ()
    kill_at: int = -1  # step in which group 1 gets SIGKILL
    heartbeat_ms: int = 5000  # torchft's timeout
    measures: str = "time"  # or "loss", "memory"
    step_s: tuple[float, ...] = (0.0, 0.0)  # for each group: a sleep makes its steps so long

    @property
    def groups(self) -> int:
        """How many train."""
        return 1 if self.arm == "lone" else len(self.step_s)


class Learner:
    """A model with its optimizer and schedule, and one of ``shards`` parts of the data."""

    def __init__(self, job: Job, shards: int = 1, shard: int = 0) -> None:
        self.job = job
        torch.manual_seed(job.seed)
        self.model = llama.Llama(llama.LlamaConfig(*job.model))
        self.optimizer = torch.optim.AdamW(
            self.model.parameters(), lr=3e-3, weight_decay=0.1, fused=True
        )
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(
            self.optimizer,
            lambda step: (
                min(1, 20 * (step + 1) / job.steps)
                * (0.55 + 0.45 * math.cos(math.pi * step / job.steps))
            ),
        )
        data = llama.Windows(llama.read_corpus("training", CACHE), job.length)
        sampler = DistributedSampler(data, shards, shard, seed=job.seed)
        self.loader = DataLoader(data, job.batch, sampler=sampler, drop_last=True)

    def step(self, batch: torch.Tensor) -> None:
        """One optimizer step."""
        self.model(batch).backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.scheduler.step()
        self.optimizer.zero_grad()

    @torch.no_grad()
    def validate(self) -> float:
        """The loss on held-out text."""
        data = llama.Windows(llama.read_corpus("validation", CACHE), self.job.length)
        windows = torch.stack([data[n * (len(data) // 2048)] for n in range(2048)])
        return float(torch.stack([self.model(batch) for batch in windows.split(64)]).mean())


class Group(Learner):
    """One replica group, in its own process."""

    def __init__(self, job: Job, number: int, host: str, coordinator: str, folder: str) -> None:
        super().__init__(job)
        self.number, self.coordinator, self.folder = number, coordinator, folder
        overrides = [
            "checkpoint=off",
            *[f"diloco={job.arm}"] * (job.arm in PRESETS),
            *job.overrides,
        ]
        if job.arm in (*PRESETS, "sync"):
            overrides += [f"fleet.coordinator={coordinator}", f"fleet.group={number}"]
        self.config = resolve([*overrides, f"fleet.bind={host}", "fleet.run_id=run"])
        self.telemetry = TelemetryPage.create()
        self.present: Callable[[], int] = int

    def train(self, barrier: Any) -> Record:
        """Run all steps; returns when each began, the traffic so far, and the final figures."""
        job, page, steps = self.job, TelemetryPage(self.telemetry), []
        for step, batch in self._torchft(barrier) if job.arm == "torchft" else self._ftrain():
            if step == job.kill_at and self.number == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            row = {"at_s": time.monotonic(), "sent": page[Word.FLEET_SENT_BYTES]}
            cpu_s = time.thread_time()
            self.step(batch)
            row["cpu_s"] = time.thread_time() - cpu_s
            if job.step_s[self.number]:
                time.sleep(max(0.0, row["at_s"] + job.step_s[self.number] - time.monotonic()))
            steps.append(
                {**row, "body_s": time.monotonic() - row["at_s"], "groups": self.present()}
            )
        ended_s = time.monotonic()
        peak = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]
        return {
            "steps": steps,
            "wall_s": ended_s - steps[0]["at_s"],
            "sent": page[Word.FLEET_SENT_BYTES],
            "peak_bytes": int(peak) * 1024,
            "parameters": sum(p.numel() for p in self.model.parameters()),
            "loss": self.validate() if job.measures == "loss" and not self.number else None,
        }

    def _ftrain(self) -> Iterator[tuple[int, Any]]:
        context = RankContext(
            job_id="job",
            epoch=1,
            incarnation=1,
            node=0,
            formation=Formation(1, (), "127.0.0.1", 0, RestorePlan("fresh"), 0),
            config=self.config,
            run_dir=f"{self.folder}/{self.number}",
            smp_socket="",
            telemetry_fd=self.telemetry,
            secret=SECRET.hex(),
            start_ns=0,
        )
        os.environ["FTRAIN_CONTEXT"] = encode_context(context)
        session = Session(
            model=self.model,
            optimizer=self.optimizer,
            scheduler=self.scheduler,
            data=self.loader,
            total_steps=self.job.steps,
            replicas="diloco" if self.job.arm in PRESETS else "sync",
        )
        self.present = lambda: len(session.replica_groups)
        return session.steps()

    def _torchft(self, barrier: Any) -> Iterator[tuple[int, Any]]:
        from torchft import Manager, ProcessGroupGloo
        from torchft.local_sgd import DiLoCo

        store, config = (
            torch.distributed.TCPStore("127.0.0.1", 0, is_master=True),
            self.config.diloco,
        )
        manager = Manager(
            pg=ProcessGroupGloo(),
            load_state_dict=self.model.load_state_dict,
            state_dict=self.model.state_dict,
            min_replica_size=1,
            use_async_quorum=False,
            rank=0,
            world_size=1,
            store_addr="127.0.0.1",
            store_port=store.port,
            lighthouse_addr=self.coordinator,
            replica_id=str(self.number),
            hostname="127.0.0.1",
            init_sync=False,
        )
        self.present = manager.num_participants
        outer = torch.optim.SGD(
            self.model.parameters(), config.outer_lr, config.outer_momentum, nesterov=True
        )
        barrier.wait()
        with DiLoCo(
            manager, [self.model], self.optimizer, outer, config.inner_steps, pin_memory=False
        ):
            yield from zip(range(self.job.steps), self.loader, strict=False)


def _coordinate(pipe: Connection, host: str, job: Job) -> None:
    if job.arm == "torchft":
        from torchft.coordination import LighthouseServer

        lighthouse = LighthouseServer(
            f"{host}:0", 1, join_timeout_ms=60_000, heartbeat_timeout_ms=job.heartbeat_ms
        )
        pipe.send(f"http://{host}:{lighthouse.address().rpartition(':')[2]}")
        signal.pause()
    limits = Limits(patient_ticks=200)  # as the launcher sets it
    machine = FleetCoordinator(members_expected=job.groups, gather_ticks=2000, limits=limits)
    server = FleetServer(
        machine, run_of("run", 1), SECRET, save=lambda state: None, announce=lambda notice: None
    )
    asyncio.run(server.run(f"{host}:0", pipe.send))


def run(job: Job, wan: Wan | None = None) -> list[Record]:
    """The results of the groups that finish."""
    torch.set_num_threads(1)
    context = get_context("fork")
    barrier = context.Barrier(2)

    def child(site: int, pipe: Connection, coordinator: str) -> None:
        host = wan.address(site) if wan else "127.0.0.1"
        if wan:
            enter(wan.namespace(site))
        if job.measures == "memory":  # freed tensors leave the process at once
            ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, 1 << 16)
        if coordinator:
            pipe.send(Group(job, site, host, coordinator, folder).train(barrier))
        else:
            _coordinate(pipe, host, job)

    def start(site: int, coordinator: str = "") -> Connection:
        ours, theirs = context.Pipe()
        process = context.Process(target=child, args=(site, theirs, coordinator))
        process.start()
        theirs.close()
        stack.callback(process.join)
        stack.callback(process.kill)
        return ours

    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        address = start(0).recv()
        pipes = [start(site, address) for site in range(job.groups)]
        return [pipe.recv() for pipe in (pipes if job.kill_at < 0 else pipes[:1])]
