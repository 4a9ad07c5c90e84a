"""Trains with DDP and FSDP2 at once, and signals its own processes where options.json says.

Without ``faults`` it is plain PyTorch, the reference.
"""

import gc
import hashlib
import importlib
import json
import logging
import math
import os
import re
import signal
import sys
import time
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path

import torch
import torch._dynamo
import torch.distributed as dist
from survivors_module import RANK, Middle
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

OPTIONS = json.loads(Path("options.json").read_text())
STEPS, BATCHES = OPTIONS["steps"], 10
GPU = OPTIONS.get("backend", "gloo") != "gloo"
BUCKET_MB = None if OPTIONS.get("compiled") else 1e-4  # the compiler refuses small ones
DEVICE = torch.device("cuda", RANK % torch.cuda.device_count()) if GPU else torch.device("cpu")


def record(what, **values):
    with open(f"rank{RANK}.jsonl", "a") as file:
        file.write(json.dumps({"what": what, "pid": os.getpid(), **values}) + "\n")


def network():
    layers = nn.Linear(4, 8), nn.Dropout(), Middle(8, 8), nn.Linear(8, 1)
    made = nn.Sequential(*layers).to(DEVICE)
    if OPTIONS.get("compiled"):
        made[2].compile(backend="aot_eager")
    return made


def update(step, batch):
    due = (step + 1) % OPTIONS.get("accumulate", 1) == 0
    models["fsdp"].set_requires_gradient_sync(due)
    for name, model in models.items():
        with nullcontext() if due else models["ddp"].no_sync():
            loss = model(batch[0].to(DEVICE)).square().mean() * scale
            disturb(step, name)
            loss.backward()
        if due:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizers[name].step()
            optimizers[name].zero_grad()
    if due:
        scheduler.step()
    dist.all_reduce(loss := loss.detach(), group=second_group)
    return loss


def once(name):
    """True the first time, also across processes."""
    done = Path(f"fault-{name}")
    return not done.exists() and not done.touch()


def wait_until_running():
    """The coordinator falls back to a restart until it knows that every rank has stepped."""
    while re.findall(r'"phase":"(\w+)"', Path("run/events.jsonl").read_text())[-1] != "running":
        time.sleep(0.005)


def graphs():
    return torch._dynamo.utils.counters["stats"]["unique_graphs"]


def wait_for_a_spare():
    """Until one is warm, or has said why not."""
    with session.phase("warm-up"), ftrain.allow_idle():
        while True:
            warm = set()
            for event in map(json.loads, Path("run/events.jsonl").read_text().split("\n")[:-1]):
                if event["kind"] == "spare_warm":
                    warm.add(event["data"]["node"])
                elif event["kind"] == "formation":
                    warm -= {place["node"] for place in event["formation"]["places"]}
                elif "can't warm up" in event.get("text", ""):
                    return
            if warm:
                return
            time.sleep(0.1)


def wait_for_the_move(step):
    """A drained node has to train on to a snapshot first."""
    from ftrain.comms.environment import launch_context

    if step % math.lcm(launch_context().config.snapshot.fixed_steps, OPTIONS.get("accumulate", 1)):
        return
    with session.phase("drain"), ftrain.allow_idle():
        while not session._lifecycle.rollback.pending:
            time.sleep(0.01)


def disturb(step, name):
    if Path(f"drained-{os.getpid()}").exists():
        wait_for_the_move(step)
    fault = OPTIONS.get("faults", {}).get(str(step), {})
    if fault.get("peers_time_out") and fault["in"] == name and once(f"{step}-{RANK}"):
        from ftrain.runtime.base.process_group import replacements

        for group in replacements.values():  # before ftrain notices the fault
            group.set_timeout(timedelta(seconds=1))
    if fault.get("rank") != RANK or fault.get("in", "ddp") != name or not once(step):
        return
    wait_until_running()
    if fault.get("warm"):
        wait_for_a_spare()
    if fault.get("again"):
        Path("kill-the-next-set-up").touch()
    if fault["kind"] == "raise":
        raise OSError("a passing error")
    if fault["kind"] == "drain":
        os.kill(os.getppid(), signal.SIGTERM)
        Path(f"drained-{os.getpid()}").touch()
        wait_for_the_move(step)
    elif fault["kind"] == "node":
        os.kill(os.getppid(), signal.SIGKILL)
        time.sleep(300)
    else:
        os.kill(os.getpid(), getattr(signal, fault["kind"]))


