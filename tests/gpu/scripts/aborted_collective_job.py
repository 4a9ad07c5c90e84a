"""Rank 1 comes too late for one all-reduce, which NCCL's watchdog then aborts on both ranks.

    aborted_collective_job.py VALUE_OF_TORCH_NCCL_ASYNC_ERROR_HANDLING

The hosts run ahead, so they have reached the step's end by then.  Each step adds 3 to the weight.
"""

import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

import ftrain

STEPS, LATE_STEP, TIMEOUT_S = 8, 4, 4
set_timeout = getattr(dist, "set_timeout", None) or dist.distributed_c10d._set_pg_timeout

os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = sys.argv[1]
os.environ["TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC"] = "100"
rank = int(os.environ["RANK"])
torch.cuda.set_device(gpu := torch.device("cuda", rank % torch.cuda.device_count()))
dist.init_process_group("nccl", device_id=gpu)
group = dist.new_group()  # as for FSDP or tensor parallelism
model = torch.nn.Linear(1, 1, bias=False, device=gpu)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
config = [f"checkpoint.every_steps={LATE_STEP + 1}"]
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=STEPS, config=config)
for step, _ in session.steps():
    model.weight.grad = torch.full_like(model.weight, -1 - rank)
    was_late = Path(f"late-{rank}")
    if step == LATE_STEP and not was_late.exists():
        was_late.touch()
        set_timeout(timedelta(seconds=TIMEOUT_S), group)
        with ftrain.allow_idle():
            time.sleep(2 * TIMEOUT_S * rank)
    dist.all_reduce(model.weight.grad, group=group)
    optimizer.step()
    if step == LATE_STEP + 1:
        with ftrain.allow_idle():
            time.sleep(1)
    torch.cuda.synchronize()
Path(f"weight-{rank}").write_text(str(model.weight.item()))
