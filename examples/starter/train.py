"""A small language model that survives failures. Replace the model and the data with your own.

ftrain launch --config-name ftrain.yaml train.py
"""

import argparse
import os
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import ftrain

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--lr", type=float, default=0.01)
parser.add_argument("--seed", type=int, default=0)
args = parser.parse_args()

# One GPU per rank if there are enough, else the CPU.
on_gpu = torch.cuda.device_count() >= int(os.environ.get("LOCAL_WORLD_SIZE", 1))
device = torch.device(f"cuda:{os.environ.get('LOCAL_RANK', 0)}" if on_gpu else "cpu")
if on_gpu:
    torch.cuda.set_device(device)
distributed = "RANK" in os.environ  # not under plain python
if distributed:
    dist.init_process_group("nccl" if on_gpu else "gloo")
rank, world_size = (dist.get_rank(), dist.get_world_size()) if distributed else (0, 1)
torch.manual_seed(args.seed)

# Each sample is eight bytes of Python's manual, and the byte that follows them.
text = topics["execmodel"].encode()
dataset = torch.tensor(list(text)).unfold(0, 9, 1)
sampler = DistributedSampler(dataset, world_size, rank, seed=args.seed)
loader = DataLoader(dataset, batch_size=64, sampler=sampler)

model = nn.Sequential(
    nn.Embedding(256, 16), nn.Flatten(), nn.Linear(128, 128), nn.GELU(), nn.Linear(128, 256)
).to(device)
if distributed:
    model = DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.995)

# The Session gets everything that has training state, and restores it after a failure.
session = ftrain.Session(
    model=model, optimizer=optimizer, scheduler=scheduler, data=loader, total_steps=args.steps
)
for epoch in session.epochs():
    sampler.set_epoch(epoch)
    for step, batch in session.steps():  # resumes at the right step and batch
        tokens = batch.to(device)
        loss = nn.functional.cross_entropy(model(tokens[:, :-1]), tokens[:, -1])
        loss.backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        session.log(loss=loss)
        if rank == 0 and (step == 0 or (step + 1) % 10 == 0):
            print(f"step {step + 1}: training loss {loss.item():.4f}")

if distributed:
    dist.destroy_process_group()
