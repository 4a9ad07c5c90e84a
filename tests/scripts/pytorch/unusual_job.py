"""Runs the behaviours of unusual_behaviours.py, and records what the script sees of each.

    unusual_job.py plain|ftrain cpu|cuda [NAME ...]

Each behaviour runs in the Session's loop. On the CPU it first runs before there is a Session, as in
an unchanged script.
"""

import hashlib
import inspect
import itertools
import json
import os
import sys
import traceback

import torch
import torch.distributed as dist
from unusual_behaviours import BEHAVIOURS

FOLDER = os.getcwd()  # a behaviour changes it


class Job:
    """A small training job. On a GPU each weight matrix takes 256 KiB."""

    def __init__(self, device):
        self.rank, self.device = dist.get_rank(), torch.device(device)
        self.width = width = 256 if device == "cuda" else 16
        torch.manual_seed(0)
        self.body = torch.nn.Sequential(torch.nn.Linear(width, width), torch.nn.Tanh()).to(device)
        self.ddp = torch.nn.parallel.DistributedDataParallel(self.body)
        # Outside DDP, which loses its hooks when a parameter changes its device.
        self.head = torch.nn.Linear(width, width, bias=False).to(device)
        self.parameters = [*self.body.parameters(), *self.head.parameters()]
        self.optimizer = torch.optim.SGD(self.parameters, lr=0.01, momentum=0.9)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.99)
        self.scaler = torch.amp.GradScaler(device, init_scale=4.0)
        torch.manual_seed(1 + self.rank)
        self.updated, self.memory = False, {}

    def batch(self):
        return torch.randn(2, self.width, device=self.device, dtype=torch.float32)

    def loss(self):
        return (self.head(self.ddp(self.batch())) - 1).square().mean()

    def update(self, backward=None):
        """This step's update. ``backward`` replaces the forward and backward pass."""
        if backward is None:
            self.scaler.scale(self.loss()).backward()
            self.scaler.unscale_(self.optimizer)
        else:
            backward()
        dist.all_reduce(self.head.weight.grad)
        torch.nn.utils.clip_grad_norm_(self.parameters, 1.0)
        if backward is None:
            self.scaler.step(self.optimizer)
            self.scaler.update()
        else:
            self.optimizer.step()
        self.scheduler.step()
        self.optimizer.zero_grad()
        self.updated = True

    def measure(self, label):
        """Record the GPU memory in use now, and its peak since the last call."""
        if self.device.type == "cuda":
            torch.cuda.synchronize()
            self.memory[f"resident {label}"] = torch.cuda.memory_allocated()
            self.memory[f"peak {label}"] = torch.cuda.max_memory_allocated()
            torch.cuda.reset_peak_memory_stats()


def digest(value):
    """A tensor as JSON. It takes a copy, because NumPy would forbid resizing the storage."""
    data = value.detach().to("cpu", copy=True).contiguous().flatten().view(torch.uint8).numpy()
    return f"{value.dtype} {list(value.shape)} {hashlib.sha256(data).hexdigest()[:16]}"


def write(job, **record):
    with open(f"{FOLDER}/rank-{job.rank}.jsonl", "a") as file:
        file.write(json.dumps(record, default=digest) + "\n")


def steps_of(name):
    return 2 if inspect.isgeneratorfunction(BEHAVIOURS[name]) else 1


def outcomes(job, name):
    """None for each step before the behaviour's end, and then its result or its error."""
    try:
        result = BEHAVIOURS[name](job)
        result = (yield from result) if inspect.isgenerator(result) else result
        outcome = {"result": json.loads(json.dumps(result, default=digest))}
    except Exception:  # the later behaviours still run
        outcome = {"error": traceback.format_exc()}
        job.optimizer.zero_grad()
    result = None  # its tensors are not to be measured
    yield from itertools.repeat(outcome)


def run(job, name, place):
    """One behaviour. Each ``next`` is a step, which gets an update if the behaviour made none."""
    write(job, name=f"{name} {place}", error="the rank ended or hung here")
    running, job.memory = outcomes(job, name), {}
    for left in reversed(range(steps_of(name))):
        job.updated = False
        outcome = next(running)
        if not job.updated:
            job.update()
        if not left:
            job.measure("afterwards")
            state = {"weights": job.parameters, "random": job.batch(), "memory": job.memory}
            write(job, name=f"{name} {place}", **outcome, **state)
        yield


def main(mode, device, *names):
    if device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if device == "cuda" else "gloo")
    job, names = Job(device), names or list(BEHAVIOURS)
    for name in names if device == "cpu" else ():
        for _ in run(job, name, "without a Session"):
            pass
    steps = range(total := sum(map(steps_of, names)))
    if mode == "ftrain":
        import ftrain

        parts = {"optimizer": job.optimizer, "scheduler": job.scheduler, "scaler": job.scaler}
        model = {"body": job.ddp, "head": job.head}
        steps = ftrain.Session(model=model, total_steps=total, **parts).steps()
    work = (step for name in names for step in run(job, name, "in a Session"))
    for _ in steps:
        next(work)


if __name__ == "__main__":
    main(*sys.argv[1:])
    dist.destroy_process_group()  # after DDP is freed: see CONTRIBUTING.md
