"""The training that overhead.py measures; each rank writes ``<out>/rank<r>.json``.

It stands for a GPU job.  Its sharded state is large, but a step updates only a small part, sums a
number over the ranks, and otherwise sleeps or computes for a fixed time.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import time
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

TENSORS = 48
WARMUP_STEPS = 5
WORDS = ("KEPT_STEP", "COMMITTED_STEP", "PARITY_STEP", "PROTECTION_NS")


class Training:
    """A model with AdamW, whose state has ``state_bytes`` on all ranks together."""

    def __init__(self, args: argparse.Namespace) -> None:
        world_size = dist.get_world_size()
        mesh = init_device_mesh("cpu", (world_size,))
        length = args.state_bytes // (3 * 4 * TENSORS * world_size)
        shards = (DTensor.from_local(torch.rand(length), mesh, [Shard(0)]) for _ in range(TENSORS))
        self.model = nn.ParameterList([*shards, torch.rand(64)])
        self.optimizer = torch.optim.AdamW(self.model.parameters(), foreach=False)
        for parameter in self.model:  # one at a time, to save memory
            parameter.grad = torch.ones_like(parameter)
            self.optimizer.step()
            parameter.grad = None
        self._sleeps = args.host == "sleeping"
        self._step_s = args.step_s
        self._cpu_s = args.step_s * min(1.0, len(os.sched_getaffinity(0)) / world_size)

    def step(self, done: bool) -> bool:
        """Returns whether any rank is ``done``."""
        if self._sleeps:
            time.sleep(self._step_s)
        else:  # by CPU time, so that the machine's changing speed is not measured
            work, until_s = torch.rand(96, 96), time.thread_time() + self._cpu_s
            while time.thread_time() < until_s:
                work @ work
        flag = torch.tensor(float(done))
        dist.all_reduce(flag)
        self.model[-1].grad = torch.ones(64)
        self.optimizer.step()
        return bool(flag)

    def state(self) -> dict[str, Any]:
        """The tensors to save."""
        states = self.optimizer.state_dict()["state"]
        return {"model": self.model.state_dict(), "optimizer": states}

    def plain_copy_s(self) -> float:
        """The time that torch's threads take to copy the state, on all ranks at once."""
        states = self.optimizer.state.values()
        tensors = [*self.model, *(value for state in states for value in state.values())]
        pairs = [(t.to_local() if isinstance(t, DTensor) else t).detach() for t in tensors]
        copies, times_s = [tensor.clone() for tensor in pairs], []
        for _ in range(5):
            time.sleep(self._step_s)  # a snapshot finds the cores idle too
            dist.barrier()
            began_s = time.monotonic()
            for copy, tensor in zip(copies, pairs, strict=True):
                copy.copy_(tensor)
            times_s.append(time.monotonic() - began_s)
        return median(times_s)


def unprotected(training: Training, args: argparse.Namespace) -> dict[str, Any]:
    """With ``--dcp-every``, torch's ``async_save`` runs at that interval, one at a time."""
    every, group = args.dcp_every, dist.new_group(backend="gloo")
    saving: Future[Any] | None = None
    save = partial(dcp.async_save, checkpoint_id=args.out / "dcp", process_group=group)
    if every:  # the first one is slower
        save(training.state()).result()
    for _ in range(WARMUP_STEPS):
        training.step(done=False)
    step, began_s, done = 0, time.monotonic(), False
    while not done:
        if every and step % every == 0:
            saving = save(training.state())
        step += 1
        whole = step % (every or 1) == 0
        done = training.step(whole and time.monotonic() > began_s + args.seconds)
        if whole and saving is not None:
            saving.result()
    return {"step_s": (time.monotonic() - began_s) / step}


def protected(training: Training, args: argparse.Namespace) -> dict[str, Any]:
    """Measures from a snapshot after the schedule was announced, for whole intervals if the time
    limit allows."""
    import ftrain
    from ftrain.comms.monitoring.telemetry import Word

    copy_s = training.plain_copy_s()
    session = ftrain.Session(model=training.model, optimizer=training.optimizer, total_steps=10**9)
    page = session._lifecycle.generation.page
    rows: list[dict[str, float]] = []
    left_s, done = time.monotonic(), False
    for step, _ in session.steps():
        now_s, kept = time.monotonic(), page[Word.KEPT_STEP] == step
        if rows or (kept and page[Word.OVERHEAD_PPM]):
            row = {"step": step, "left_s": left_s, "boundary_s": now_s - left_s}
            rows.append(row | {word.lower(): page[Word[word]] for word in WORDS})
            whole = step - rows[0]["step"] >= max(
                page[Word.PARITY_EVERY], 2 * page[Word.SNAPSHOT_EVERY]
            )
            done = kept and whole and now_s >= rows[0]["left_s"] + args.seconds
        if training.step(done or now_s > args.until_s):
            break
        left_s = time.monotonic()
    every, parity_every = page[Word.SNAPSHOT_EVERY], page[Word.PARITY_EVERY]
    schedule = {"every": every, "parity_every": parity_every, "ppm": page[Word.OVERHEAD_PPM]}
    return {"rows": rows, "done": done, "copy_s": copy_s, **schedule}


def main() -> None:
    """Train, and write what was measured."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--state-bytes", type=int, required=True)
    parser.add_argument("--step-s", type=float, required=True)
    parser.add_argument("--host", choices=("sleeping", "computing"), required=True)
    parser.add_argument("--seconds", type=float, required=True, help="to measure, at least")
    parser.add_argument("--until-s", type=float, default=math.inf, help="by the monotonic clock")
    parser.add_argument("--protected", action="store_true")
    parser.add_argument("--dcp-every", type=int, default=0)
    parser.add_argument("--out", type=Path, required=True)
    args = parser.parse_args()
    dist.init_process_group("gloo")
    result = (protected if args.protected else unprotected)(Training(args), args)
    (args.out / f"rank{dist.get_rank()}.json").write_text(json.dumps(result))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
