"""A job whose schedule is as long as its epochs are at the present number of ranks.

The argument chooses the loop.  Each update is recorded with its learning rate and its samples.
"""

import itertools
import json
import math
import os
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, DistributedSampler

KIND = sys.argv[1]
RANK, WORLD = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
SAMPLES, BATCH, BASE = int(os.environ.get("SAMPLES", "48")), 2, 0.01
EPOCHS, ACCUMULATE = int(os.environ.get("EPOCHS", "4")), int(os.environ.get("ACCUMULATE", "1"))

SCHEDULE = dict.fromkeys(("warmup_max_lr", "warmup_num_steps", "total_num_steps"), "auto")
DEEPSPEED = {
    "train_micro_batch_size_per_gpu": "auto",
    "zero_optimization": {"stage": 2},
    "optimizer": {"type": "AdamW", "params": {"lr": "auto", "torch_adam": True}},
    "scheduler": {"type": "WarmupDecayLR", "params": SCHEDULE},
}

torch.manual_seed(0)
x, y = torch.randn(SAMPLES, 4), torch.randn(SAMPLES, 1)
network = torch.nn.Linear(4, 1)
updates, samples = itertools.count(), []


def loss_of(model, batch):
    samples.extend(batch.tolist())
    return (model(x[batch]) - y[batch]).square().mean()


def record(step, epoch, optimizer):
    """Before an update.  While the file ``slow-WORLD`` exists, each one takes longer."""
    row = {"step": step, "epoch": epoch, "world": WORLD, "samples": samples.copy()}
    samples.clear()
    with open(f"steps-{RANK}.jsonl", "a") as file:
        print(json.dumps(row | {"lr": optimizer.param_groups[0]["lr"]}), file=file)
    until = time.monotonic() + min(3.0, 0.02 * 1.3 ** next(updates))
    while Path(f"slow-{WORLD}").exists() and time.monotonic() < until:
        time.sleep(0.02)


def session_loop():
    import ftrain

    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.SGD(model.parameters(), lr=BASE)
    loader = DataLoader(range(SAMPLES), BATCH, sampler=DistributedSampler(range(SAMPLES)))
    total = EPOCHS * len(loader)
    scheduler = None
    if KIND == "session":
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total)

    def get_lr(step):
        """The last two are wrong after a shrink at a step beyond 12."""
        if KIND == "by epoch":
            return BASE * (1 - (session.epoch * len(loader) + session.batch_index) / total)
        if KIND == "jumps":
            return BASE * (1 - step / total)
        if KIND == "raises" and step > 12 * WORLD:
            raise ValueError("beyond the schedule")
        return BASE * max(0, 1 - step / (12 * WORLD))

    total = total if KIND in ("session", "jumps", "by epoch") else 24
    session = ftrain.Session(
        model=model, optimizer=optimizer, scheduler=scheduler, data=loader, total_steps=total
    )
    for step, batch in session.steps():
        if scheduler is None:
            optimizer.param_groups[0]["lr"] = get_lr(step)
        loss_of(model, batch).backward()
        optimizer.step()
        record(step, session.epoch, optimizer)
        optimizer.zero_grad()
        if scheduler is not None:
            scheduler.step()


def own_batches():
    """As in nanoGPT: a step is an update, with as many batches as keep the global one."""
    import ftrain

    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.SGD(model.parameters(), lr=BASE)
    for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=30).steps():
        for _ in range(4 // WORLD):
            loss_of(model, torch.randint(SAMPLES, (BATCH,))).backward()
        record(step, 0, optimizer)
        optimizer.step()
        optimizer.zero_grad()


def accelerate():
    """As in diffusers' examples."""
    import transformers
    from accelerate import Accelerator

    import ftrain

    accelerator = Accelerator(cpu=True)
    optimizer = torch.optim.SGD(network.parameters(), lr=BASE)
    total = EPOCHS * SAMPLES // BATCH // 2
    scheduler = transformers.get_scheduler("linear", optimizer, 0, total * WORLD)
    model, optimizer, scheduler, loader = accelerator.prepare(
        network, optimizer, scheduler, DataLoader(range(SAMPLES), BATCH, shuffle=True)
    )
    session = ftrain.Session(
        model=model, optimizer=optimizer, scheduler=scheduler, data=loader, total_updates=total
    )
    for step, batch in session.steps():
        accelerator.backward(loss_of(model, batch))
        record(step, session.epoch, optimizer)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()


def huggingface():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.network = network

        def forward(self, batch, input_ids=None):
            return {"loss": loss_of(self.network, batch)}

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return ({"batch": sample} for sample in range(SAMPLES))

    class Recorder(TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, optimizer, **_):
            record(state.global_step, math.floor(state.epoch + 1e-9), optimizer)

    if "DEEPSPEED" in os.environ:
        import deepspeed

        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it compiles for minutes
    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATE,
        num_train_epochs=EPOCHS,
        max_steps=int(os.environ.get("MAX_STEPS", "-1")),
        learning_rate=BASE,
        use_cpu=True,
        ddp_backend="gloo",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        train_sampling_strategy="group_by_length" if "BY_LENGTH" in os.environ else "random",
        deepspeed=DEEPSPEED if "DEEPSPEED" in os.environ else None,
    )
    rows = [{"batch": sample} for sample in range(SAMPLES)]
    if "BY_LENGTH" in os.environ:
        rows = [row | {"input_ids": [0]} for row in rows]
    if "STREAM" in os.environ:
        rows = Stream()
    trainer = Trainer(Model(), arguments, train_dataset=rows, callbacks=[Recorder()])
    trainer.train()
    print(f"ended at step {trainer.state.global_step} of {trainer.state.max_steps}")


def lightning():
    import lightning as L

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network

        def training_step(self, batch, _):
            return loss_of(self.network, batch)

        def on_before_optimizer_step(self, optimizer):
            record(self.global_step, self.current_epoch, optimizer)

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=BASE)
            schedule = torch.optim.lr_scheduler.OneCycleLR(
                optimizer,
                BASE,
                total_steps=self.trainer.estimated_stepping_batches,
                pct_start=0.05,
                anneal_strategy="linear",
            )
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    trainer = L.Trainer(
        accelerator="cpu",
        strategy="ddp",
        num_nodes=WORLD,
        max_epochs=EPOCHS,
        accumulate_grad_batches=ACCUMULATE,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Module(), DataLoader(range(SAMPLES), BATCH, shuffle=True))


loops = {"accelerate": accelerate, "huggingface": huggingface, "lightning": lightning}
loops["own batches"] = own_batches
loops.get(KIND, session_loop)()
