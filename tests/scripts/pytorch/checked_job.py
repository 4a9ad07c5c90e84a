"""A job with every kind of state, which is killed every few steps.

``run(attempts)``: attempt n has the flaw ``attempts[n]``, and all but the last end with a SIGKILL.
"""

import os
import random
import signal
import time
from pathlib import Path
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import ftrain
from ftrain.comms.environment import launch_context
from ftrain.runtime.step.generation import Generation

RESTORE = {
    "random": "ftrain.runtime.state.run_state.set_random_state",
    "data": "ftrain.runtime.state.data.loader_position.LoaderPosition.load",
}


class Average:
    def __init__(self, model, name):
        self.parameters = [p for key, p in model.named_parameters() if name in key]
        self.shadow = [p.detach().clone() for p in self.parameters]

    def update(self):
        for shadow, parameter in zip(self.shadow, self.parameters, strict=True):
            shadow.lerp_(parameter.detach(), 0.01)

    def state_dict(self):
        return {"shadow": self.shadow, "saved_at": time.time_ns(), "seen": time.monotonic()}

    def load_state_dict(self, state):
        self.shadow = state["shadow"]


def drop(flaw, session, initial, model, optimizer, objects):
    """Undo the restore of one component."""
    with torch.no_grad():
        for name, tensor in [*model.named_parameters(), *model.named_buffers()]:
            kind = "buffers" if "running" in name or "num_batches" in name else "weights"
            if flaw in (kind, name):
                tensor.copy_(initial["model"][name])
    for state in optimizer.state.values():
        if flaw in state:
            state[flaw].zero_()
    if flaw in objects:
        objects[flaw].load_state_dict(initial[flaw])
    if flaw == "lr":
        optimizer.param_groups[0]["lr"] = 0.01
    if flaw == "session.state":
        session.state["tokens"] = 0


def snapshot_next_update(step):
    """As a generation that has not measured the cost of a snapshot yet."""
    scheduled = Generation.snapshot

    def snapshot(self, boundary, *, last, **options):
        return scheduled(self, boundary, last=last or boundary.step == step + 1, **options)

    Generation.snapshot = snapshot


def wait_until_all_nodes_run():
    """A kill before the coordinator has heard of every node's first step is a failed restart."""
    events = Path(launch_context().run_dir, "events.jsonl")
    while f"generation {launch_context().epoch} runs" not in events.read_text():
        time.sleep(0.005)


def run(attempts, *, noise=0.0, device="cpu", logs=True, steps=3, offset=2, eager=()):
    """``noise``: the relative error of each gradient, as from nondeterministic kernels.
    ``steps``: between two kills, which come ``offset`` steps after its multiples.
    ``eager``: attempts whose first update gets a snapshot."""
    attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    flaw = attempts[attempt] if attempt < len(attempts) else ""
    dist.init_process_group("gloo")
    torch.manual_seed(0), np.random.seed(0), random.seed(0)
    data = TensorDataset(torch.randn(56, 16), torch.randn(56, 3))
    loader = DataLoader(data, batch_size=4, sampler=DistributedSampler(data))
    layers = [nn.Linear(16, 300), nn.BatchNorm1d(300), nn.Dropout(0.2), nn.Linear(300, 300)]
    model = nn.Sequential(*layers, nn.Tanh(), nn.Linear(300, 3)).to(device)
    trained = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    objects = {
        "scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98),
        "scaler": torch.amp.GradScaler(device),
        "average": Average(model, "3.weight"),
        "small_average": Average(model, "5.weight"),
    }
    initial = {name: one.state_dict() for name, one in objects.items()}
    initial = torch.utils._pytree.tree_map_only(
        torch.Tensor, torch.clone, initial | {"model": model.state_dict()}
    )
    if flaw in RESTORE:
        mock.patch(RESTORE[flaw]).start()
    total = steps * (len(attempts) + 1)
    session = ftrain.Session(
        model=trained, optimizer=optimizer, data=loader, total_steps=total, **objects
    )
    drop(flaw, session, initial, model, optimizer, objects)
    if attempt in eager:
        snapshot_next_update(session.step)
    state, scaler, kernels = session.state, objects["scaler"], torch.Generator()
    kernels.seed()
    state["starts"], state["pid"] = state.get("starts", 0) + 1, os.getpid()
    weight, shown = 1.0, 0.0
    for step, (x, y) in session.steps():
        weight = 0.5 * weight if "local" in attempts else 1.0
        loss = (trained(x.to(device)) - y.to(device)).square().mean() * np.random.uniform(0.5, 1)
        scaler.scale(loss * (0.1 + weight + 0.005 * (flaw == "scaled"))).backward()
        for parameter in model.parameters() if noise else ():
            parameter.grad *= 1 + noise * torch.randn(parameter.shape, generator=kernels).to(device)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        is_last = attempt >= len(attempts) - 1
        if step == steps * (attempt + 1) + offset and not is_last:
            dist.barrier()  # every rank has its snapshot
            wait_until_all_nodes_run()
            if dist.get_rank() == attempt % dist.get_world_size():
                os.kill(os.getpid(), signal.SIGKILL)
            signal.pause()
        objects["scheduler"].step()
        objects["average"].update()
        objects["small_average"].update()
        state["tokens"] = state.get("tokens", 0) + x.numel()
        state["spent"], state["step_ms"] = time.monotonic(), time.monotonic_ns() % 1000
        shown = 0.9 * shown + loss.detach()  # a running mean that is not saved
        if logs:
            session.log(loss=shown if "mean" in attempts else loss)
    dist.destroy_process_group()
