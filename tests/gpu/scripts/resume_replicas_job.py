"""Two replica groups of DDP ranks, whose parameters are views and whose work is in a side stream.

Group 1 stops in the step of the fault. It starts again once group 0 has gone on without it.
"""

import time
from pathlib import Path

import gpu_controls
import torch
import torch.distributed as dist
from resume_probe import GPU, OPTIONS, RANK, STEPS, Probe, batch_of, flatten_parameters, state_of
from torch import nn

import ftrain

GROUP, (CASE,) = ftrain.replica_group(), OPTIONS["cases"]
ALONE_UNTIL = OPTIONS["fault_at"] + 5


def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.01)


torch.cuda.set_device(GPU)
torch.cuda.set_stream(torch.cuda.Stream())
dist.init_process_group("nccl", device_id=GPU)
torch.manual_seed(GROUP)
net = nn.Sequential(nn.Linear(8, 22), nn.GELU(), nn.Dropout(0.2), nn.Linear(22, 8)).to(GPU)
net[0].bias.requires_grad_(False)
model = nn.parallel.DistributedDataParallel(flatten_parameters(net))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
if GROUP == 1 and Path(f"waiting-{RANK}").exists():
    wait_for("alone")
    Path("back").touch()
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=STEPS, replicas=CASE)
probe, groups = Probe(f"group{GROUP}"), {}
for step, _ in session.steps():
    if GROUP == 0 and step == 2:
        gpu_controls.busy(OPTIONS["long_kernel_s"])
    if GROUP == 0 and step == ALONE_UNTIL:
        Path("alone").touch()
        with session.phase("wait"):
            wait_for("back")
    x = batch_of(step, 6, 8, rank=2 * GROUP + RANK)
    nn.functional.mse_loss(model(x), x.roll(1, 1)).backward()
    if GROUP == 1:
        probe.in_step(step)
    elif step >= ALONE_UNTIL and len(session.replica_groups) == 1:
        gpu_controls.busy(0.5)  # the update is late when the other group asks for it
        time.sleep(0.25)
    optimizer.step()
    optimizer.zero_grad()
    groups[step] = len(session.replica_groups)
Path(f"groups-{GROUP}-{RANK}").write_text(" ".join(map(str, groups.values())))
probe.report(state_of(net, optimizer) if CASE == "sync" else net.state_dict())
dist.destroy_process_group()
