"""One model and dataset for a Session, Trainer and Lightning, with ``launch.global_accumulation``.

With the argument ``plain`` it is the reference: one process without ftrain, whose batch is the
global one.
"""

import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, DistributedSampler

KIND, PLAIN = os.environ["KIND"], sys.argv[1:] == ["plain"]
RANK, WORLD = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
TOTAL = int(os.environ["TOTAL"])  # batches per step
BATCH = 2 * TOTAL if PLAIN else 2
SAMPLES = 2 * TOTAL * 6 - 1  # five steps; a sampler that pads for two or more ranks has six
EPOCHS = int(os.environ["EPOCHS"])

updates = itertools.count()
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
x, y = torch.randn(SAMPLES, 4), torch.randn(SAMPLES, 1)
network = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))


def loss_of(model, batch):
    return (model(x[batch]) - y[batch]).square().mean()


def record(**fields):
    if not RANK:
        with open("plain.jsonl" if PLAIN else "steps.jsonl", "a") as file:
            print(json.dumps(fields | {"world": WORLD}), file=file)


def stepped(step, epoch):
    """Record the weights.  While the file ``slow-WORLD`` exists, each step takes longer."""
    weights = torch.nn.utils.parameters_to_vector(network.parameters())
    record(step=step, epoch=epoch, weights=weights.tolist())
    until = time.monotonic() + min(3.0, 0.02 * 1.3 ** next(updates))
    while Path(f"slow-{WORLD}").exists() and time.monotonic() < until:
        time.sleep(0.02)


def optimizer_and_schedule(steps):
    optimizer = torch.optim.SGD(network.parameters(), lr=0.1, momentum=0.9)
    return optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)


def session_loop():
    samples = range(SAMPLES)
    sampler = DistributedSampler(samples, WORLD, RANK)
    loader = DataLoader(samples, BATCH, sampler=sampler, drop_last=PLAIN)
    total = 5 * EPOCHS - 2
    optimizer, schedule = optimizer_and_schedule(total)

    def update(step, epoch):
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
        stepped(step + 1, epoch)

    if PLAIN:
        for step in range(total):
            sampler.set_epoch(step // 5)
            loss_of(network, list(loader)[step % 5]).backward()
            update(step, step // 5)
        return
    import ftrain

    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(network)
    session = ftrain.Session(
        model=model, optimizer=optimizer, scheduler=schedule, data=loader, total_steps=total
    )
    for step, batch in session.steps():
        model.require_backward_grad_sync = not session.accumulating
        (loss_of(model, batch) / session.accumulate).backward()
        if not session.accumulating:
            update(step, session.epoch)


def huggingface():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.network = network

        def forward(self, batch):
            return {"loss": loss_of(self.network, batch)}

    class Recorder(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            stepped(state.global_step, round(state.epoch, 6))

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(rows[: 2 * TOTAL * 5])

    streams = KIND == "streaming"
    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH,
        dataloader_drop_last=PLAIN,
        num_train_epochs=EPOCHS,  # the linear schedule follows from it
        max_steps=5 * EPOCHS if streams else -1,
        learning_rate=0.01,
        use_cpu=True,
        ddp_backend=None if PLAIN else "gloo",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    rows = [{"batch": sample} for sample in range(SAMPLES)]
    data = Stream() if streams else rows
    Trainer(Model(), arguments, train_dataset=data, callbacks=[Recorder()]).train()


def lightning():
    import lightning as L

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network

        def training_step(self, batch, _):
            return loss_of(self.network, batch)

        def on_train_batch_end(self, outputs, batch, index):
            if (index + 1) % self.trainer.accumulate_grad_batches == 0:
                stepped(self.global_step, self.current_epoch)

        def validation_step(self, batch, _):
            record(validated=self.global_step)

        def configure_optimizers(self):
            optimizer, schedule = optimizer_and_schedule(self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    samples = range(SAMPLES)
    sampler = DistributedSampler(samples, 1, 0) if PLAIN else None  # as Lightning makes it
    loader = DataLoader(samples, BATCH, shuffle=not PLAIN, sampler=sampler, drop_last=PLAIN)
    trainer = L.Trainer(
        accelerator="cpu",
        strategy="auto" if PLAIN else "ddp",
        num_nodes=WORLD,
        precision="64-true",
        max_steps=5 * EPOCHS - 2,
        val_check_interval=3,
        check_val_every_n_epoch=None,
        num_sanity_val_steps=0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Module(), loader, DataLoader(range(1)))


{"session": session_loop, "lightning": lightning}.get(KIND, huggingface)()
