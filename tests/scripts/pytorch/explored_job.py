"""A small DDP job that trains until it is stopped; ``--restore-s`` makes each restore slow."""

import argparse
import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import ftrain


class Stream:
    """A data source that seeks to its position when it is restored."""

    def __init__(self, seek_s):
        self.seek_s = seek_s
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        time.sleep(self.seek_s)
        self.position = state["position"]


parser = argparse.ArgumentParser()
parser.add_argument("--restore-s", type=float, default=0.0)
parser.add_argument("--title")
arguments = parser.parse_args()
dist.init_process_group("gloo")
model = DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.AdamW(model.parameters())
stream = Stream(arguments.restore_s)
session = ftrain.Session(model=model, optimizer=optimizer, stream=stream, total_steps=1_000_000)
for _ in session.steps():
    model(torch.randn(4, 64)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    stream.position += 4
    time.sleep(0.05)
dist.destroy_process_group()
