"""FSDP2 with or without tensor parallelism, seeded by data-parallel rank as torch's docs advise.

``seeded_job.py DEVICE TENSOR_PARALLEL STEPS``.  Each rank logs what it draws in each step.  While
the file ``slow-N`` exists, steps on N ranks are slow, and the loop ends once ``enough`` exists.
"""

import json
import os
import random
import sys
import time
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader, WeightedRandomSampler

import ftrain

DEVICE, TENSOR_PARALLEL, STEPS = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
RANK, WORLD_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
SAMPLES = 1000


def main():
    if DEVICE == "cuda":
        torch.cuda.set_device(RANK % torch.cuda.device_count())
    shape = WORLD_SIZE // TENSOR_PARALLEL, TENSOR_PARALLEL
    mesh = init_device_mesh(DEVICE, shape, mesh_dim_names=("dp", "tp"))
    group = mesh["dp"].get_local_rank()
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Linear(16, 8), nn.Dropout(), nn.Linear(8, 1))
    model.to(DEVICE)
    if TENSOR_PARALLEL > 1:
        parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "1": RowwiseParallel()})
    fully_shard(model, mesh=mesh["dp"])
    masks = []
    model[2].register_forward_hook(lambda _, __, out: masks.append((out != 0).flatten().tolist()))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, foreach=False)

    random.seed(0)  # on all ranks
    np.random.seed(RANK)
    own = torch.Generator().manual_seed(group)
    sampler = WeightedRandomSampler(torch.ones(SAMPLES), 4 * 10, generator=own)
    loader = DataLoader(range(SAMPLES), 4, sampler=sampler)
    noise = np.random.default_rng(group)
    ftrain.keep(lambda: noise)
    session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=STEPS)
    torch.manual_seed(1 + group)
    for step, samples in session.steps():
        inputs = torch.randn(4, 8)
        model(inputs.to(DEVICE)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if "drift" in sys.argv and WORLD_SIZE == 4 and RANK == 3:
            torch.rand(1)
        row = {
            "step": step,
            "world": WORLD_SIZE,
            "tensor_parallel": TENSOR_PARALLEL,
            "by_group": [inputs.tolist(), masks.pop(), samples.tolist(), noise.random()],
            "by_rank": np.random.random(),
            "by_all": random.random(),
        }
        with open(f"drawn-{RANK}.jsonl", "a") as file:
            print(json.dumps(row), file=file)
        time.sleep(0.2 * Path(f"slow-{WORLD_SIZE}").exists())
        enough = torch.tensor(int(Path("enough").exists()), device=DEVICE)
        dist.all_reduce(enough)
        if enough:
            break


main()
dist.destroy_process_group()
