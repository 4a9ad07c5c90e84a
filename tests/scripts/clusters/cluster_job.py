"""A DDP job with DataLoader workers.  With the argument ``plain`` it does not use ftrain.

It takes slow steps while the file ``slow`` exists, so that a test has time to disturb it.
"""

import hashlib
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

STEPS = 120

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 16))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
samples = torch.randn(2, STEPS * 4, 16)[rank]
loader = DataLoader(samples, batch_size=4, num_workers=1, multiprocessing_context="fork")
if "plain" in sys.argv:
    steps = enumerate(loader)
else:
    import ftrain

    steps = ftrain.Session(model=model, optimizer=optimizer, data=loader).steps()
for step, batch in steps:
    (model(batch) - batch.flip(1)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if Path("slow").exists():
        if rank == 0:
            with open("steps", "a") as file:
                print(step, file=file)
        time.sleep(0.3 + step / 40)  # short tests end soon, and the steps outlast long ones
weights = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
Path(f"weights-{rank}").write_text(hashlib.sha256(weights).hexdigest())
dist.destroy_process_group()
