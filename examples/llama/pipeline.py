"""Train the LLaMA of train.py as a pipeline, one stage a rank.

::

    ftrain launch --local-nodes 4 examples/llama/pipeline.py --steps 100
    ftrain launch --local-nodes 4 recovery=checkfree faults=kill_node faults.node=2 \\
        --run-dir ftrain-runs/checkfree examples/llama/pipeline.py --steps 100

The first command protects the stages with parity.  The second kills a node, and rebuilds its stage
from the two neighbours.
"""

from __future__ import annotations

import argparse
import dataclasses
import os
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader, DistributedSampler
from train import PRESETS, Llama, Windows, join, read_corpus

import ftrain


def next_byte_loss(logits: Tensor, targets: Tensor) -> Tensor:
    """The mean loss of one micro-batch."""
    return F.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())


def parse_arguments() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--preset", choices=PRESETS, default="0.5m", help="width of the model")
    parser.add_argument("--layers", type=int, help="default: the preset's, rounded up to stages")
    parser.add_argument("--stages", type=int, help="fewer than ranks: stages have replicas")
    parser.add_argument("--schedule", choices=("1f1b", "gpipe"), default="1f1b")
    parser.add_argument("--microbatches", type=int, help="default: twice the number of stages")
    parser.add_argument("--microbatch-size", type=int, default=2, help="windows in each")
    parser.add_argument("--steps", type=int, default=200, help="optimizer steps in all")
    parser.add_argument("--seq", type=int, default=64, help="bytes per window")
    parser.add_argument("--lr", type=float, default=1e-3, help="highest learning rate")
    parser.add_argument("--device", choices=("auto", "cpu", "cuda"), default="auto")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--eval-every", type=int, default=20, help="steps between evaluations")
    cache = Path(tempfile.gettempdir()) / f"llama-corpus-{os.getuid()}"
    parser.add_argument("--cache", type=Path, default=cache, help="where the joined text is kept")
    return parser.parse_args()


def main() -> None:
    """Train, and print the validation loss now and then."""
    args = parse_arguments()
    place = join(args.device)
    torch.manual_seed(args.seed)

    preset, stages = PRESETS[args.preset], args.stages or place.world_size
    layers = args.layers or -(-preset.layers // stages) * stages
    pipeline = ftrain.Pipeline(
        Llama(dataclasses.replace(preset, layers=layers)),
        first="embedding",
        blocks="blocks",
        last=["norm", "head"],
        loss_fn=next_byte_loss,
        stages=stages,
        microbatches=args.microbatches,
        schedule=args.schedule,
        device=place.device,
    )

    # All stages of a replica read the same batches.
    batch_size = pipeline.microbatches * args.microbatch_size
    training = Windows(read_corpus("training", args.cache), args.seq)
    sampler = DistributedSampler(training, pipeline.replicas, pipeline.replica, seed=args.seed)
    loader = DataLoader(training, batch_size, sampler=sampler, drop_last=True)
    windows = Windows(read_corpus("validation", args.cache), args.seq)
    count = 4 * batch_size
    validation = torch.stack([windows[i * len(windows) // count] for i in range(count)])

    optimizer = torch.optim.AdamW(pipeline.parameters(), args.lr, weight_decay=0.1, fused=True)
    warmup = LinearLR(optimizer, start_factor=0.1, total_iters=10)
    session = ftrain.Session(
        model=pipeline, optimizer=optimizer, scheduler=warmup, data=loader, total_steps=args.steps
    )

    def report(step: int) -> None:
        with session.phase("evaluate"):
            loss = pipeline.evaluate(validation[:, :-1], validation[:, 1:])
        if place.rank == 0:
            print(f"step {step}: validation loss {loss:.4f}", flush=True)

    for step, batch in session.steps():
        if step % args.eval_every == 0:
            report(step)
        with torch.autocast(place.device.type, torch.bfloat16, enabled=place.device.type == "cuda"):
            loss = pipeline.step(batch[:, :-1], batch[:, 1:])
        pipeline.clip_grad_norm_(1.0)
        optimizer.step()
        warmup.step()
        optimizer.zero_grad()
        session.log(loss=loss)
    report(args.steps)
    if place.world_size > 1:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
