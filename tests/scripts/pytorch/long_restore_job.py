"""Two ranks, of which the second restores for longer than the process group's timeout.

Each argument after the device and the steps says how it is slow in one attempt, such as
``2:sleep``, or is an option: ``in_place:``, or ``replicated:`` for a state without shards.
The ranks check their final state against its closed form.
"""

import os
import signal
import sys
import time
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor, Shard, init_device_mesh

import ftrain
from ftrain.comms.files.disk_faults import DiskFault, disk_fault, obey_disk_faults
from ftrain.recovery.node_file import read_node_files

TIMEOUT_S, SLOW_S, OWN_VALUES = 4, 8, 1 << 20
device, steps = sys.argv[1], int(sys.argv[2])
ways = dict(argument.split(":") for argument in sys.argv[3:])
in_place = "in_place" in ways  # new groups get the timeout that the first ones were created with


def way():
    return ways.get(str(ftrain.attempt().number), "") if rank == 1 else ""


def set_timeout(seconds):
    if not in_place:
        c10d = dist.distributed_c10d
        (getattr(c10d, "set_timeout", None) or c10d._set_pg_timeout)(timedelta(seconds=seconds))


def collective():
    dist.all_reduce(one := torch.ones(1, device=device))
    one.item()


class Early:
    """It is loaded before the tensors are read."""

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        collective()
        if way() == "manager":
            [node] = read_node_files("run", 1)
            assert node.smp_pid
            os.kill(node.smp_pid, signal.SIGSTOP)  # until its agent replaces it


class Late:
    """It is loaded after them."""

    def __init__(self):
        self.own = torch.arange(OWN_VALUES, dtype=torch.float32, device=device) + rank

    def state_dict(self):
        return {"own": DTensor.from_local(self.own, mesh, [Shard(0)])}

    def load_state_dict(self, state):
        collective()
        self.own.copy_(state["own"].to_local())
        if way() == "exit":
            sys.exit(3)
        time.sleep({"sleep": SLOW_S * (1 + in_place), "stuck": 3600}.get(way(), 0))


timeout = timedelta(seconds=3 * TIMEOUT_S if in_place else 300)
dist.init_process_group("nccl" if device == "cuda" else "gloo", timeout=timeout)
rank = dist.get_rank()
if device == "cuda":
    torch.cuda.set_device(rank % torch.cuda.device_count())
mesh = init_device_mesh(device, (2,))
layer = torch.nn.Linear(4, 1, bias=False, device=device)
torch.nn.init.zeros_(layer.weight)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
late = None if "replicated" in ways else Late()
collective()
with ExitStack() as slow:
    if way() == "disk":
        obey_disk_faults("slow-host")
        fault = DiskFault(bytes_per_s=late.own.nbytes / (2 * SLOW_S))
        slow.enter_context(disk_fault(Path("slow-host"), "slow", fault))
    if str(ftrain.attempt().number) in ways:
        set_timeout(TIMEOUT_S)
    _began_s = time.monotonic()
    objects = {"early": Early()} | ({"late": late} if late else {})
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=steps, **objects)
    if rank == 0 and time.monotonic() - _began_s > TIMEOUT_S:
        print(f"attempt {ftrain.attempt().number} took longer than the timeout", flush=True)
    collective()
    set_timeout(300)  # first steps are slow on a busy machine
for step, _ in session.steps():
    loss = model(torch.full((1, 4), float(step + rank), device=device)).sum()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if late:
        late.own += 1
    session.log(loss=loss.item())
    time.sleep(0.05)
assert layer.weight.eq(-(steps**2) / 2).all()
assert not late or torch.equal(late.own, Late().own + steps)
