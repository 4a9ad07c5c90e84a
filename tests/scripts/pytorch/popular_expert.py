"""Equal batches on three ranks, and a router that sends most tokens to rank 0's expert."""

import time

import torch
import torch.distributed as dist
from torch.distributed._functional_collectives import all_to_all_single

import ftrain

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
sent = [8, 1, 1]
received = [sent[dist.get_rank()]] * 3
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=40)
for _ in session.steps():
    routed = all_to_all_single(torch.randn(10, 8), received, sent, dist.group.WORLD) * 2
    time.sleep(0.02 * len(routed))
    tokens = all_to_all_single(routed, sent, received, dist.group.WORLD) * 2
    model(tokens).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
