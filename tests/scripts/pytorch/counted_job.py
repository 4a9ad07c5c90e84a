"""Trains a DDP and an FSDP2 model, and counts the ftrain functions that each step's body calls.

Every other step makes twenty more collectives.  Each rank writes calls-RANK.json.
With the argument ``plain`` it has no Session.
"""

import json
import os
import sys
import threading
from collections import Counter
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.distributed.fsdp import fully_shard

import ftrain

STEPS = 130
rank, on_gpu = int(os.environ["RANK"]), torch.cuda.is_available()
device = torch.device("cuda", rank % torch.cuda.device_count()) if on_gpu else torch.device("cpu")
if on_gpu:
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if on_gpu else "gloo")
ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4, device=device))
mesh = dist.device_mesh.init_device_mesh(device.type, (2,))
fsdp = fully_shard(torch.nn.Linear(4, 4, device=device), mesh=mesh)
optimizer = torch.optim.SGD([{"params": ddp.parameters()}, {"params": fsdp.parameters()}], 1e-3)
if "plain" in sys.argv:
    loop = enumerate(range(STEPS))
else:
    models = {"ddp": ddp, "fsdp": fsdp}
    loop = ftrain.Session(model=models, optimizer=optimizer, total_steps=STEPS).steps()
calls, main_thread = Counter(), threading.get_ident()


def count(frame):
    module = frame.f_globals.get("__name__", "")
    in_step = threading.get_ident() == main_thread or torch._C._current_graph_task_id() >= 0
    if in_step and module.startswith("ftrain."):
        calls[f"{module}:{frame.f_code.co_name}"] += 1


def watch(on):
    if hasattr(sys, "monitoring"):  # it also sees autograd's thread, which runs a GPU's backward
        sys.monitoring.set_events(3, sys.monitoring.events.PY_START * on)
    else:
        sys.setprofile((lambda frame, event, _: event == "call" and count(frame)) if on else None)


if hasattr(sys, "monitoring"):
    sys.monitoring.use_tool_id(3, "counted_job")
    started = sys.monitoring.events.PY_START
    sys.monitoring.register_callback(3, started, lambda *_: count(sys._getframe(1)))
steps = []
for step, _ in loop:
    one = torch.ones(4, device=device)
    watch(True)
    (ddp(one) + fsdp(one)).sum().backward()
    for _ in range(step % 2 * 10):
        dist.all_reduce(one, async_op=True).wait()
        functional.wait_tensor(functional.all_reduce(one, "max", dist.group.WORLD))
    watch(False)
    steps.append(dict(calls))
    calls.clear()
    optimizer.step()
    optimizer.zero_grad()
Path(f"calls-{rank}.json").write_text(json.dumps(steps))
