"""Trains one small model for each kind of state, and prints their digests.

Arguments: "plain" or "ftrain", the number of steps, and optionally the kinds.
"""

import hashlib
import json
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from pytorch_optimizer import SOAP, DistributedMuon, GaLore, Shampoo
from torch import nn, optim
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.checkpoint import state_dict as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor
from torchao.optim import AdamW4bit, AdamW8bit, AdamWFp8

import ftrain


class ByName(optim.Optimizer):
    """Saves through torch's helpers, which step an optimizer that has no state yet."""

    def __init__(self, model, inner):
        self.model, self.inner = model, inner
        super().__init__(model.parameters(), {})

    def step(self):
        self.inner.step()

    def state_dict(self):
        return dcp.get_optimizer_state_dict(self.model, self.inner)

    def load_state_dict(self, saved):
        dcp.set_optimizer_state_dict(self.model, self.inner, saved)


class Divided(optim.Optimizer):
    """Every rank has all momentum buffers and updates only its own, as some Muon variants do."""

    @torch.no_grad()
    def step(self):
        for index, p in enumerate(self.param_groups[0]["params"]):
            owner = index % dist.get_world_size()
            momentum = self.state[p].setdefault("momentum", torch.zeros_like(p))
            if owner == dist.get_rank():
                p.sub_(momentum.lerp_(p.grad, 0.1).sign(), alpha=0.01)
            dist.broadcast(p, owner)


class Drifting(optim.Optimizer):
    """Its state is equal on the ranks for the first ``equal_steps`` steps."""

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            state = self.state[p]
            state["count"] = state.get("count", 0) + 1
            momentum = state.setdefault("momentum", torch.zeros_like(p)).lerp_(p.grad, 0.1)
            update = momentum.clone()
            if state["count"] > self.defaults["equal_steps"]:
                momentum.mul_(1 + dist.get_rank())
                dist.all_reduce(update)
            p.sub_(update, alpha=0.1)


class Average:
    def __init__(self, model):
        self.model, self.shadow = model, None  # made in the first step

    def update(self):
        self.shadow = self.shadow or [p.detach().clone() for p in self.model.parameters()]
        for shadow, p in zip(self.shadow, self.model.parameters(), strict=True):
            shadow.lerp_(p.detach(), 0.1)

    def state_dict(self):
        return {"shadow": self.shadow}

    def load_state_dict(self, state):
        self.shadow = state["shadow"]


def with_dimensions(model, count):
    return [p for p in model.parameters() if p.dim() == count]


def distributed_muon(model):
    matrices, rest = with_dimensions(model, 2), with_dimensions(model, 1)
    groups = [{"params": matrices, "use_muon": True}, {"params": rest, "use_muon": False}]
    return DistributedMuon(groups)


def square():
    """Distributed Muon gathers matrices of one shape."""
    return nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 64))


def by_name(kind):
    return lambda model: ByName(model, kind(model.parameters(), lr=0.01))


def of(kind, *arguments, **options):
    return lambda model: kind(model.parameters(), *arguments, **options)


def sharded(model):
    return fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))


def recomputed(model):
    return ddp(nn.Sequential(*map(checkpoint_wrapper, model)))


def digest(tensors):
    whole = [t.full_tensor() if isinstance(t, DTensor) else t for t in tensors]
    return hashlib.sha256(b"".join(t.detach().clone().numpy().tobytes() for t in whole)).hexdigest()


def die_once(step, at):
    marker = Path(f"killed{at}")
    if "KILL" in os.environ and step == at and dist.get_rank() == 1 and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


ddp = nn.parallel.DistributedDataParallel
KINDS = {
    "by_name": (ddp, by_name(optim.AdamW)),
    "by_name_fsdp": (sharded, by_name(optim.AdamW)),
    "by_name_stateless": (ddp, by_name(optim.SGD)),
    "distributed_muon": (lambda _: ddp(square()), distributed_muon),
    "torch_muon": (ddp, lambda model: optim.Muon(with_dimensions(model, 2))),
    "soap": (ddp, of(SOAP, precondition_frequency=3)),
    "shampoo": (ddp, of(Shampoo)),
    "galore": (ddp, of(GaLore, rank=2, update_proj_gap=3, scale=1.0, projection_type="std")),
    "everywhere": (ddp, of(Divided, {})),
    "drifting": (ddp, of(Drifting, {"equal_steps": 2})),
    "equal": (ddp, of(Drifting, {"equal_steps": 99})),
    "zero": (ddp, of(ZeroRedundancyOptimizer, optim.Adam)),
    "bits8": (ddp, of(AdamW8bit)),
    "bits4": (ddp, of(AdamW4bit)),
    "fp8": (ddp, of(AdamWFp8)),
    "bits8_fsdp": (sharded, of(AdamW8bit)),
    "recomputed": (recomputed, of(optim.AdamW)),
    "ema": (sharded, of(optim.AdamW)),
}


def main(mode, steps, *kinds):
    torch.compiler.set_stance("force_eager")  # torchao would compile its update
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    kinds = kinds or KINDS
    models = {k: KINDS[k][0](nn.Sequential(nn.Linear(64, 128), nn.Linear(128, 3))) for k in kinds}
    optimizers = {kind: KINDS[kind][1](model) for kind, model in models.items()}
    average, loop = Average(models["ema"]), enumerate(range(int(steps)))
    if mode == "ftrain":
        session = ftrain.Session(
            model=models, optimizer=optimizers, average=average, total_steps=int(steps)
        )
        loop = session.steps()
    for step, _ in loop:
        x = torch.randn(4, 64, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))
        for model in models.values():
            model(x).sin().mean().backward()
        die_once(step, 2)
        die_once(step, 5)
        for optimizer in optimizers.values():
            optimizer.step()
            optimizer.zero_grad()
        average.update()
    found = {kind: digest(model.parameters()) for kind, model in models.items()}
    found["average"] = digest(average.shadow)
    if "equal" in kinds:
        found["momentum"] = digest(s["momentum"] for s in optimizers["equal"].state.values())
    if dist.get_rank() == 0:
        Path("digests.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main(*sys.argv[1:])
    dist.destroy_process_group()  # after DDP is freed: see CONTRIBUTING.md
