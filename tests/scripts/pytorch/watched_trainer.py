"""DDP with or without a Session, for comparisons of ``preset=watch`` with torchrun.

Arguments: the steps, and ``session``.  It waits before the last step for as long as the file
``hold`` exists, while it goes on with updates that change nothing.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

# Under a fork server, torch would have been imported before this line.
IMPORTED_EARLY = "torch" in sys.modules
STEPS = int(sys.argv[1])
HAS_SESSION = "session" in sys.argv
RANK = int(os.environ["RANK"])

if HAS_SESSION:
    from ftrain import Session  # which imports torch

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402


def on_term(number, frame):
    time.sleep(1)  # as a save would
    Path(f"terminated-{RANK}").touch()
    os._exit(0)


def is_held():
    held = torch.tensor(float(os.path.exists("hold")))
    dist.all_reduce(held)
    return bool(held)


def train():
    seed = torch.initial_seed()
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    optimizer = torch.optim.AdamW(model.parameters())
    steps = range(STEPS)
    if HAS_SESSION:
        settings = ["checkpoint.every_steps=10"]
        session = Session(model=model, optimizer=optimizer, total_steps=STEPS, config=settings)
        steps = (step for step, _ in session.steps())
    trained = []
    for step in steps:
        if str(step) == os.environ.get("KILL_AT") and RANK == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        while step == STEPS - 1 and is_held():
            optimizer.step()  # without gradients
            time.sleep(0.05)
        model(torch.full((4, 8), (step + RANK) % 5 / 5)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        trained.append(step)
        time.sleep(0.03)
    result = {
        "weights": model.module.weight.tolist(),
        "first_step": trained[0],
        "seed": seed,
        "imported_early": IMPORTED_EARLY,
        "threads": torch.get_num_threads(),
        "command": sys.orig_argv[1:2],
    }
    Path(f"result-{RANK}.json").write_text(json.dumps(result))


signal.signal(signal.SIGTERM, on_term)
Path(f"pid-{RANK}").write_text(str(os.getpid()))
dist.init_process_group("gloo")
train()
dist.destroy_process_group()
print(f"rank {RANK} is done")
