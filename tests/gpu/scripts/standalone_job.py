"""A script under torchrun that names no backend and never calls ``torch.cuda.set_device``."""

from contextlib import nullcontext

import gpu_controls
import torch
import torch.distributed as dist
from resume_probe import GPU, OPTIONS, STEPS, Probe, batch_of, state_of
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate

import ftrain
from ftrain.runtime.step.backends import standalone as alone

alone._LOOK_STEPS_MAX = 1  # the ranks ask each other about a stop as often as with long steps
dist.init_process_group()
torch.manual_seed(3)
net = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8), torch.nn.Dropout(0.2))
model = torch.nn.parallel.DistributedDataParallel(net.to(GPU), device_ids=[GPU.index])
optimizer = torch.optim.AdamW(model.parameters(), 1e-2, fused=True)
scaler = torch.amp.GradScaler(growth_interval=3)
mesh = DeviceMesh.from_group(dist.group.WORLD, "cuda")
session = None
if OPTIONS["session"]:
    session = ftrain.Session(model=model, optimizer=optimizer, scaler=scaler, total_steps=STEPS)
    first = session.step


def train(step):
    if session is not None:
        session.begin_step()
    loss = model(batch_of(step, 4, 8)).square().mean()
    scaler.scale(loss).backward()
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    if session is not None:
        norm = DTensor.from_local(loss.detach() * 2, mesh, [Replicate()], run_check=False)
        session.log(loss=loss, norm=norm)
        if step == 2:
            session.save()
        session.end_step()


ahead = []
for step in range(session.step if session else 0, STEPS):
    # DDP times a process's first ten steps, and the last one is saved.
    watched = session is not None and first + 12 <= step < STEPS - 1
    torch.cuda.synchronize(GPU)
    stream = torch.cuda.current_stream(GPU)
    with gpu_controls.held(stream, at_most_s=5) if watched else nullcontext():
        train(step)
        ahead += [not stream.query()] if watched else []
Probe("standalone").report(state_of(net, optimizer), scale=scaler.get_scale(), ahead=ahead)
if session is not None:
    session.close()
dist.destroy_process_group()
