"""Trainer or Lightning, by the first argument, with all three trackers.  One kill."""

import os
import signal
import sys
from pathlib import Path

import lightning
import mlflow
import torch
import transformers
import wandb
from lightning.pytorch import loggers

import ftrain
from ftrain.runtime.extensions.trackers.hooks import tracker_history

STEPS, URI = 8, sys.argv[2]
rows = [{"x": row} for row in torch.randn(STEPS, 4)]


def kill_once(step, flush):
    if step == 5 and not Path("killed").exists():
        Path("killed").touch()
        assert wandb.run.step >= 0  # an answer: the service has read all that was logged
        flush()
        tracker_history().close()
        os.kill(os.getpid(), signal.SIGKILL)


class Net(torch.nn.Linear):
    def forward(self, x):
        kill_once(trainer.state.global_step, mlflow.flush_async_logging)
        return {"loss": super().forward(x).square().mean()}


class OwnLoss(transformers.Trainer):
    def compute_loss(self, model, inputs, **named):
        # The launch has no number of ranks, so no DDP hides the model's attributes.
        return super().compute_loss(model, inputs, **named) / model.in_features


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        kill_once(self.global_step, self.loggers[0].experiment.flush)
        loss = self.net(batch["x"]).square().mean()
        self.log("loss", loss)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


if sys.argv[1] == "trainer":
    mlflow.set_tracking_uri(URI)
    arguments = transformers.TrainingArguments(
        "output",
        use_cpu=True,
        max_steps=STEPS,
        per_device_train_batch_size=1,
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
        report_to=["wandb", "mlflow", "tensorboard"],
    )
    trainer = OwnLoss(Net(4, 1), arguments, train_dataset=rows)
    ftrain.attach(trainer)
    trainer.train()
else:
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_steps=STEPS,
        log_every_n_steps=1,
        enable_checkpointing=False,
        enable_progress_bar=False,
        logger=[
            loggers.TensorBoardLogger("."),
            loggers.WandbLogger(),
            loggers.MLFlowLogger(tracking_uri=URI),
        ],
    )
    ftrain.attach(trainer)
    trainer.fit(Module(), torch.utils.data.DataLoader(rows))
