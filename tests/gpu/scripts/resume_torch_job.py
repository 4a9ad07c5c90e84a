"""Small models under each of PyTorch's own kinds of parallelism."""

from contextlib import nullcontext
from types import SimpleNamespace

import torch
import torch.distributed as dist
import torch.nn.functional as F
from offloading import moved, resized
from resume_probe import (
    GPU,
    OPTIONS,
    RANK,
    STEPS,
    WITH_FTRAIN,
    WORLD_SIZE,
    Probe,
    batch_of,
    flatten_parameters,
    plain_steps,
    state_of,
)
from torch import nn
from torch.distributed import pipelining
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import ftrain

OVERFLOWS = (2, 8)  # steps of the scaler case
MICROBATCHES = 4
MOVED_AT = (3, 6, 7, 12)  # all but step 7 begin with a snapshot
RESIZED_AT = (4, 13)


def mlp(*middle):
    return nn.Sequential(nn.Linear(8, 22), nn.Sequential(nn.GELU(), *middle), nn.Linear(22, 8))


def mesh():
    return init_device_mesh("cuda", (WORLD_SIZE,))


def job(model, *, fused=False, data_rank=RANK, autocast=None, scaler=None):
    """A model with the usual training step."""
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, fused=fused)

    def backward(step):
        x = batch_of(step, 6, 8, rank=data_rank)
        with torch.autocast("cuda", autocast) if autocast else nullcontext():
            loss = F.mse_loss(model(x).float(), x.roll(1, 1))
        if scaler is None:
            loss.backward()
        else:
            scaler.scale(loss * (1e30 if step in OVERFLOWS else 1)).backward()
        return loss

    return SimpleNamespace(model=model, optimizer=optimizer, backward=backward, scaler=scaler)


def ddp():
    model = flatten_parameters(mlp(nn.BatchNorm1d(22), nn.Dropout(0.2)).to(GPU))
    return job(nn.parallel.DistributedDataParallel(model), fused=True)


def fp16():
    model = nn.parallel.DistributedDataParallel(mlp(nn.Dropout(0.2)).to(GPU))
    scaler = torch.amp.GradScaler(init_scale=1024.0, growth_interval=5)
    return job(model, autocast=torch.float16, scaler=scaler)


def sharded(model, **options):
    for module in (model[0], model):
        fully_shard(module, mesh=mesh(), **options)
    return model


def fsdp():
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32)
    return job(sharded(mlp(nn.Dropout(0.2)).to(GPU), mp_policy=policy), fused=True)


def offload():
    return job(sharded(mlp(nn.Dropout(0.2)), offload_policy=CPUOffloadPolicy()))


def fsdp_without_dropout():
    return job(sharded(mlp().to(GPU)))


def tp():
    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    return job(parallelize_module(mlp().to(GPU), mesh(), plan), data_rank=0)


def pipeline():
    """``ftrain.Pipeline``, or the same two stages on torch's own schedule."""
    blocks = nn.Sequential(mlp(nn.Dropout(0.2)), mlp(nn.Dropout(0.2)))
    whole = nn.ModuleDict({"blocks": blocks}).to(GPU)
    stage = flatten_parameters(blocks[RANK])
    if WITH_FTRAIN:
        model = ftrain.Pipeline(
            whole, blocks="blocks", loss_fn=F.mse_loss, microbatches=MICROBATCHES
        )
        run = model.step
    else:
        model, example = stage, torch.zeros(2, 8, device=GPU, requires_grad=True)
        schedule = pipelining.Schedule1F1B(
            pipelining.PipelineStage(stage, RANK, 2, GPU, example, example),
            MICROBATCHES,
            lambda output, target: F.mse_loss(output, target) / MICROBATCHES,
            scale_grads=False,
        )

        def run(x, y):
            schedule.step(x) if RANK == 0 else schedule.step(target=y)

    def backward(step):
        x = batch_of(step, 2 * MICROBATCHES, 8, rank=0)
        return run(x, x.roll(1, 1))

    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    return SimpleNamespace(
        model=model, optimizer=optimizer, backward=backward, scaler=None, module=stage
    )


def save_whole(one, path):
    """The state as plain tensors, whatever the layout."""
    state = state_of(one.model, one.optimizer)
    whole = {k: v.full_tensor() if isinstance(v, DTensor) else v for k, v in state.items()}
    if RANK == 0:
        torch.save({name: tensor.cpu() for name, tensor in whole.items()}, path)
    dist.barrier()


def load_whole(one, path):
    """Change the layout as a script without ftrain would. Returns the step."""
    whole = torch.load(path, weights_only=True)
    for index, (name, p) in enumerate(one.model.named_parameters()):

        def shard(key, p=p):
            return distribute_tensor(whole[key].to(GPU), p.device_mesh, p.placements)

        with torch.no_grad():
            p.copy_(shard(name))
        state = {key: shard(f"optimizer.{index}.{key}") for key in ("exp_avg", "exp_avg_sq")}
        one.optimizer.state[p] = state | {"step": whole[f"optimizer.{index}.step"]}
    return int(whole["optimizer.0.step"])


def offload_for_a_moment(case, step, model, optimizer):
    """Fails if the memory is not freed.  DDP's hooks would not survive ``Module.to``."""
    if step in MOVED_AT:
        with moved(optimizer, model if case == "fsdp" else None):
            pass
    elif step in RESIZED_AT:
        with resized(model.parameters()):
            pass


def train(case):
    torch.manual_seed(0)
    torch.cuda.manual_seed(RANK)
    one = globals()[case.removesuffix("_resharded").removesuffix("_skipping")]()
    model, optimizer, scaler = one.model, one.optimizer, one.scaler
    if WITH_FTRAIN:
        session = ftrain.Session(model=model, optimizer=optimizer, scaler=scaler, total_steps=STEPS)
        steps = (step for step, _ in session.steps())
    elif "resharded" in case:
        steps = range(load_whole(one, OPTIONS["whole"]), STEPS)
    else:
        steps = plain_steps(case, lambda step: (one.backward(step), optimizer.zero_grad()))
    probe = Probe(case)
    for step in steps:
        if not WITH_FTRAIN and case == "fsdp_without_dropout" and step == OPTIONS["whole_at"]:
            save_whole(one, OPTIONS["whole"])
        if case in ("ddp", "fsdp"):
            offload_for_a_moment(case, step, model, optimizer)
        loss = one.backward(step)
        probe.in_step(step)
        if scaler is None:
            optimizer.step()
        else:
            scaler.step(optimizer)
            scaler.update()
        optimizer.zero_grad()
        if WITH_FTRAIN:
            session.log(loss=loss)
    updates = int(next(iter(optimizer.state.values()))["step"])
    probe.report(
        state_of(getattr(one, "module", model), optimizer),
        updates=updates,
        scaler=scaler and scaler.state_dict(),
    )


torch.cuda.set_device(GPU)
dist.init_process_group("nccl", device_id=GPU)
for name in OPTIONS["cases"]:
    train(name)
dist.destroy_process_group()
