"""Trains with Trainer or Lightning for 3 epochs of 150 steps, each of two batches.

The option ``event`` is a place, a step, and what happens there.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from framework_job import OPTIONS, RANK, WITH_FTRAIN, report

import ftrain
from ftrain.checkpoint.storage.durable import DurableStore

BY_STEPS = OPTIONS["by"] == "steps"
EVERY, SAVE_EVERY = 170, 220  # steps
torch.manual_seed(0)
ROWS = torch.randn(1200, 8)


def has_checkpoint(step):
    return any(one.version.step >= step for one in DurableStore("run/checkpoints").versions())


def at(place, step):
    """Returns whether to stop."""
    where, when, action = OPTIONS.get("event", ("", 0, ""))
    if (action, place) == ("kill", "step end") and step > when and not has_checkpoint(when):
        time.sleep(0.1)  # the run must not end before a busy machine has written it
    if (where, when) != (place, step) or Path("killed").exists():
        return False
    if action == "wait":
        Path("waits").touch()
        time.sleep(300)
    if action == "kill" and RANK == 0:
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return action in ("stop", "exit")


def exit_at(place, step):
    if at(place, step):
        sys.exit(0)


def network():
    return torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))


def loss_of(net, rows):
    time.sleep(0.003 * WITH_FTRAIN)
    return net(rows).square().mean()


def with_huggingface():
    import transformers

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.net = network()

        def forward(self, x):
            return {"loss": loss_of(self.net, x)}

    class Events(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if at("before update", state.global_step):
                sys.exit(0)

        def on_step_end(self, args, state, control, **_):
            exit_at("step end", state.global_step)
            control.should_training_stop |= at("flag", state.global_step)

        def on_evaluate(self, args, state, control, **_):
            exit_at("evaluation", state.global_step)

        def on_save(self, args, state, control, **_):
            at("saved", state.global_step)

        def on_epoch_end(self, args, state, control, **_):
            exit_at("epoch end", state.global_step)

    arguments = transformers.TrainingArguments(
        "out",
        num_train_epochs=3,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        eval_strategy="steps" if BY_STEPS else "epoch",
        eval_steps=EVERY,
        save_steps=SAVE_EVERY,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
    )
    rows = [{"x": row} for row in ROWS]
    trainer = transformers.Trainer(
        Model(), arguments, train_dataset=rows, eval_dataset=rows[:8], callbacks=[Events()]
    )
    (ftrain.attach(trainer) if WITH_FTRAIN else trainer).train()
    report(trainer.model, steps=trainer.state.global_step)


def with_lightning():
    import lightning

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(ROWS[RANK::2])

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = network()

        def training_step(self, batch):
            return loss_of(self.net, batch)

        def validation_step(self, batch):
            loss_of(self.net, batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    class Events(lightning.Callback):
        def on_train_batch_start(self, trainer, module, batch, index):
            if at("before update", trainer.global_step):
                sys.exit(0)

        def on_train_batch_end(self, trainer, module, outputs, batch, index):
            exit_at("step end", trainer.global_step)
            trainer.should_stop |= at("flag", trainer.global_step)

        def on_validation_end(self, trainer, module):
            exit_at("evaluation", trainer.global_step)

        def on_train_epoch_end(self, trainer, module):
            exit_at("epoch end", trainer.global_step)

    class Checkpoint(lightning.pytorch.callbacks.ModelCheckpoint):
        def on_train_batch_end(self, trainer, *arguments):
            super().on_train_batch_end(trainer, *arguments)
            at("saved", trainer.global_step)

    by_steps = {"val_check_interval": 2 * EVERY, "check_val_every_n_epoch": None}
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        max_epochs=3,
        accumulate_grad_batches=2,
        num_sanity_val_steps=0,
        callbacks=[Events(), Checkpoint("out", every_n_train_steps=SAVE_EVERY)],
        **dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False),
        **(by_steps if BY_STEPS else {}),
    )
    model = Model()
    data = torch.utils.data.DataLoader(Stream() if OPTIONS["by"] == "stream" else ROWS, 2)
    validation = torch.utils.data.DataLoader(ROWS[:8], 2)
    (ftrain.attach(trainer) if WITH_FTRAIN else trainer).fit(model, data, validation)
    logged_steps = trainer.fit_loop.epoch_loop._batches_that_stepped
    report(model, steps=trainer.global_step, logged_steps=logged_steps)


with_lightning() if OPTIONS["framework"] == "lightning" else with_huggingface()
