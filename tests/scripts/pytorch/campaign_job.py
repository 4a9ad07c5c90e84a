"""The job of the fault campaigns. With ``--plain`` it runs under torchrun, without ftrain.

It stops early at the first evaluation from the step in the file ``last_step`` on, so that a test
can keep it training for as long as its faults take.
"""

import argparse
import itertools
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--plain", action="store_true")
parser.add_argument("--steps", type=int, default=10**6)
parser.add_argument("--evaluate-every", type=int, required=True)
parser.add_argument("--fsdp", type=int, default=0)
parser.add_argument("--update-steps", type=int, default=1)
parser.add_argument("--global-batches", type=int, default=0, help="of an elastic job's step")
parser.add_argument("--poison", type=int, default=-1, help="the step with a NaN batch")
parser.add_argument("--workers", type=int, default=0)
parser.add_argument("--step-s", type=float, default=0.07)
args = parser.parse_args()

dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
step_batches = args.global_batches // world or 1
if args.global_batches:  # the world size then changes nothing but the last bits
    torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
inputs = torch.randn(288, 16)
targets = inputs @ torch.randn(16, 4) * 0.1 + 0.3 * torch.randn(288, 4)
dropout = nn.Dropout(0.0 if args.global_batches else 0.1)
net = nn.Sequential(nn.Linear(16, 32), nn.GELU(), dropout, nn.Linear(32, 4))
model = fully_shard(net) if args.fsdp else nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
data = TensorDataset(inputs, targets)
sampler = DistributedSampler(data, seed=1)
workers = {"num_workers": args.workers, "multiprocessing_context": "fork"} if args.workers else {}
loader = DataLoader(data, batch_size=4, sampler=sampler, **workers)
torch.manual_seed(100 + rank)


def backward(x, y, batches):
    loss = nn.functional.mse_loss(model(x), y)
    (loss / batches / args.update_steps).backward()
    return loss


def update(step):
    if (step + 1) % args.update_steps == 0:
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()


def save_weights(step):
    weights = [(p.full_tensor() if args.fsdp else p).detach() for p in net.parameters()]
    if rank == 0:
        partial = Path(f"partial-{os.getpid()}")
        partial.write_text(str(torch.cat([one.flatten() for one in weights]).tolist()))
        partial.replace(f"weights-{step}.json")


def stops_early(step):
    path = Path("last_step")
    votes = torch.tensor(int(path.exists() and step >= int(path.read_text())))
    dist.all_reduce(votes)
    return bool(votes)


def all_batches():
    for epoch in itertools.count():
        sampler.set_epoch(epoch)
        yield from loader


def train_plainly():
    batches = all_batches()
    for step in range(args.steps):
        drawn = list(itertools.islice(batches, step_batches))
        if step // args.update_steps != args.poison // args.update_steps:
            for x, y in drawn:
                backward(x, y, step_batches)
            update(step)
        if (step + 1) % args.evaluate_every == 0:
            save_weights(step + 1)


def train():
    import ftrain

    session = ftrain.Session(
        model=model, optimizer=optimizer, scheduler=scheduler, data=loader, total_steps=args.steps
    )
    for step, (x, y) in session.steps():
        if step % args.evaluate_every == 0 and stops_early(step):
            break
        if step == args.poison and rank == world - 1:
            x = x * float("nan")
        time.sleep(args.step_s / step_batches)
        session.log(loss=backward(x, y, session.accumulate))
        if not session.accumulating:
            update(step)
    time.sleep(0.2)  # a last evaluation
    save_weights(session.step)


if args.plain:
    train_plainly()
else:
    train()
dist.barrier()
dist.destroy_process_group()
