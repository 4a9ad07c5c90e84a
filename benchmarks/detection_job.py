"""The workloads of detection.py.  Compute is a sleep, so that several jobs fit on two cores.

``uneven`` adds what real jobs have and a detector must not mistake for a fault: batches of
different sizes, jitter, a slow first step, evaluations on one rank, and saves.
``no-session`` has a loop of its own, which starts over after a restart.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import random
import tempfile
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import ftrain

WIDTH = 192
STAGE_WORK = (0.2, 0.45, 0.3)  # of a step, for the stages of the pipeline


def burn(seconds: float) -> None:
    """Compute, as an evaluation or a compiler does."""
    until_s, values = time.monotonic() + seconds, torch.ones(64, 64)
    while time.monotonic() < until_s:
        values @ values
        time.sleep(0.0002)


def batches(chance: random.Random, uneven: bool) -> Iterator[torch.Tensor]:
    """Eight rows, or four to twelve."""
    while True:
        yield torch.ones(chance.randint(4, 12) if uneven else 8, WIDTH)


class Batches:
    """Restarts without replaying."""

    def __init__(self, chance: random.Random, uneven: bool) -> None:
        self._batches = batches(chance, uneven)

    def __iter__(self) -> Iterator[torch.Tensor]:
        return self._batches

    def state_dict(self) -> dict[str, int]:
        return {}

    def load_state_dict(self, state: dict[str, int]) -> None:
        pass


class OwnLoop:
    """Stands in for a Session, and writes the step records that the benchmark follows."""

    def __init__(self, data: Batches) -> None:
        self._data = data

    def steps(self) -> Iterator[tuple[int, torch.Tensor]]:
        Path("steps").mkdir(exist_ok=True)
        with open(f"steps/rank{dist.get_rank()}.jsonl", "a", buffering=1) as records:
            for step, batch in zip(itertools.count(), self._data):
                yield step, batch
                record = {"step": step, "t_ns": time.monotonic_ns(), "epoch": os.getpid()}
                records.write(f"{json.dumps(record)}\n")

    def phase(self, name: str) -> AbstractContextManager[None]:
        return nullcontext()

    def save(self) -> None:
        with tempfile.TemporaryFile() as file:
            torch.save(torch.ones(WIDTH, WIDTH), file)


def build(workload: str, rank: int) -> torch.nn.Module:
    """The model, or this rank's stage of it."""
    torch.manual_seed(0)
    if workload == "pipeline":
        return torch.nn.ModuleDict({f"stage{rank}": torch.nn.Linear(WIDTH, WIDTH)})
    model = torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH), torch.nn.Linear(WIDTH, WIDTH))
    if workload == "ddp":
        return torch.nn.parallel.DistributedDataParallel(model)
    for module in (model[0], model):
        fully_shard(module, mesh=dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),)))
    return model


def pipeline_step(model: torch.nn.Module, work_s: float) -> None:
    """One micro-batch forward and backward through all stages."""
    rank, last = dist.get_rank(), dist.get_world_size() - 1
    given = torch.ones(256, WIDTH)
    if rank > 0:
        dist.recv(given, rank - 1)
    time.sleep(work_s * STAGE_WORK[rank % len(STAGE_WORK)])
    made = next(model.children())(given.requires_grad_())
    gradient = torch.full_like(made, 1e-3)
    if rank < last:
        dist.send(made.detach(), rank + 1)
        dist.recv(gradient, rank + 1)
    made.backward(gradient)
    if rank > 0:
        dist.send(given.grad, rank - 1)


def interruptions(session: ftrain.Session | OwnLoop, step: int, model: torch.nn.Module) -> None:
    """Work that makes the other ranks wait for longer than the hang timeout."""
    if step == 0:
        burn(1.0 + 2 * dist.get_rank())
    if step % 400 == 150 and dist.get_rank() == 0:
        burn(5.0)
    if step % 400 == 350:
        with session.phase("evaluate"):
            time.sleep(4.0 * (dist.get_rank() == 1))
            dist.barrier()
    if step % 100 == 50:
        session.save()
    if step % 100 == 90 and dist.get_rank() == 0:
        with tempfile.TemporaryFile() as file:
            torch.save([torch.ones(2**20)] * 4, file)
            time.sleep(1.0)


def main() -> None:
    """Train until stopped."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workload", choices=("ddp", "fsdp2", "pipeline"))
    parser.add_argument("--step-s", type=float, default=0.1)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--uneven", action="store_true")
    parser.add_argument("--no-session", action="store_true")
    options = parser.parse_args()
    dist.init_process_group("gloo")
    chance = random.Random(f"{options.seed}/{dist.get_rank()}")
    model = build(options.workload, dist.get_rank())
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
    data = Batches(chance, options.uneven)
    session: ftrain.Session | OwnLoop = OwnLoop(data)
    if not options.no_session:
        session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=10**7)
    for step, batch in session.steps():
        work_s = options.step_s * len(batch) / 8
        work_s *= chance.lognormvariate(0, 0.2 if options.uneven else 0.03)
        if options.workload == "pipeline":
            pipeline_step(model, work_s)
        else:
            time.sleep(work_s)
            model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if options.uneven:
            interruptions(session, step, model)


if __name__ == "__main__":
    main()
