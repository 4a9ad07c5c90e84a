"""A training script for replica groups of several ranks: ``--kind ddp | fsdp | plain``.

Writes a line of JSON for every step to ``<out>-<group>-<rank>.jsonl``; dies as replicas_job.py, by
``--die GROUP:RANK:STEP:PLACE``, or is stopped there by ``--freeze``.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from pacing import Pace

import ftrain


def digest(tensors: Any) -> str:
    hasher = xxhash.xxh3_128()
    for value in tensors:
        local = value.to_local() if hasattr(value, "to_local") else value
        hasher.update(local.detach().contiguous().numpy().tobytes())
    return hasher.hexdigest()


def build(kind: str, width: int) -> torch.nn.Module:
    layers = [torch.nn.Linear(16, width), torch.nn.ReLU(), torch.nn.Linear(width, width)]
    model = torch.nn.Sequential(*layers, torch.nn.ReLU(), torch.nn.Linear(width, 4))
    if kind == "ddp":
        return torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=1)
    if kind == "fsdp":
        from torch.distributed.fsdp import fully_shard

        for layer in model:
            if isinstance(layer, torch.nn.Linear):
                fully_shard(layer)
        fully_shard(model)
    return model


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--kind", default="ddp")
    parser.add_argument("--width", type=int, default=600)
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--pause", type=float, default=0.0)
    parser.add_argument("--samples", type=int, default=4096)
    parser.add_argument("--out", required=True)
    parser.add_argument("--die", action="append", default=[])
    parser.add_argument("--freeze", action="append", default=[])
    parser.add_argument("--groups", type=int, default=0, help="slow down while there are fewer")
    options = parser.parse_args()
    group = json.loads(os.environ["FTRAIN_CONTEXT"])["config"]["fleet"]["group"]
    dist.init_process_group("gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(group)  # groups begin with different weights: the fleet has to see to that
    model = build(options.kind, options.width)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    values = torch.randn(options.samples, 16, generator=torch.Generator().manual_seed(1))
    data = torch.utils.data.TensorDataset(torch.arange(options.samples), values)
    sampler = torch.utils.data.DistributedSampler(data, ranks, rank, seed=3)
    loader = torch.utils.data.DataLoader(data, batch_size=4, sampler=sampler)

    now, pace = 0, Pace(options.pause, options.groups, options.out)

    def at(place: str) -> None:
        text = f"{group}:{rank}:{now}:{place}"
        mark = Path(f"{options.out}-died-{text}")
        if text in options.die + options.freeze and not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL if text in options.die else signal.SIGSTOP)

    parameters = list(model.parameters())
    for number, parameter in enumerate((parameters[-1], parameters[0])):
        parameter.register_post_accumulate_grad_hook(lambda _, place=f"grad{number}": at(place))
    session = ftrain.Session(
        model=model,
        optimizer=optimizer,
        data=loader,
        total_steps=options.steps,
        replicas="sync",
        seed=5,
    )
    optimizer.register_step_pre_hook(lambda *_: at("optimizer"))
    with Path(f"{options.out}-{group}-{rank}.jsonl").open("a", buffering=1) as log:
        for step, (index, inputs) in session.steps():
            now = step
            at("forward")
            loss = model(inputs).square().mean()
            loss.backward()
            gradients = digest(p.grad for p in model.parameters())
            optimizer.step()
            optimizer.zero_grad()
            session.log(loss=loss)
            record = {
                "step": step,
                "at_s": time.monotonic(),
                "pid": os.getpid(),
                "samples": index.tolist(),
                "members": session.replica_groups,
                "gradients": gradients,
                "weights": digest(model.parameters()),
                "moments": digest(v for s in optimizer.state.values() for v in s.values()),
            }
            log.write(json.dumps(record) + "\n")
            at("boundary")
            pace.pause(session.replica_groups)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
