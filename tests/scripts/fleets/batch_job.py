"""Replica groups that make steps of a fixed number of samples: ``--policy``, ``--accumulate``.

Plain SGD on samples in order, so that whoever has the samples knows the weights; by DDP and a
GradScaler, which have ideas of their own of gradients that do not count.  ``--die
GROUP:BODY`` kills a group in its so manieth pass through the loop, once.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import time
from pathlib import Path

import torch

import ftrain

RATE = 0.05


def samples(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(1)
    return torch.randn(count, 8, generator=generator), torch.randn(count, 1, generator=generator)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--policy", required=True)
    parser.add_argument("--accumulate", type=int, required=True)
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--samples", type=int, default=2048)
    parser.add_argument("--out", required=True)
    parser.add_argument("--die", action="append", default=[])
    options = parser.parse_args()
    group = json.loads(os.environ["FTRAIN_CONTEXT"])["config"]["fleet"]["group"]
    torch.manual_seed(7)
    model = torch.nn.Linear(8, 1)
    torch.distributed.init_process_group("gloo")
    spread = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    inputs, targets = samples(options.samples)
    data = torch.utils.data.TensorDataset(torch.arange(options.samples), inputs, targets)
    loader = torch.utils.data.DataLoader(data, batch_size=4)
    session = ftrain.Session(
        model=spread,
        scaler=scaler,
        optimizer=optimizer,
        data=loader,
        total_steps=options.steps,
        replicas="sync",
        accumulate=options.accumulate,
        batch_policy=options.policy,
    )
    bodies = 0
    with Path(f"{options.out}-{group}.jsonl").open("a", buffering=1) as log:
        for step, (index, x, y) in session.steps():
            bodies += 1
            mark = Path(f"{options.out}-died-{group}:{bodies}")
            if f"{group}:{bodies}" in options.die and not mark.exists():
                mark.touch()
                os.kill(os.getpid(), signal.SIGKILL)
            loss = (spread(x) - y).square().mean()
            scaler.scale(loss).backward()
            before = model.weight.detach().clone()
            more = session.accumulating
            if not more:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
            record = {
                "step": step,
                "samples": index.tolist(),
                "members": session.replica_groups,
                "stepped": not more,
                "moved": not torch.equal(before, model.weight),
                "weights": [*model.weight.flatten().tolist(), *model.bias.tolist()],
            }
            log.write(json.dumps(record) + "\n")
            time.sleep(0.02)


if __name__ == "__main__":
    main()
