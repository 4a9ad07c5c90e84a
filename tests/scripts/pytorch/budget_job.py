"""An FSDP2 job that loses a rank, and then a node, each just when its snapshot interval changes.

With ``STEPS`` in the environment it trains so many steps without ftrain.
"""

import hashlib
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import ftrain
from ftrain.comms.monitoring.telemetry import Word

gpu = torch.cuda.is_available()
if gpu:
    torch.cuda.set_device(int(os.environ["RANK"]) % torch.cuda.device_count())
device = torch.device(f"cuda:{torch.cuda.current_device()}" if gpu else "cpu")
dist.init_process_group("nccl" if gpu else "gloo", device_id=device if gpu else None)
rank = dist.get_rank()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 512), nn.GELU(), nn.Dropout(0.2), nn.Linear(512, 8)).to(device)
fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters(), 0.001)


def train(step):
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(2 * step + rank)).to(device)
    (model(x) - x.roll(1, 1)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def disturbed():
    """Returns the number of steps, once the third generation's interval has changed too."""
    generation = len(list(Path().glob("killed-*")))
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6)
    page, _intervals, pause_s = session._lifecycle.generation.page, [1], 0.0
    first = session.step  # its parity may be complete before the first step of a restart
    for step, _ in session.steps():
        if page[Word.SNAPSHOT_EVERY] not in (0, _intervals[-1]):
            _intervals.append(page[Word.SNAPSHOT_EVERY])
        is_protected = page[Word.PARITY_STEP] > first + 1
        changed = len(_intervals) > (2 if generation == 0 else 1) and is_protected
        if changed and rank == 1 and generation < 2:
            Path(f"killed-{generation}").write_text(str(_intervals))
            os.kill(os.getppid() if generation else os.getpid(), signal.SIGKILL)
            time.sleep(600)  # a rank ends with its agent
        pause_s += 0.002 * (len(_intervals) == 2)  # slower steps call for a shorter interval
        time.sleep(pause_s)
        done = torch.tensor(float(changed and generation == 2), device=device)
        dist.all_reduce(done)
        if done.item():
            return step
        train(step)
    raise AssertionError("the interval did not change")


if steps := int(os.environ.get("STEPS", "0")):
    for step in range(steps):
        train(step)
else:
    steps = disturbed()
weights = torch.cat([parameter.to_local().detach().flatten() for parameter in model.parameters()])
digest = hashlib.sha256(weights.cpu().numpy().tobytes()).hexdigest()
Path(f"end-{rank}").write_text(f"{steps} {digest}")
dist.destroy_process_group()
