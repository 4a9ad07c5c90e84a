"""A job that loses what ``LOSES`` names, and asks for a stop from the step in ``stop_at``.

They are a variable and a file, so that its launches have the same command and settings.
"""

import copy
import math
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import ftrain


def main(device, weight):
    loses = os.environ["LOSES"].split()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    net, data = torch.nn.Linear(8, 8).to(device), list(torch.randn(64, 4, 8))
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(net.parameters(), 1e-2)
    reference, best, began = copy.deepcopy(net), math.inf, time.time()
    if "best" not in loses:
        ftrain.keep(lambda: best)
    session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=10_000)
    if "reference" in loses:
        reference = copy.deepcopy(net)  # after a restore: the trained model
    for step, batch in session.steps():
        output = model(batch := batch.to(device))
        loss = output.square().mean() + weight * (output - reference(batch)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        session.log(loss=loss, elapsed=time.time() - began)
        if weight > 0 and step == 1 and dist.get_rank() == dist.get_world_size() - 1:
            best = min(best, loss.item())
        if step == 9_999 and loss < best:
            torch.save(net.state_dict(), "best.pt")
        if step >= int(Path("stop_at").read_text()):
            Path("stop").touch()
            time.sleep(0.05)  # leaves time for the signal


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]))
