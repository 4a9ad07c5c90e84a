"""A job that trains slowly for a while from step ``at``.  options.json has the rest."""

import hashlib
import json
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

OPTIONS = json.loads(Path("options.json").read_text())
AT, TOTAL, ACCUMULATE = OPTIONS["at"], OPTIONS["total"], OPTIONS.get("accumulate", 1)
LAUNCHED = Path.cwd().name != "plain"


def take_time(step):
    if step == AT and dist.get_rank() == 0 and not Path("reached").exists():
        Path("reached").touch()
        time.sleep(OPTIONS.get("step_s", 0))
    time.sleep(0.1 if AT <= step < AT + 100 else 0.01)


def train():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.Linear(16, 16))
    if OPTIONS.get("sharded"):
        fully_shard(model)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters())
    steps = enumerate(range(TOTAL))
    if LAUNCHED:
        import ftrain

        session = ftrain.Session(model=model, optimizer=optimizer, total_steps=TOTAL)
        steps = session.steps()
    for step, _ in steps:
        if LAUNCHED:
            take_time(step)
        batch = torch.randn(4, 16, generator=torch.Generator().manual_seed(step))
        model(batch).square().mean().backward()
        if step % ACCUMULATE == ACCUMULATE - 1:
            optimizer.step()
            optimizer.zero_grad()
    weights = [p.full_tensor() if OPTIONS.get("sharded") else p for p in model.parameters()]
    digest = hashlib.sha256(b"".join(w.detach().numpy().tobytes() for w in weights)).hexdigest()
    with open(f"rank{dist.get_rank()}.jsonl", "a") as file:
        file.write(json.dumps({"what": "done", "result": digest}) + "\n")


dist.init_process_group("gloo")
train()
dist.destroy_process_group()
