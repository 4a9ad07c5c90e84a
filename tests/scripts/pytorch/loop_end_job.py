"""Leaves its loop after an update: ``loop_end_job.py LAYOUT DEVICE EXIT LIMIT [kill]``.

All ranks get the same data, so their weights are those of the layout "plain", without ftrain.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import ftrain
from ftrain.checkpoint.storage.durable import DurableStore

layout, device, how, limit = *sys.argv[1:4], int(sys.argv[4])
rank = int(os.environ.get("RANK", "0"))
if device == "cuda":
    torch.cuda.set_device(rank % torch.cuda.device_count())
torch.manual_seed(0)
layers = torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 2)
model = trained = torch.nn.Sequential(*layers).to(device)
batches = list(torch.randn(20, 3, 4))
if layout != "plain":
    dist.init_process_group("nccl" if device == "cuda" else "gloo")
if layout == "ddp":
    trained = torch.nn.parallel.DistributedDataParallel(model)
if layout == "fsdp2":
    fully_shard(model, mesh=dist.init_device_mesh(device, (dist.get_world_size(),)))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
if layout == "plain":
    steps = enumerate(batches * 10)
else:
    objects = {"model": trained, "optimizer": optimizer, "scheduler": scheduler}
    session = ftrain.Session(**objects, data=batches, total_steps=200)
    steps = session.steps()
if how == "uneven":  # the ranks need no collective
    limit += rank


def report():
    weights = [getattr(one, "full_tensor", one.detach)().tolist() for one in model.parameters()]
    Path(f"weights{rank}").write_text(repr(weights))


def report_and_exit():
    report()
    sys.exit(0)


try:
    for step, batch in steps:
        trained(batch.to(device)).square().mean().backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        with open(f"trained{rank}", "a") as file:
            print(step, file=file)
        if step + 1 >= limit:
            if how == "exit":
                report_and_exit()
            if "kill" in sys.argv:
                session.save()
            break
    torch.rand(1)
    while "kill" in sys.argv and not DurableStore(Path("run/checkpoints")).versions():
        time.sleep(0.05)  # the request is served while the script runs on
    if dist.is_initialized() and how != "uneven":
        dist.barrier()
    if "kill" in sys.argv and rank == 1 and not ftrain.attempt().restarts:
        os.kill(os.getpid(), signal.SIGKILL)
    report()
finally:
    if dist.is_initialized():
        dist.destroy_process_group()
