"""A job to measure: ``scale_memory_job.py ddp|hsdp|fsdp TENSORS ELEMENTS STEPS OUT``.

Each process appends a line to ``OUT/rank<r>.jsonl`` after its last step: what constructing the
Session (which restores) took, the bytes that it fetched itself, and its node's snapshot memory.
"""

from __future__ import annotations

import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import ftrain
from ftrain.comms.transport.channel_blocking import BlockingChannel

kind, out = sys.argv[1], Path(sys.argv[5])
tensors, elements, steps = map(int, sys.argv[2:5])
received: list[int] = []
receive_into = BlockingChannel.receive_into


def counted(channel: BlockingChannel, buffer: memoryview) -> None:
    received.append(len(buffer))
    receive_into(channel, buffer)


def snapshot_bytes() -> int:
    """Of the slots and parity that this rank's agent holds open."""
    sizes = {}
    for path in Path(f"/proc/{os.getppid()}/fd").iterdir():
        with suppress(OSError):  # closed meanwhile
            if os.readlink(path).startswith(("/memfd:ftrain-rank", "/memfd:ftrain-parity")):
                sizes[path.stat().st_ino] = path.stat().st_blocks * 512
    return sum(sizes.values())


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.randn(elements) for _ in range(tensors))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (torch.stack(list(self.weights)) - x).square().mean()


BlockingChannel.receive_into = counted
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model: nn.Module = Model()
if kind == "ddp":
    model = nn.parallel.DistributedDataParallel(model)
else:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    local = int(os.environ["LOCAL_WORLD_SIZE"])
    shape, names = ((world // local, local), ("r", "s")) if kind == "hsdp" else ((world,), ("s",))
    fully_shard(model, mesh=init_device_mesh("cpu", shape, mesh_dim_names=names))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
began_s, began_cpu_s = time.monotonic(), time.process_time()
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=steps)
line = {
    "rank": rank,
    "restore_s": time.monotonic() - began_s,
    "restore_cpu_s": time.process_time() - began_cpu_s,
    "received_bytes": sum(received),
}
for step, _ in session.steps():
    torch.manual_seed(1000 * step + rank)
    loss = model(torch.randn(elements))
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    session.log(loss=loss)
line["snapshot_bytes"] = snapshot_bytes()
out.mkdir(exist_ok=True)
with (out / f"rank{rank}.jsonl").open("a") as file:
    print(json.dumps(line), file=file)
