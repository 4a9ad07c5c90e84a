"""FP8 layers and FusedAdam with two batches in a step: ``te_job.py LOOP [plain]``.

It writes its weights and the number of pickles that it has made to ``result.json``.
"""

import json
import sys
from pathlib import Path

import te_stand_ins as te
import torch
from torch.utils.data import DataLoader

import ftrain

STEPS = 24
ROWS = torch.randn(200, 8, generator=torch.Generator().manual_seed(0))


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(te.Linear(8, 8), te.Linear(8, 1))

    def forward(self, x):
        return {"loss": self.layers(x).square().mean()}


def adam(net):
    return te.FusedAdam(net.parameters(), torch.bfloat16)


def session(net, plain, prepare=lambda *objects: objects):
    device = "cuda" if torch.cuda.is_available() else "cpu"
    model, optimizer = prepare(net.to(device), adam(net))
    if not plain:
        run = ftrain.Session(model=model, optimizer=optimizer, total_steps=STEPS)
    for step, _ in enumerate(range(STEPS)) if plain else run.steps():
        for batch in ROWS[4 * step : 4 * step + 4].to(device).split(2):
            (loss := model(batch)["loss"]).backward()
        optimizer.step()
        optimizer.zero_grad()
        if not plain:
            run.log(loss=loss)
        if step % 3 == 2:  # just before a snapshot
            model.eval()(batch)
            model.train()


def accelerate(net, plain):
    from accelerate import Accelerator

    session(net, plain, Accelerator().prepare)


def huggingface(net, plain, created=lambda trainer: None):
    import transformers

    arguments = transformers.TrainingArguments(
        use_cpu=True,
        max_steps=STEPS,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    rows = [{"x": row} for row in ROWS]
    created(
        trainer := transformers.Trainer(net, arguments, None, rows, optimizers=(adam(net), None))
    )
    (trainer if plain else ftrain.attach(trainer, config=["launch.run_dir=run"])).train()


def stopped_trainer(net, plain):
    """A subclass's extra state can't be deferred.  A stop comes in the first batch of step 15."""

    class Own(te.Linear):
        def get_extra_state(self):
            return super().get_extra_state()

    def created(trainer):
        def stop(*_):
            trainer.control.should_training_stop |= not plain and trainer.state.global_step == 15

        net.register_forward_hook(stop)

    for layer in net.layers:
        layer.__class__ = Own
    huggingface(net, plain, created)


def lightning(net, plain):
    import lightning as pl

    class Module(pl.LightningModule):
        def training_step(self, batch):
            return self.net(batch)

        def configure_optimizers(self):
            return adam(self)

    quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
    trainer = pl.Trainer(accelerator="cpu", max_steps=STEPS, accumulate_grad_batches=2, **quiet)
    (module := Module()).net = net
    (trainer if plain else ftrain.attach(trainer)).fit(module, DataLoader(ROWS, 2))


if __name__ == "__main__":
    sys.modules[te.GUARD] = te
    globals()[sys.argv[1]](net := Net(), "plain" in sys.argv)
    weights = [one.tolist() for one in net.parameters()]
    Path("result.json").write_text(json.dumps({"weights": weights, **te.calls}))
