"""What the loops in docs/reference/frameworks.md leave out.  An epoch has 13 batches a rank."""

import json
from pathlib import Path

import torch
from framework_job import RANK, at, report
from torch.utils.data import DataLoader

epochs, accumulation, max_updates = 4, 3, 12
torch.manual_seed(0)
rows = torch.randn(52, 8)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.1), torch.nn.Linear(16, 8))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
loader = DataLoader(rows, 2, shuffle=True)
torch.manual_seed(RANK)


def compute_loss(model, batch):
    if session := globals().get("session"):
        at("batch", session.step)
    return (model(batch) - batch).square().mean()


def validate(model, updates):
    at("validation", updates)
    torch.distributed.barrier()
    model.eval()
    with torch.no_grad():
        loss = (model(rows) - rows).square().mean().item()
    Path(f"validation{RANK}-{updates}.json").write_text(json.dumps([updates, loss]))


def finish(updates):
    if session := globals().get("session"):
        assert session.updates == updates
    paths = Path().glob(f"validation{RANK}-*.json")
    validations = sorted(json.loads(path.read_text()) for path in paths)
    adam_steps = int(next(iter(optimizer.state.values()))["step"])
    rate = scheduler.get_last_lr()
    report(model, updates=updates, adam_steps=adam_steps, rate=rate, validations=validations)
