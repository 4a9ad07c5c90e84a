"""A byte-level language model under DeepSpeed ZeRO, protected by a Session.

ftrain launch --nproc-per-node 2 faults=kill_rank faults.at_step=50 examples/deepspeed_zero.py
"""

import argparse
from pathlib import Path

import deepspeed
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import ftrain
import ftrain.deepspeed

CONTEXT, BATCH = 8, 64

parser = argparse.ArgumentParser()
parser.add_argument("--stage", type=int, default=3)
parser.add_argument("--steps", type=int, default=200, help="micro-batches")
parser.add_argument("--local_rank", type=int, help="passed by DeepSpeed's launcher")
arguments = parser.parse_args()

ftrain.deepspeed.use()  # optional; on CPU it avoids minutes of compiling
deepspeed.init_distributed("nccl" if torch.cuda.is_available() else "gloo")
torch.manual_seed(0)

text = torch.tensor(list(Path(argparse.__file__).read_bytes()))
windows = text.unfold(0, CONTEXT + 1, 1)
loader = DataLoader(windows, BATCH, sampler=DistributedSampler(windows), drop_last=True)
model = nn.Sequential(
    nn.Embedding(256, 16),
    nn.Flatten(),
    nn.Linear(16 * CONTEXT, 128),
    nn.GELU(),
    nn.Linear(128, 256),
)
engine, optimizer, _, _ = deepspeed.initialize(
    model=model,
    optimizer=torch.optim.AdamW(model.parameters(), lr=3e-3),
    config={
        "train_micro_batch_size_per_gpu": BATCH,
        "gradient_accumulation_steps": 2,
        "bf16": {"enabled": True},
        "zero_optimization": {"stage": arguments.stage, "reduce_bucket_size": 100_000},
    },
)

session = ftrain.Session(
    model=engine, optimizer=optimizer, data=loader, total_steps=arguments.steps
)
for _, batch in session.steps():
    batch = batch.to(engine.device)
    loss = nn.functional.cross_entropy(engine(batch[:, :-1]).float(), batch[:, -1])
    engine.backward(loss)
    engine.step()
    session.log(loss=loss)
torch.distributed.destroy_process_group()
