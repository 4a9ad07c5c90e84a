"""A loop over what ``accelerator.prepare()`` returns, with dropout, shuffling and accumulation."""

import accelerate
import torch
from framework_job import LEFT_OUT, OPTIONS, WITH_FTRAIN, Cursor, Stream, at, report
from torch.utils.data import DataLoader

import ftrain


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return len(rows)

    def __getitem__(self, index):
        return rows[index] + torch.rand(8) / 100


accelerator = accelerate.Accelerator(
    cpu=True,
    gradient_accumulation_steps=2,
    dataloader_config=accelerate.DataLoaderConfiguration(**OPTIONS.get("config", {})),
)
torch.manual_seed(0)
rows = torch.randn(52, 8)  # 13 batches a rank: 6 whole steps and a short one
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.1), torch.nn.Linear(16, 8))
torch.manual_seed(accelerator.process_index)
if OPTIONS.get("scaler"):  # as under fp16 on a GPU; the first steps overflow
    accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127, growth_interval=3)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
if OPTIONS.get("stream"):
    loader = DataLoader((Cursor if OPTIONS.get("cursor") else Stream)(rows), 2)
else:
    loader = DataLoader(Noisy(), 2, shuffle=True, **OPTIONS.get("loader", {}))
model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)
validation = accelerator.prepare(DataLoader(rows[:8], 2, generator=torch.Generator()))

state = {}
if WITH_FTRAIN:
    session = ftrain.Session(model=model, optimizer=optimizer, scheduler=scheduler, data=loader)
    state = session.state
state.setdefault("batches", 0)
state.setdefault("updates", 0)
state.setdefault("validation", [])
for epoch in session.epochs(3) if WITH_FTRAIN else range(3):
    model.train()
    for step, batch in session.steps() if WITH_FTRAIN else enumerate(loader, 13 * epoch):
        if step in LEFT_OUT:
            continue
        at("batch", state["batches"])
        state["batches"] += 1
        with accelerator.accumulate(model):
            accelerator.backward((model(batch) - batch).square().mean() * 100)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        state["updates"] += accelerator.sync_gradients
        assert not WITH_FTRAIN or session.updates == state["updates"]
    at("epoch_end", epoch)
    model.eval()
    with torch.no_grad():
        losses = [accelerator.gather_for_metrics(model(batch) - batch) for batch in validation]
    state["validation"].append(torch.cat(losses).square().mean().item())
report(
    model,
    steps=int(next(iter(optimizer.state.values()))["step"]),
    rate=scheduler.get_last_lr(),
    scale=accelerator.scaler and accelerator.scaler.get_scale(),
    **state,
)
