"""Writes to parameters and optimizer state outside optimizer.step(), and stores their digest.

Arguments: "plain" or "ftrain", the device, the number of steps, and the steps in which a rank dies
between its writes and its update. On the CPU the optimizer is the real schedule-free one.
"""

import hashlib
import os
import signal
import sys
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import ftrain

mode, device, steps, *kills = sys.argv[1:]
rank, ranks = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
torch.manual_seed(0)
width = 512 if device == "cpu" else 96
layers = model = nn.Sequential(nn.Linear(width, width), nn.Tanh(), nn.Linear(width, width))
model.to(device)
if ranks > 1:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(layers)
if device == "cpu":
    from schedulefree import AdamWScheduleFree

    optimizer = AdamWScheduleFree(model.parameters(), lr=1e-3)
    alias, late_copies = layers[2].weight.detach().numpy(), nullcontext
    train, evaluate = optimizer.train, optimizer.eval
else:
    from gpu_controls import slow_side_streams, wait_for_fingerprints

    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    alias, late_copies = layers[2].weight.data, lambda: slow_side_streams(0.1)
    train = evaluate = lambda: None

loop = enumerate(range(int(steps)))
if mode == "ftrain":
    loop = ftrain.Session(model=model, optimizer=optimizer, total_steps=int(steps)).steps()
with late_copies():
    for step, _ in loop:
        train()
        if step >= 5:
            alias[step] *= 0.5
        if step >= 8:
            optimizer.state[layers[0].weight]["exp_avg_sq"].data[step] *= 2
        generator = torch.Generator().manual_seed(ranks * step + rank)
        x = torch.randn(4, width, generator=generator).to(device)
        (model(x) - x).square().mean().backward()
        marker = Path(f"killed{step}")
        if str(step) in kills and rank == kills.index(str(step)) % ranks and not marker.exists():
            marker.touch()
            if device == "cuda":
                wait_for_fingerprints()
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.step()
        optimizer.zero_grad()
        if step % 3 == 2:
            evaluate()

state = [one for values in optimizer.state.values() for one in values.values()]
raw = (one.detach().cpu().numpy().tobytes() for one in (*model.parameters(), *state))
Path(f"digest{rank}").write_text(hashlib.sha256(b"".join(raw)).hexdigest())
if ranks > 1:
    dist.destroy_process_group()
