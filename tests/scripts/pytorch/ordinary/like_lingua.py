"""Lingua's habits, without a Session: its own variables, a process that prefetches, a log that
stays open, and a save when Slurm sends SIGUSR2 to the tasks, which the test does."""

import atexit
import json
import multiprocessing
import os
import signal
import sys
import time

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from ordinary_parts import RANK, path, write, write_weights

SIGNAL_STEP = 5
preempted = {"flag": False}


def prefetch(queue, stop):
    draw = np.random.default_rng([1, RANK])
    while not stop.is_set():
        queue.put(draw.standard_normal((4, 8), dtype=np.float32))


def main():
    os.environ.update(TORCH_NCCL_ASYNC_ERROR_HANDLING="1", MKL_SERVICE_FORCE_INTEL="GNU")
    signal.signal(signal.SIGUSR2, lambda *_: preempted.update(flag=True))
    context = multiprocessing.get_context("fork")
    queue, stop = context.Queue(2), context.Event()
    context.Process(target=prefetch, args=(queue, stop), daemon=True).start()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    metrics = path(f"metrics-{RANK}.jsonl").open("w")
    atexit.register(lambda: metrics.write("end\n"))
    for step in range(1000):
        rows = torch.from_numpy(queue.get())
        (loss := (model(rows) - rows).square().mean()).backward()
        optimizer.step()
        optimizer.zero_grad()
        print(json.dumps({"step": step, "loss": loss.item()}), file=metrics)
        if step == SIGNAL_STEP:
            path(f"../awaits-signal/{os.getpid()}").touch()
            while not preempted["flag"]:
                time.sleep(0.01)
        if preempted["flag"]:
            dcp.save(model.state_dict(), checkpoint_id=path(f"saves/{step}"))
            write_weights("weights", model.parameters())
            write("environment", os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"])
            stop.set()
            sys.exit(0)


if __name__ == "__main__":
    atexit.register(dist.destroy_process_group)
    main()
