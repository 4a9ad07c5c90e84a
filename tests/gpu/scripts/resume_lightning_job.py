"""Lightning with DDP, float16, BatchNorm, dropout, and metrics that are half summed at the kill."""

import lightning
import torch
import torchmetrics
from resume_probe import LAYOUT, STEPS, WITH_FTRAIN, Probe, state_of
from torch import nn
from torch.utils.data import DataLoader

import ftrain


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        layers = nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.2), nn.Linear(16, 8)
        self.net = nn.Sequential(*layers)
        self.error = torchmetrics.MeanSquaredError(num_outputs=8)
        self.epochs = []

    def training_step(self, batch):
        output = self.net(batch).float()
        loss = nn.functional.mse_loss(output, batch.roll(1, 1))
        self.error.update(output.detach(), batch)
        self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        probe.in_step(self.global_step)
        return loss

    def on_train_epoch_end(self):
        self.epochs.append([self.trainer.callback_metrics["loss"].item()])
        self.epochs[-1] += self.error.compute().tolist()
        self.error.reset()

    def on_save_checkpoint(self, checkpoint):
        checkpoint["epochs"] = self.epochs

    def on_load_checkpoint(self, checkpoint):
        self.epochs = checkpoint["epochs"]

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


lightning.seed_everything(0)
model = Model()
trainer = lightning.Trainer(
    accelerator="cuda",
    **LAYOUT,
    strategy="ddp",
    precision="16-mixed",
    max_steps=STEPS,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
if WITH_FTRAIN:
    ftrain.attach(trainer)
probe = Probe("lightning")
trainer.fit(model, DataLoader(torch.randn(56, 8), 4, shuffle=True))  # 7 steps an epoch
assert torch.distributed.get_backend() == "nccl"
scaler = trainer.precision_plugin.scaler.state_dict()
probe.report(state_of(model, trainer.optimizers[0]), epochs=model.epochs, scaler=scaler)
