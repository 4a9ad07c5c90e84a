"""A script with state that it neither registers nor keeps, for each framework."""

import hashlib
import json
import os
import signal
import time
from pathlib import Path

import torch

import ftrain

FRAMEWORK = Path("framework").read_text()
STEPS = 10


def kill_at(step):
    if step == 8 and Path("kill").exists():
        Path("kill").unlink()
        os.kill(os.getpid(), signal.SIGKILL)


def transformers():
    import transformers as hf

    class Cooling(hf.TrainerCallback):
        def __init__(self):
            self._temperature, self.printed, self.began = 1.0, 0, time.time()

        def on_step_begin(self, args, state, control, model, **_):
            self.began = time.time()
            kill_at(state.global_step)

        def on_pre_optimizer_step(self, args, state, control, model, **_):
            self._temperature *= 0.9
            model.lm_head.weight.grad.mul_(self._temperature)

        def on_step_end(self, args, state, control, **_):
            self.printed += 1
            print(self.printed, time.time() - self.began)

    hf.set_seed(3)
    sizes = {"vocab_size": 128, "n_embd": 16, "n_layer": 1, "n_head": 2, "n_positions": 32}
    model = hf.GPT2LMHeadModel(hf.GPT2Config(**sizes, bos_token_id=1, eos_token_id=1))
    quiet = {"save_strategy": "no", "report_to": "none", "disable_tqdm": True}
    arguments = hf.TrainingArguments("out", use_cpu=True, max_steps=STEPS, **quiet)
    samples = [{"input_ids": row, "labels": row} for row in torch.randint(128, (32, 4))]
    ftrain.attach(
        hf.Trainer(model, arguments, train_dataset=samples, callbacks=[Cooling()])
    ).train()
    return model


def lightning():
    import lightning

    class Net(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer, self.previous = torch.nn.Linear(4, 1), torch.zeros(2, 4)
            self.losses, self.saved = [], 0

        def training_step(self, batch):
            kill_at(self.global_step)
            self.saved += 1
            loss = self.layer(batch + self.previous).square().mean() / self.saved
            self.previous = batch
            self.losses.append(loss.detach())
            return loss

        def on_train_epoch_end(self):
            self.log("mean", torch.stack(self.losses).mean())
            self.losses.clear()

        def on_save_checkpoint(self, checkpoint):
            checkpoint["saved"] = self.saved

        def on_load_checkpoint(self, checkpoint):
            self.saved = checkpoint["saved"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

    class Decay(lightning.Callback):
        """It changes only after the steps that ftrain looks at."""

        def __init__(self):
            self.epochs = 0

        def on_train_start(self, trainer, module):
            self.epochs = 0

        def on_train_epoch_end(self, trainer, module):
            self.epochs += 1
            trainer.optimizers[0].param_groups[0]["lr"] = 0.01 / (1 + self.epochs)

    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar"), False)
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=3, callbacks=[Decay()], **quiet)
    loader = torch.utils.data.DataLoader(torch.randn(12, 4), 2)
    ftrain.attach(trainer).fit(Net(), loader)
    return trainer.lightning_module


def accelerate():
    from accelerate import Accelerator

    accelerator, model = Accelerator(cpu=True), torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5)
    loader = torch.utils.data.DataLoader(torch.randn(20, 4), 2)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    session, completed_steps = ftrain.Session(model=model, optimizer=optimizer, data=loader), 0
    for step, batch in session.steps():
        kill_at(step)
        with accelerator.accumulate(model):
            accelerator.backward(model(batch).square().mean())
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            completed_steps += 1
        if completed_steps >= STEPS - 1:
            break
    return model


def deepspeed():
    import deepspeed

    from ftrain.runtime.deepspeed import use

    use()  # on CPU it avoids minutes of compiling
    model = torch.nn.Linear(4, 4)
    deepspeed.init_distributed("gloo")
    engine, optimizer, _, _ = deepspeed.initialize(
        model=model,
        optimizer=torch.optim.AdamW(model.parameters(), 0.01),
        config={
            "train_micro_batch_size_per_gpu": 2,
            "scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 8}},
            "zero_optimization": {"stage": 1, "reduce_bucket_size": 1000},
        },
    )
    session = ftrain.Session(model=engine, optimizer=optimizer, total_steps=STEPS)
    memory = torch.ones(2, 4)
    for step, _ in session.steps():
        kill_at(step)
        output = engine(memory)
        engine.backward(output.square().mean())
        engine.step()
        memory = output.detach()
    return model


torch.manual_seed(0)
trained = globals()[FRAMEWORK]()
raw = b"".join(one.detach().numpy().tobytes() for one in trained.parameters())
Path("weights.json").write_text(json.dumps(hashlib.sha256(raw).hexdigest()))
