"""A DDP script for replica groups: ``site_job.py FOLDER sync|diloco STEPS``.

Before each step and at the end, each rank appends a line to ``log-<group>-<rank>.jsonl``. Rank 0
keeps its weights and gradients in ``tensors/``. Steps are slow until the file ``go`` exists.
"""

import hashlib
import json
import os
import sys
import time
from collections import OrderedDict
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import ftrain

INPUTS = torch.randn(16384, 16, generator=torch.Generator().manual_seed(1))
RATE = 0.05
PAUSE_S = 0.1


def build(seed):
    torch.manual_seed(seed)
    layers = OrderedDict(first_layer=nn.Linear(16, 96), first_tanh=nn.Tanh())
    layers.update(middle_layer=nn.Linear(96, 96), middle_tanh=nn.Tanh())
    layers.update(last_layer=nn.Linear(96, 16))
    return nn.Sequential(layers)


def loss_of(model, samples):
    inputs = INPUTS[samples]
    return (model(inputs) - inputs.roll(1, 1).sin()).square().mean()


def flat(tensors):
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


def train(folder, replicas, steps):
    group = json.loads(os.environ["FTRAIN_CONTEXT"])["config"]["fleet"]["group"]
    rank = dist.get_rank()
    # The groups begin with different weights, so the state has to cross the link.
    model = nn.parallel.DistributedDataParallel(build(group))
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    data = range(len(INPUTS))
    loader = DataLoader(data, 4, sampler=DistributedSampler(data))
    session = ftrain.Session(
        model=model, optimizer=optimizer, data=loader, total_steps=steps, replicas=replicas
    )

    def keep(kind, step, values):
        if rank == 0:
            partial = folder / f"partial-{group}"
            partial.write_bytes(values.numpy().tobytes())
            partial.replace(folder / "tensors" / f"{kind}-{group}-{step}")

    def log(step, samples):
        weights = flat(model.parameters())
        keep("weights", step, weights)
        row = {"step": step, "pid": os.getpid(), "groups": session.replica_groups}
        row |= {"samples": samples, "weights": hashlib.sha1(weights.numpy()).hexdigest()}
        with (folder / f"log-{group}-{rank}.jsonl").open("a") as file:
            file.write(json.dumps(row) + "\n")

    for step, samples in session.steps():
        log(step, samples.tolist())
        loss_of(model, samples).backward()
        if gradients := [one.grad for one in model.parameters() if one.grad is not None]:
            keep("gradients", step, flat(gradients))
        optimizer.step()
        optimizer.zero_grad()
        if not (folder / "go").exists():
            # Ever slower in the second half, so that the run does not end before the test's faults.
            time.sleep(PAUSE_S * max(1, steps / 2 / (steps - step)) ** 2)
    log(steps, [])


if __name__ == "__main__":
    dist.init_process_group("gloo")
    train(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
    dist.destroy_process_group()
