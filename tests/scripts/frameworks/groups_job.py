"""One model under either trainer, as a replica group or without ftrain.

It has a frozen base, clips its gradients and accumulates two batches.  With two groups an epoch has
five batches, so its last step is short.
"""

import json
import os
import signal
import time
from pathlib import Path

import torch
from framework_job import OPTIONS, RANK, WITH_FTRAIN, Stream
from groups_model import BATCH, CLIP, RATE, ROWS, Net, weights_of
from torch.utils.data import DataLoader, DistributedSampler

import ftrain
from ftrain.comms.environment import rank_environment
from ftrain.runtime import session
from ftrain.runtime.extensions.replicas.identity import group_of

GROUP = group_of(rank_environment())
RESTARTED = Path("killed").exists() and GROUP == 0
STEPS = OPTIONS.get("steps", -1)
SAMPLES = list(range(GROUP, len(ROWS), 2) if OPTIONS.get("own_data") else range(len(ROWS)))
own_steps = 0


def record(**values):
    with open(f"log-{GROUP}-{RANK}.jsonl", "a") as file:
        file.write(json.dumps({**values, "restarted": RESTARTED}) + "\n")


def stops_after(step, rate):
    """With the option ``kill``: group 0 dies, returns after step 8, and soon stops training."""
    global own_steps
    own_steps += 1
    record(step=step, rate=rate)
    if WITH_FTRAIN and step == OPTIONS.get("stop_at") and not Path("resumed").exists():
        Path(f"waits-{GROUP}").touch()
        while not session._current().stopping:
            time.sleep(0.05)
    if not OPTIONS.get("kill"):
        return WITH_FTRAIN and step == OPTIONS.get("pause_at")
    if GROUP == 0 and step == 3 and not RESTARTED and RANK == 0:
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if GROUP == 1 and step >= 8:
        Path("return").touch()
        time.sleep(0.2)  # few steps pass until it is back
    return RESTARTED and own_steps >= 3


def attached(trainer):
    if WITH_FTRAIN and "replicas" in OPTIONS:
        shard = False if OPTIONS.get("own_data") else None
        ftrain.attach(trainer, replicas=OPTIONS["replicas"], shard_data=shard)
    return trainer


def huggingface():
    import transformers

    class Model(Net):
        def forward(self, index):
            rate = {"lr": trainer.optimizer.param_groups[0]["lr"], "at": trainer.state.global_step}
            record(samples=index.tolist(), epoch=int(trainer.state.epoch), **rate)
            time.sleep(OPTIONS.get("batch_s", (0, 0))[GROUP])
            return {"loss": super().forward(index)}

    class Watch(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, optimizer, **_):
            if stops_after(state.global_step, optimizer.param_groups[0]["lr"]):
                control.should_training_stop = True

    arguments = transformers.TrainingArguments(
        f"out-{GROUP}",
        use_cpu=True,
        num_train_epochs=3,
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=2,
        max_grad_norm=CLIP,
        optim="sgd",
        learning_rate=RATE,
        logging_steps=OPTIONS.get("logging_steps", 1),
        save_steps=1,
        seed=0,
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
        report_to="none",
    )
    data = [{"index": index} for index in SAMPLES]
    data = Stream(data) if OPTIONS.get("stream") else data
    trainer = transformers.Trainer(Model(), arguments, train_dataset=data, callbacks=[Watch()])
    attached(trainer).train()
    trainer.save_model()
    logged = [entry["step"] for entry in trainer.state.log_history if "loss" in entry]
    if "logging_steps" in OPTIONS:
        assert all("grad_norm" in entry for entry in trainer.state.log_history if "loss" in entry)
    if "batch_s" not in OPTIONS:  # else some steps are skipped, and have no loss
        assert logged == list(range(1, trainer.state.global_step + 1)), logged
    return trainer.model, trainer.state.global_step


def lightning():
    import lightning as pl

    class Model(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.stepped = Net(), 0

        def training_step(self, index):
            record(samples=index.tolist(), epoch=self.current_epoch)
            self.log("loss", loss := self.net(index))
            self.stepped = self.global_step
            return loss

        def on_train_batch_end(self, *_):
            rate = trainer.optimizers[0].param_groups[0]["lr"]
            if self.global_step > self.stepped and stops_after(self.global_step, rate):
                trainer.should_stop = True

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), RATE)
            steps = trainer.estimated_stepping_batches
            decay = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
            return [optimizer], [{"scheduler": decay, "interval": "step"}]

    ranks, plugins = int(os.environ["WORLD_SIZE"]), None
    if OPTIONS.get("scaler"):  # the first steps overflow
        scaler = torch.amp.GradScaler("cpu", 2.0**24, backoff_factor=2.0**-6)
        plugins = pl.pytorch.plugins.MixedPrecision("16-mixed", "cpu", scaler)
    saving = {"filename": "checkpoint-{step}", "auto_insert_metric_name": False, "save_top_k": -1}
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=ranks,
        strategy="ddp" if ranks > 1 else "auto",
        max_epochs=3 if STEPS < 0 else -1,
        max_steps=STEPS,
        accumulate_grad_batches=2,
        gradient_clip_val=CLIP,
        plugins=plugins,
        callbacks=pl.pytorch.callbacks.ModelCheckpoint(
            f"out-{GROUP}", every_n_train_steps=1, **saving
        ),
        logger=pl.pytorch.loggers.CSVLogger(f"logs-{GROUP}"),
        log_every_n_steps=1,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    loader = DataLoader(SAMPLES, BATCH, shuffle=True)
    if OPTIONS.get("stream"):
        loader = DataLoader(Stream(SAMPLES[RANK::ranks]), BATCH)
    elif OPTIONS.get("scaler"):  # the same order for two groups as for two ranks
        loader = DataLoader(SAMPLES, BATCH, sampler=DistributedSampler(SAMPLES, ranks, RANK))
    model = Model()
    attached(trainer).fit(model, loader)
    trainer.save_checkpoint(f"out-{GROUP}/model.ckpt")
    return model.net, trainer.global_step


while RESTARTED and not Path("return").exists():
    time.sleep(0.05)
net, steps = {"huggingface": huggingface, "lightning": lightning}[OPTIONS["trainer"]]()
result = {"weights": weights_of(net).tolist(), "steps": steps}
if not (WITH_FTRAIN and RANK):
    Path(f"result{GROUP + RANK}.json").write_text(json.dumps(result))
