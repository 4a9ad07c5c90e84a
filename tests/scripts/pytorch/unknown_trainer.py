"""A trainer that ftrain doesn't know: it has no Session, and saves and resumes by itself.

``plan.json`` chooses the workload, and what happens at which step.  The files ``slow``, ``experts``
and ``end`` change it meanwhile.  It runs on a GPU if there is one.  Work is a sleep, of the host or
of the GPU, so that the ranks need no cores of their own.
"""

import json
import os
import threading
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

PLAN = json.loads(Path("plan.json").read_text())
RANK = int(os.environ["RANK"])
WORLD = int(os.environ["WORLD_SIZE"])
ON_GPU = torch.cuda.is_available()
DEVICE = torch.device("cuda", RANK % torch.cuda.device_count()) if ON_GPU else torch.device("cpu")
STEP_S = PLAN.get("step_s", 0.05)
WIDTH = 7  # so that the shards are uneven


def work(seconds):
    if ON_GPU:
        import gpu_controls

        gpu_controls.busy(seconds)
    else:
        time.sleep(seconds)


def spin(seconds=3600, until=None):
    end_s = time.monotonic() + seconds
    while time.monotonic() < end_s and not (until and os.path.exists(until)):
        sum(range(10_000))
        time.sleep(0.0005)


def is_first_time(name):
    marker = Path(f"{name}-{RANK}")
    is_first = not marker.exists()
    marker.touch()
    return is_first


def evaluate(seconds):
    if RANK == 0 and ON_GPU:
        work(seconds)
        torch.cuda.synchronize()
    elif RANK == 0:
        spin(seconds)


def export(seconds):
    end_s = time.monotonic() + seconds
    while RANK == 0 and time.monotonic() < end_s:
        torch.save(torch.ones(100_000), "export.pt")
        time.sleep(0.1)
    dist.barrier()


def prepare_batch(until):
    if RANK == 1:
        spin(until=until)


def mismatch(_):
    if is_first_time("mismatch") and RANK == 1:
        dist.barrier()


def deadlock(_):
    if is_first_time("deadlock") and RANK < 2:
        tensor = torch.zeros(4, device=DEVICE)
        dist.recv(tensor, 1 - RANK)
        tensor.sum().item()


def lose_gpu(_):
    if is_first_time("lost") and RANK == 1:
        import gpu_health

        gpu_health.set_health(1, lost=True)
        work(3600)


def route():
    """A mixture of experts whose router sends most tokens to rank 0."""
    experts = [70, *[30 // (WORLD - 1)] * (WORLD - 1)]
    received = [experts[RANK]] * WORLD
    tokens = torch.ones(sum(experts), WIDTH, device=DEVICE)
    routed = torch.empty(sum(received), WIDTH, device=DEVICE)
    dist.all_to_all_single(routed, tokens, received, experts)
    work(2 * STEP_S * len(routed) / len(tokens))
    dist.all_to_all_single(tokens, routed, experts, received)


class Sharded:
    """FSDP2 with gradient accumulation, two optimizers and a second process group."""

    def __init__(self):
        layers = [torch.nn.Linear(WIDTH, WIDTH) for _ in range(2)]
        self.model = torch.nn.Sequential(*layers).to(DEVICE)
        mesh = dist.device_mesh.init_device_mesh(DEVICE.type, (WORLD,))
        for module in (*layers, self.model):
            fully_shard(module, mesh=mesh)
        self.optimizers = [torch.optim.AdamW(layer.parameters(), 0.01) for layer in layers]
        self._metrics = dist.new_group(backend="gloo", timeout=timedelta(minutes=10))

    def compute(self, step, work_s):
        for part in range(2):
            self.model.set_requires_gradient_sync(part == 1)
            batch = torch.full((2, WIDTH), (step + part + RANK) % 5 / 5, device=DEVICE)
            loss = self.model(batch).square().mean()
            work(work_s / 2)
            loss.backward()
        if step % 5 == 0:
            dist.all_reduce(loss.detach().cpu(), group=self._metrics)

    def save(self, step):
        model, optimizers = get_state_dict(self.model, self.optimizers)
        dcp.save({"model": model, "optimizers": optimizers}, checkpoint_id=f"saved/{step}")

    def load(self):
        step = max((int(one.parent.name) for one in Path("saved").glob("*/.metadata")), default=0)
        if step:
            model, optimizers = get_state_dict(self.model, self.optimizers)
            dcp.load({"model": model, "optimizers": optimizers}, checkpoint_id=f"saved/{step}")
            states = {"model_state_dict": model, "optim_state_dict": optimizers}
            set_state_dict(self.model, self.optimizers, **states)
        return step


class Pipeline:
    """One stage on each rank.  The last one has three times the layers, and the work."""

    def __init__(self):
        self._layers = 3 if RANK == WORLD - 1 else 1
        layers = [torch.nn.Linear(WIDTH, WIDTH) for _ in range(self._layers)]
        self.model = torch.nn.Sequential(*layers).to(DEVICE)
        self.optimizers = [torch.optim.SGD(self.model.parameters(), 0.01)]

    def compute(self, step, work_s):
        given = torch.ones(2, WIDTH, device=DEVICE)
        if RANK > 0:
            dist.recv(given, RANK - 1)
        made = self.model(given.requires_grad_())
        work(work_s * self._layers / 2)
        gradient = torch.full_like(made, 0.01)
        if RANK < WORLD - 1:
            dist.send(made.detach(), RANK + 1)
            dist.recv(gradient, RANK + 1)
        made.backward(gradient)
        if RANK > 0:
            dist.send(given.grad, RANK - 1)

    def save(self, step):
        pass

    def load(self):
        return 0


def train():
    torch.manual_seed(0)
    dist.barrier()
    spin(PLAN.get("download_s", 0) * (RANK == 0))
    ends, has_experts = orders()
    trainer = Pipeline() if PLAN.get("pipeline") else Sharded()
    step = trainer.load()
    while step < PLAN.get("steps", 10**6) and not ends:
        if event := PLAN.get("events", {}).get(str(step)):
            globals()[event[0]](event[1])
        if has_experts:
            route()
        is_slow = RANK == 1 and Path("slow").exists()
        trainer.compute(step, STEP_S * (5 if is_slow else 1))
        for optimizer in trainer.optimizers:
            optimizer.step()
            optimizer.zero_grad()
        step += 1
        if step % 10 == 0:
            trainer.save(step)
            ends, has_experts = orders()
    weights = [getattr(one, "to_local", one.detach)() for one in trainer.model.parameters()]
    Path(f"weights-{RANK}.json").write_text(json.dumps([one.tolist() for one in weights]))


def orders():
    told = torch.tensor([float(os.path.exists(name)) for name in ("end", "experts")], device=DEVICE)
    dist.all_reduce(told)
    return told.tolist()


def main():
    device = {}
    if ON_GPU:
        torch.cuda.set_device(DEVICE)
        device = {"device_id": DEVICE}
    dist.init_process_group(PLAN.get("backend", "nccl" if ON_GPU else "gloo"), **device)
    train()
    listed = [thread.name for thread in threading.enumerate()]  # some scripts join them all
    assert not [name for name in listed if "ftrain" in name or "Dummy" in name], listed
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
