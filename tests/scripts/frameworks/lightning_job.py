"""A LightningModule with dropout, shuffling, accumulation, validation, metrics and callbacks."""

import os

import lightning
import torch
import torchmetrics
from framework_job import (
    LEFT_OUT,
    LOADS,
    OPTIONS,
    RANK,
    WITH_FTRAIN,
    Cursor,
    Rows,
    Stream,
    at,
    note_samples,
    report,
)
from lightning.pytorch import callbacks
from torch.utils.data import DataLoader

import ftrain


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return len(rows)

    def __getitem__(self, index):
        LOADS.append(index)
        return rows[index] + torch.rand(8) / 100


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(
            torch.nn.Linear(8, 16),
            torch.nn.BatchNorm1d(16),
            torch.nn.Dropout(0.1),
            torch.nn.Linear(16, 8),
        )
        self.mean = torchmetrics.MeanMetric()
        self.automatic_optimization = not OPTIONS.get("manual")
        self.seen = 0
        self.epochs = []

    def configure_model(self):
        if OPTIONS.get("fsdp2"):
            from torch.distributed.fsdp import fully_shard

            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def on_before_batch_transfer(self, batch, _):
        """Lightning leaves out a batch that is None."""
        step = self.trainer.fit_loop.epoch_loop._batches_that_stepped
        return None if self.trainer.training and step in LEFT_OUT else batch

    def training_step(self, batch, index):
        batch = torch.cat(batch) if isinstance(batch, list) else batch
        note_samples(self.global_step, batch[:, 0].long().tolist())
        at("batch", self.seen)
        at("step", self.trainer.fit_loop.epoch_loop._batches_that_stepped)
        self.seen += 1
        loss = (self.net(batch) - batch / 50).square().mean() / temperature.value
        loss = loss * (1 + self.seen / 100)
        self.log("train_loss", loss, on_epoch=True, sync_dist=True)
        if index == 0:
            self.log("first_loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        self.mean(loss.detach())
        self.log("mean", self.mean, on_step=False, on_epoch=True)
        if not self.automatic_optimization:
            self.manual_backward(loss)
            for optimizer in self.optimizers():
                optimizer.step()
                optimizer.zero_grad()
        return loss

    def validation_step(self, batch, index):
        if not self.trainer.sanity_checking:
            at("validation", self.current_epoch)
        self.log("val_loss", (self.net(batch) - batch / 50).square().mean(), sync_dist=True)

    def on_train_epoch_end(self):
        metrics = self.trainer.callback_metrics
        self.epochs.append({name: value.item() for name, value in metrics.items()})
        at("epoch_end", self.current_epoch)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["own"] = self.seen, self.epochs

    def on_load_checkpoint(self, checkpoint):
        self.seen, self.epochs = checkpoint["own"]

    def configure_optimizers(self):
        if not self.automatic_optimization:
            first, last = self.net[:2].parameters(), self.net[2:].parameters()
            return torch.optim.Adam(first, 0.01), torch.optim.SGD(last, 0.01, momentum=0.9)
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        if OPTIONS.get("one_cycle"):  # asking for the number of steps creates the loader early
            steps = self.trainer.estimated_stepping_batches
            scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, steps)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.9)
        decay = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        return [optimizer], [decay, {"scheduler": plateau, "monitor": "train_loss"}]

    def train_dataloader(self):
        if OPTIONS.get("stream"):
            return DataLoader((Cursor if OPTIONS.get("cursor") else Stream)(rows[RANK::2]), 2)
        data = Rows(rows) if "unloadable" in OPTIONS else Noisy()
        loader = DataLoader(
            data, OPTIONS.get("batch", 2), shuffle=True, **OPTIONS.get("loader", {})
        )
        return [loader, DataLoader(rows[:20], 2, shuffle=True)] if OPTIONS.get("two") else loader

    def val_dataloader(self):
        return DataLoader(rows[:8], 2, **OPTIONS.get("loader", {}))


class Temperature(lightning.Callback):
    """State that every kind of hook changes, and that the loss depends on."""

    value = 1.0

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]

    def on_train_start(self, trainer, module):
        self.value += torch.rand(()).item() / 10

    def on_train_epoch_start(self, trainer, module):
        self.value *= 1.1
        at("epoch_start", trainer.current_epoch)

    def on_train_batch_end(self, trainer, *_):
        trainer.should_stop |= trainer.global_step == OPTIONS.get("stop_at")

    def on_validation_end(self, trainer, module):
        if not trainer.sanity_checking:
            self.value += trainer.callback_metrics["val_loss"].item() / 100


lightning.seed_everything(0)
rows = torch.rand(52, 8) / 2
rows[:, 0] += torch.arange(52)  # 13 batches a rank: 6 whole steps and a short one
if OPTIONS.get("stateless"):
    del Temperature.state_dict, Temperature.load_state_dict
temperature = Temperature()
best = callbacks.ModelCheckpoint(monitor="val_loss", save_last=True, **OPTIONS.get("saving", {}))
chosen = [temperature, best]
if OPTIONS.get("early_stopping"):
    chosen.append(callbacks.EarlyStopping("val_loss", min_delta=100, patience=2))
if OPTIONS.get("averaging"):
    chosen.append(callbacks.WeightAveraging())
arguments = {
    "accelerator": "cpu",
    "devices": int(os.environ["WORLD_SIZE"]),
    "strategy": lightning.pytorch.strategies.ModelParallelStrategy(2, 1)
    if OPTIONS.get("fsdp2")
    else "ddp",
    "max_epochs": 3,
    "accumulate_grad_batches": 1 if OPTIONS.get("manual") else 2,
    "logger": lightning.pytorch.loggers.CSVLogger("logs"),
    "log_every_n_steps": 3,
    "enable_model_summary": False,
}
if OPTIONS.get("scaler"):  # the first steps overflow
    scaler = torch.amp.GradScaler("cpu", 2.0**24, backoff_factor=2.0**-6)
    arguments["plugins"] = lightning.pytorch.plugins.MixedPrecision("16-mixed", "cpu", scaler)
model = Model()
trainer = lightning.Trainer(**arguments | OPTIONS.get("arguments", {}), callbacks=chosen)
if WITH_FTRAIN and not OPTIONS.get("unchanged"):
    ftrain.attach(trainer)
trainer.fit(model, ckpt_path=OPTIONS.get("resume"))
at("trained", 0)
report(
    model,
    steps=trainer.global_step,
    epoch=trainer.current_epoch,
    temperature=temperature.value,
    epochs=model.epochs,
    scale=OPTIONS.get("scaler") and scaler.get_scale(),
    rates=[group["lr"] for one in trainer.optimizers for group in one.param_groups],
    best=[float(best.best_model_score), os.path.exists(best.best_model_path)],
)
