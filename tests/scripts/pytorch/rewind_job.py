"""A job whose loss can spike, with its options in options.json.

``nan``: steps at which rank 1's batch is NaN.  ``harmful``: steps whose batch is so large that the
weights jump.  Rank 0 waits at step ``hold`` while the file "hold" exists.
"""

import json
import math
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

STEPS, BATCH, RANKS = 280, 16, 2


def make():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4)
    return model, torch.optim.SGD(model.parameters(), 0.01)


def batches(rank):
    return torch.randn(STEPS, 2, BATCH, 4, generator=torch.Generator().manual_seed(rank))


def loss_of(model, batch, harmful=False):
    return (model(batch[0]) - batch[1] - 5000 * harmful).square().mean()


def flat(model):
    return torch.cat([one.detach().flatten() for one in model.parameters()]).tolist()


def plain(skipped):
    """The final weights, from PyTorch alone in one process."""
    model, optimizer = make()
    parameters = list(model.parameters())
    for step, both in enumerate(zip(*map(batches, range(RANKS)), strict=True)):
        if step in skipped:
            continue
        own = [torch.autograd.grad(loss_of(model, batch), parameters) for batch in both]
        for parameter, one, other in zip(parameters, *own, strict=True):
            parameter.grad = one / 2 + other / 2
        optimizer.step()
    return flat(model)


def main():
    import ftrain

    options = json.loads(Path("options.json").read_text())
    dist.init_process_group("gloo")
    rank, (model, optimizer) = dist.get_rank(), make()
    model = torch.nn.parallel.DistributedDataParallel(model)
    loader = torch.utils.data.DataLoader(batches(rank), batch_size=None)
    session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=STEPS)
    for step, batch in session.steps():
        while not rank and step == options.get("hold") and os.path.exists("hold"):
            Path("held").write_text(str(os.getpid()))
            time.sleep(0.05)
        if step < 100 and not any(Path("run/checkpoints").glob("*/[0-9]*.json")):
            time.sleep(0.1)  # steps as slow as a real job's, until the first checkpoint
        batch = batch * math.nan if rank and step in options.get("nan", ()) else batch
        loss_of(model, batch, step in options.get("harmful", ())).backward()
        optimizer.step()
        optimizer.zero_grad()
    with open(f"weights.{rank}.jsonl", "a") as file:
        file.write(json.dumps({"weights": flat(model)}) + "\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
