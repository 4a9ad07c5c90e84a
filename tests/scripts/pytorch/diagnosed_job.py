"""A DDP script with planted bugs, for the tests of diagnosis.  Its arithmetic is exact."""

import torch

from ftrain.comms.monitoring.events import read_events

WIDTH = 40_000
SOURCE = f"""
import json, os, sys, time
from pathlib import Path
import torch, torch.distributed as dist, ftrain

settings = json.loads(Path(__file__).with_name("settings.json").read_text())
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
first_attempt = [step for step in settings["bugs"] if not Path(f"bug-{{step}}-{{rank}}").exists()]

def deadlock():
    dist.recv(torch.ones(1), (rank + 1) % world)

def spin(work):
    while not work.is_completed():
        sum(range(10_000))

def mismatch_while_spinning():
    one = torch.ones(4)
    spin(dist.broadcast(one, 0, async_op=True) if rank else dist.all_reduce(one, async_op=True))

def mismatch_in_an_evaluation():
    with session.phase("evaluate"):
        dist.broadcast(torch.ones(4), 0) if rank else dist.barrier()

def skip():
    return rank == 1

def evaluation():
    until = time.monotonic() + 3.5
    while rank == 0 and time.monotonic() < until:
        sum(range(10_000))
        time.sleep(0.001)

layer = torch.nn.Linear({WIDTH}, 1, bias=False)
torch.nn.init.ones_(layer.weight)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=settings["steps"])
for step, _ in session.steps():
    if "steps_after_restart" in settings and ftrain.attempt().restarts:
        if not settings["steps_after_restart"]:
            break
        settings["steps_after_restart"] -= 1
    if str(step) in first_attempt:
        Path(f"bug-{{step}}-{{rank}}").touch()
        if globals()[settings["bugs"][str(step)]]():
            continue
    time.sleep(0.04)
    if settings.get("spin"):
        spin(dist.all_reduce(torch.ones(1), async_op=True))
    model(torch.full(({WIDTH},), float((step + 1) * (rank + 1)))).backward()
    optimizer.step()
    optimizer.zero_grad()
torch.save(layer.weight.detach(), f"weight-{{rank}}.pt")
"""


def undisturbed_weight(steps, world):
    """By plain PyTorch in one process."""
    layer = torch.nn.Linear(WIDTH, 1, bias=False)
    torch.nn.init.ones_(layer.weight)
    optimizer = torch.optim.SGD(layer.parameters(), lr=1.0)
    for step in range(steps):
        rows = [torch.full((WIDTH,), float((step + 1) * (rank + 1))) for rank in range(world)]
        layer(torch.stack(rows)).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return layer.weight.detach()


def events(run_dir, kind):
    return [event for event in read_events(run_dir / "events.jsonl") if event["kind"] == kind]
