"""The training that total_loss.py measures.  It runs until it is ended, and resumes after a kill.

The last rank records the end of each step.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any, TextIO

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from overhead_job import Training

FLAG = torch.zeros(1)


def with_dcp(training: Training, folder: Path, every: int) -> Iterator[int]:
    """The steps from the newest complete checkpoint on; ``every`` 0: none is saved."""

    def complete() -> list[int]:
        return sorted(int(path.parent.name) for path in folder.glob("*/.metadata"))

    group, first = dist.new_group(backend="gloo"), max(complete(), default=0)
    if first:
        dcp.load(training.state(), checkpoint_id=folder / str(first))
    saving: Future[Any] | None = None
    for step in itertools.count(first):
        if every and step > first and step % every == 0:
            if saving is not None:
                saving.result()
            path = folder / str(step)
            saving = dcp.async_save(training.state(), checkpoint_id=path, process_group=group)
            if dist.get_rank() == 0:  # in the thread that has written it
                saving.add_done_callback(
                    lambda _: [shutil.rmtree(folder / str(old)) for old in complete()[:-2]]
                )
        yield step


def train(training: Training, step: int, records: TextIO, collectives: int) -> None:
    """One step, which has an all-reduce of its own."""
    for _ in range(collectives - 1):
        dist.all_reduce(FLAG)
    training.step(done=False)
    if dist.get_rank() == dist.get_world_size() - 1:
        ids = {"pid": os.getpid(), "parent": os.getppid()}
        records.write(json.dumps({"step": step, "t_ns": time.monotonic_ns(), **ids}) + "\n")


def main() -> None:
    """Train."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--state-bytes", type=int, required=True)
    parser.add_argument("--step-s", type=float, required=True)
    parser.add_argument("--dcp-every", type=int, help="default: protected by ftrain")
    parser.add_argument("--collectives", type=int, default=1, help="in each step")
    args = parser.parse_args(namespace=argparse.Namespace(host="sleeping"))
    dist.init_process_group("gloo")
    training, records = Training(args), Path("steps", "rank0.jsonl")
    records.parent.mkdir(exist_ok=True)
    Path(f"rank{dist.get_rank()}.pid").write_text(str(os.getpid()))
    with records.open("a", buffering=1) as file:
        if args.dcp_every is not None:
            for step in with_dcp(training, Path("dcp"), args.dcp_every):
                train(training, step, file, args.collectives)
        else:
            import ftrain

            model, optimizer = training.model, training.optimizer
            session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**9)
            for step, _ in session.steps():
                train(training, step, file, args.collectives)


if __name__ == "__main__":
    main()
