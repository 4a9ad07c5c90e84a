"""DDP under NCCL, with the GPU failures that ``failures.json`` in the working directory lists."""

import atexit
import hashlib
import json
import os
import signal
import time
from pathlib import Path

import gpu_controls
import torch
import torch.distributed as dist
from gpu_health import set_health

STEPS = 20
options = json.loads(Path("failures.json").read_text())
rank, attempt = int(os.environ["RANK"]), int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))
device = torch.device("cuda", rank % torch.cuda.device_count())  # also with local nodes
torch.cuda.set_device(device)
dist.init_process_group("nccl", device_id=device)
if share := options.get("ballast"):  # no tensor, which the check for unsaved values would read
    torch.cuda.caching_allocator_alloc(int(share * torch.cuda.mem_get_info()[1]), device)
torch.manual_seed(3)
net = torch.nn.Sequential(torch.nn.Linear(32, 32), torch.nn.Dropout(0.1), torch.nn.Linear(32, 32))
model = torch.nn.parallel.DistributedDataParallel(net.to(device))
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
steps, failure, failure_step = range(STEPS), "", 0
if not options.get("plain"):
    import ftrain
    from ftrain.comms.environment import launch_context

    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=STEPS)
    steps = (step for step, _ in session.steps())
    if rank == 1 and attempt < len(options.get("failures", ())):
        failure, failure_step = options["failures"][attempt], 3 * attempt + 5
    elif launch_context().node == options.get("bad_node") or rank == options.get("bad_rank"):
        failure, failure_step = ("watchdog", "python")[attempt % 2], 5
    elif launch_context().node == options.get("dead_card"):
        failure, failure_step = ("card", "card in wait")[attempt % 2], 5


def fail_now(*_):
    gpu_controls.fault()
    torch.cuda.synchronize()


def idle():
    """Leave NCCL's watchdog no operation to ask the GPU about."""
    torch.cuda.synchronize()
    time.sleep(0.5)


for step in steps:
    now = failure if step == failure_step else ""
    if now:
        gpu_controls.wait_for_fingerprints()
    loss = model(torch.randn(4, 32, device=device) + rank).square().mean()
    if now == "watchdog":
        pending = torch.ones(1, device=device)
        gpu_controls.busy(1)
        gpu_controls.fault()
        dist.all_reduce(pending, async_op=True)
        time.sleep(600)
    elif now == "python":
        atexit.register(time.sleep, 600)  # as cleanup that waits for the GPU
        idle()
        fail_now()
    elif now == "backward":
        idle()
        loss.register_hook(fail_now)
    elif now in ("card", "card in wait", "peer in wait"):
        pending = torch.ones(1, device=device)
        gpu_controls.busy(600)
        work = dist.all_reduce(pending, async_op=True)
        gpu_controls.fail_network(own_card=now != "peer in wait")
        while now == "card" or not work.is_completed():  # NCCL's watchdog aborts the process
            time.sleep(0.01)
        work.wait()
    elif now == "memory":
        torch.empty(1 << 42, device=device)
    elif now in ("kill", "reset", "lost"):
        time.sleep(1)  # the agent samples the GPUs after the first step
        if now == "lost":
            set_health(device.index, lost=True)
            fail_now()
        if now == "reset":
            set_health(device.index, xids=[95], ecc_errors=1, recovery_action=1)
        os.kill(os.getpid(), signal.SIGKILL)
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if now == "snapshot":  # the next CUDA calls are those of ftrain's step boundary
        idle()
        gpu_controls.fault()
        time.sleep(0.2)
weights = b"".join(p.detach().cpu().numpy().tobytes() for p in model.parameters())
Path(f"weights-{rank}").write_text(hashlib.sha256(weights).hexdigest())
dist.destroy_process_group()
