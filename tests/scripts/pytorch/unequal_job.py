"""DDP with torch's own optimizer, whose replicas the script makes differ.

Arguments: "plain" or "ftrain", the number of steps, and the kinds, which are trained in turn.
"""

import contextlib
import json
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import ftrain


def train(kind, mode, steps):
    rank = dist.get_rank()
    torch.manual_seed(0)
    layer = nn.Linear(64, 64)
    model = nn.parallel.DistributedDataParallel(layer)
    rate = 0.1 * (1 + rank * (kind == "own_rate"))
    optimizer = torch.optim.SGD(model.parameters(), lr=rate, momentum=0.9)
    if kind == "hook":

        def edit_gradient(*_):
            layer.bias.grad.add_(rank)

        optimizer.register_step_pre_hook(edit_gradient)
    if kind == "declared":
        layer.state_is_replicated = False
    loop = contextlib.nullcontext()
    if mode == "ftrain":
        config = None if "KILL" in os.environ else {"launch": {"run_dir": kind}}
        loop = ftrain.Session(model=model, optimizer=optimizer, total_steps=steps, config=config)
    with loop:
        for step, _ in loop.steps() if mode == "ftrain" else enumerate(range(steps)):
            x = torch.randn(4, 64, generator=torch.Generator().manual_seed(2 * step + rank))
            local = {"local_sgd": step % 4 != 0, "declared": step > 2}.get(kind)
            with model.no_sync() if local else contextlib.nullcontext():
                model(x).sin().mean().backward()
            if kind == "averaged":
                layer.weight.grad.mul_(1 + rank)
            optimizer.step()
            optimizer.zero_grad()
            for parameter in model.parameters() if kind == "averaged" else ():
                dist.all_reduce(parameter.data.div_(2))
            restarted = os.environ.get("TORCHELASTIC_RESTART_COUNT") != "0"
            if "KILL" in os.environ and (step, rank, restarted) == (5, 1, False):
                os.kill(os.getpid(), signal.SIGKILL)
    return [parameter.tolist() for parameter in model.parameters()]


def main(mode, steps, *kinds):
    dist.init_process_group("gloo")
    found = {kind: train(kind, mode, int(steps)) for kind in kinds}
    Path(f"weights{dist.get_rank()}.json").write_text(json.dumps(found))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
