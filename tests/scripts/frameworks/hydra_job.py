"""A Hydra program that opens its W&B run before its trainer, and has a LoRA layer of its own."""

import logging
import os
import signal
import time
from pathlib import Path

import hydra
import lightning
import torch
import wandb
from hydra.core.hydra_config import HydraConfig


class LoraLine(lightning.LightningModule):
    def __init__(self, lr, alpha):
        super().__init__()
        self.save_hyperparameters("lr")
        self.layer, self.alpha = torch.nn.Linear(4, 1), alpha

    def training_step(self, batch, _):
        return (self.alpha * self.layer(batch) - batch.sum(1, keepdim=True)).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.hparams.lr)


class LogSteps(lightning.Callback):
    def on_train_batch_end(self, trainer, *_):
        if trainer.is_global_zero:
            wandb.log({"step": trainer.global_step})
            if trainer.global_step == int(os.environ.get("STOP_AT", 0)):
                os.kill(os.getppid(), signal.SIGUSR1)
                time.sleep(1)


@hydra.main()
def main(config):
    folder = Path(HydraConfig.get().runtime.output_dir)
    logging.getLogger().info("lr %s, alpha %s", config.lr, config.alpha)
    if os.environ.get("RANK", "0") == "0":
        wandb.init(config={"lr": config.lr})
        (folder / f"settings-{config.name}-{config.alpha}.txt").write_text(str(config))
    torch.manual_seed(0)
    model = LoraLine(config.lr, config.alpha)
    trainer = lightning.Trainer(
        max_epochs=2,
        default_root_dir=folder / config.name,
        accelerator="cpu",
        devices=int(os.environ.get("WORLD_SIZE", 1)),
        callbacks=[LogSteps()],
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(model, torch.utils.data.DataLoader(torch.randn(32, 4), batch_size=4))
    if trainer.is_global_zero:
        (folder / "result.txt").write_text(f"{config.name} {model.layer.weight.tolist()}")


if __name__ == "__main__":
    main()
