"""A small replica group of either kind, which logs its steps."""

import argparse
import json
import time
from pathlib import Path

import torch

import ftrain

parser = argparse.ArgumentParser()
parser.add_argument("--out")
parser.add_argument("--replicas")
options = parser.parse_args()

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
session = ftrain.Session(
    model=model, optimizer=optimizer, total_steps=10**6, replicas=options.replicas
)
with Path(f"{options.out}-{session.replica_group}.jsonl").open("a", buffering=1) as log:
    for step, _ in session.steps():
        row = {"step": step, "members": session.replica_groups}
        log.write(json.dumps(row) + "\n")
        (model(torch.randn(8, 4)) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.5 if Path(f"{options.out}-slow").exists() else 0.01)