def report_a_slower_cold_start(extra_s):
    """A killed rank moves to a warm spare only if a new process would take longer."""
    from ftrain.launch.worker import agent_link, warm_up

    warm_up.RankWarm = lambda cold_s, *others: agent_link.RankWarm(cold_s + extra_s, *others)


def resources():
    gc.collect()
    rss_bytes = int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    counts = {kind: len(os.listdir(f"/proc/self/{kind}")) for kind in ("task", "fd")}
    return counts | {"rss_bytes": rss_bytes}


def train():
    for step, batch in session.steps():
        loss = update(step, batch).item()
        session.log(loss=loss)
        if step in OPTIONS.get("saves", ()):
            torch.save(loss, f"loss-{step}-{RANK}.pt")
        record("discarded" if session.discarding else "loss", step=step, loss=loss)
        record("traced", graphs=graphs() - earlier_graphs)
        if step in OPTIONS.get("measured", ()):
            record("resources", **resources())


print("process", os.getpid())
logging.getLogger("job").info("rank %d sets up", RANK)
earlier_graphs = graphs()
if GPU:
    torch.cuda.set_device(DEVICE)
dist.init_process_group(OPTIONS.get("backend", "gloo"), device_id=DEVICE if GPU else None)
world = dist.get_world_size()
second_group = dist.new_group()
if OPTIONS.get("mesh"):  # whose groups torch would split from the default one
    init_device_mesh(DEVICE.type, (1, world))
torch.manual_seed(RANK)  # so DDP's constructor changes the weights
models = {"ddp": DistributedDataParallel(network(), bucket_cap_mb=BUCKET_MB)}
frozen_sum = sum(p.sum().item() for p in models["ddp"].parameters())  # which no restore corrects
torch.manual_seed(0)
models["fsdp"] = fully_shard(network(), mesh=init_device_mesh(DEVICE.type, (world,)))
optimizers = {name: torch.optim.AdamW(model.parameters(), 0.01) for name, model in models.items()}
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizers["ddp"], 0.99)
shared, pids = [1.5 if RANK == 0 else None], [None] * world
dist.broadcast_object_list(shared)
dist.all_gather_object(pids, f"{os.getpid():010}")
dist.barrier()
scale = shared[0] + frozen_sum / 100
if library := OPTIONS.get("library"):
    sys.path.append(library)
    scale += importlib.import_module("stores_rank").RANK
if OPTIONS.get("hides_rank"):  # in a library that never asks for it
    scale += vars(math).setdefault("rank", RANK)
dataset = TensorDataset(torch.randn(2 * BATCHES * world, 4))
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, 2, sampler=sampler)
torch.manual_seed(1 + RANK)
record("set up")

if "faults" not in OPTIONS:
    for step in range(STEPS):
        if step % BATCHES == 0:
            sampler.set_epoch(step // BATCHES)
            batches = iter(loader)
        record("loss", step=step, loss=update(step, next(batches)).item())
else:
    import ftrain

    if extra_s := OPTIONS.get("extra_cold_s"):
        report_a_slower_cold_start(extra_s)
    if Path("kill-the-next-set-up").exists() and once("set-up"):
        os.kill(os.getpid(), signal.SIGKILL)
    session = ftrain.Session(
        model=models, optimizer=optimizers, scheduler=scheduler, data=loader, total_steps=STEPS
    )
    ftrain.keep(lambda: STEPS)
    for epoch in session.epochs() if OPTIONS.get("epochs") else [0]:
        sampler.set_epoch(epoch)
        dist.all_reduce(torch.ones(1, device=DEVICE))
        train()

dist.all_reduce(torch.ones(1, device=DEVICE), group=dist.new_group())  # needs the store
parameters = [getattr(p, "_local_tensor", p) for m in models.values() for p in m.parameters()]
weights = b"".join(one.detach().cpu().numpy().tobytes() for one in parameters)
record("done", result=hashlib.sha256(weights).hexdigest())
dist.destroy_process_group()
