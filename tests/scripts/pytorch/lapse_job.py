"""While the file ``broken`` exists, the last rank silently takes no snapshots.

That stands for a bug which neither a reconnection nor a new snapshot manager cures.
Arguments: the device and the number of steps. The result must be that of plain PyTorch.
"""

import os
import sys
import time

import torch
import torch.distributed as dist

import ftrain
from ftrain.checkpoint.capture.engine import CaptureEngine

device, steps = sys.argv[1], int(sys.argv[2])
dist.init_process_group("gloo")
start = CaptureEngine.start
if dist.get_rank() == dist.get_world_size() - 1:
    CaptureEngine.start = lambda *a, **k: os.path.exists("broken") or start(*a, **k)


def build():
    torch.manual_seed(dist.get_rank())  # state that differs between nodes gets parity
    model = torch.nn.Linear(8, 8).to(device)
    return model, torch.optim.AdamW(model.parameters())


def train(step, model, optimizer):
    (model(torch.randn(2, 8).to(device)) - torch.randn(8).to(device)).square().mean().backward()
    if step % 2:
        optimizer.step()
        optimizer.zero_grad()


model, optimizer = build()
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=steps)
for step, _ in session.steps():
    time.sleep(0 if step % 2 else 0.1)  # so orders arrive between an update and the next boundary
    dist.barrier()
    train(step, model, optimizer)
session.close()

plain = build()
for step in range(steps):
    train(step, *plain)
print("equal:", torch.equal(plain[0].weight, model.weight))
