"""Trains with DDP, FSDP2 and ZeRO at once, and damages its state where options.json says.

Without ``faults`` it is plain PyTorch, the reference.
"""

import hashlib
import json
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

OPTIONS = json.loads(Path("options.json").read_text())
RANK, EPOCHS, BATCHES = int(os.environ["RANK"]), 3, 6
DEVICE = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if OPTIONS.get("gpu") else "cpu"


def record(what, **values):
    with open(f"rank{RANK}.jsonl", "a") as file:
        file.write(json.dumps({"what": what, "pid": os.getpid(), **values}) + "\n")


def network():
    return nn.Sequential(nn.Linear(4, 8), nn.Dropout(), nn.Linear(8, 8), nn.Linear(8, 1)).to(DEVICE)


def update(batch):
    for name, model in models.items():
        model(batch[0].to(DEVICE)).square().mean().backward()
        optimizers[name].step()
        optimizers[name].zero_grad()
    scheduler.step()
    sums.append(batch[0].sum().item())
    total.add_(batch[0].sum())
    with torch.no_grad():  # leaves FSDP2's root unsharded
        models["fsdp"](batch[0].to(DEVICE))


def parameters():
    found = [
        p for one in optimizers.values() for group in one.param_groups for p in group["params"]
    ]
    return [getattr(p, "_local_tensor", p).detach() for p in found]


def disturb(step):
    """Each fault happens once, also across restarts."""
    from ftrain.comms.errors import NumericsError
    from ftrain.runtime.base.rank_process import launcher

    fault, done = OPTIONS["faults"].get(str(step)), Path(f"fault-{step}-{RANK}")
    if fault is None or done.exists():
        return False
    done.touch()
    if then := fault.get("then"):
        park = launcher().park
        launcher().park = lambda earliest: disturbed_park(then, lambda: park(earliest))
    if RANK in fault["ranks"]:
        for parameter in parameters():
            parameter.add_(1.0)
        session._lifecycle.guard.roll_back(
            NumericsError("the state is damaged", "non_finite", step)
        )
    return then == "break"


def disturbed_park(then, park):
    if then == "wait for a kill":
        record("parking")
        while RANK:  # so rank 0 stays parked
            time.sleep(0.01)
    environment = park()
    if then == "die" and RANK:
        os.kill(os.getpid(), signal.SIGKILL)
    if then == "fail":
        scheduler.load_state_dict = None
    return environment


def train():
    for step, batch in session.steps():
        print(f"rank {RANK} trains step {step}")
        update(batch)
        if disturb(step):
            break


if OPTIONS.get("gpu"):
    torch.cuda.set_device(DEVICE)
dist.init_process_group("nccl" if OPTIONS.get("gpu") else "gloo")
time.sleep(OPTIONS.get("setup_s", 0))
torch.manual_seed(0)
world = dist.get_world_size()
models = {
    "ddp": DistributedDataParallel(network(), bucket_cap_mb=1e-4),
    "fsdp": fully_shard(network(), mesh=init_device_mesh(torch.device(DEVICE).type, (world,))),
    "zero": DistributedDataParallel(network()),
}
optimizers = {name: torch.optim.AdamW(models[name].parameters(), 0.01) for name in ("ddp", "fsdp")}
optimizers["zero"] = ZeroRedundancyOptimizer(models["zero"].parameters(), torch.optim.Adam, lr=0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizers["ddp"], 0.9)
dataset = TensorDataset(torch.randn(2 * BATCHES * world, 4))
sampler, workers = DistributedSampler(dataset), OPTIONS.get("workers", 0)
loader = DataLoader(
    dataset,
    2,
    sampler=sampler,
    num_workers=workers,
    persistent_workers=workers > 0,
    multiprocessing_context="fork" if workers else None,
)
torch.manual_seed(1 + RANK)
record("set up")

if "faults" not in OPTIONS:
    sums, total = [], torch.zeros(())
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch + OPTIONS["epochs"] * 100)
        for batch in loader:
            update(batch)
else:
    import ftrain

    session = ftrain.Session(
        model=models,
        optimizer=optimizers,
        scheduler=scheduler,
        data=loader,
        total_steps=EPOCHS * BATCHES,
    )
    sums = session.state.setdefault("sums", [])
    total = session.state.setdefault("total", torch.zeros(()))
    if OPTIONS["epochs"]:
        for epoch in session.epochs():
            sampler.set_epoch(epoch + 100)
            train()
    else:
        train()

dist.all_reduce(torch.ones(1, device=DEVICE), group=dist.new_group())  # needs the store
weights = b"".join(one.cpu().numpy().tobytes() for one in parameters())
record("done", result=[hashlib.sha256(weights).hexdigest(), sums, total.item()])
dist.destroy_process_group()
