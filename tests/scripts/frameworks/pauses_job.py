"""Ways to stop a trainer below its limit.  Without a launcher, each call is a new launch.

An epoch has 8 batches, and a step two.
"""

import sys

import lightning as pl
import torch
from lightning.pytorch.callbacks import EarlyStopping, LambdaCallback, ModelCheckpoint, Timer
from torch.utils.data import DataLoader

import ftrain

ROWS = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))


class Net(pl.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(4, 1))

    def forward(self, x, return_loss=True):
        return {"loss": self.layers(x).square().mean()}

    def training_step(self, batch):
        return self(batch)

    def validation_step(self, batch):
        self.log("loss", self(batch)["loss"])

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), 0.01)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


def attached(trainer, run):
    return ftrain.attach(trainer, config={"launch": {"run_dir": run}}) if run else trainer


def train(run, *callbacks, epochs=4):
    import transformers

    arguments = transformers.TrainingArguments(
        use_cpu=True,
        num_train_epochs=epochs,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        lr_scheduler_type="constant",
        eval_strategy="epoch",
        save_strategy="best",
        metric_for_best_model="loss",
        report_to="none",
        disable_tqdm=True,
    )
    rows = [{"x": row} for row in ROWS]
    trainer = transformers.Trainer(Net(), arguments, None, rows, rows, callbacks=list(callbacks))
    attached(trainer, run).train()
    return trainer.state.global_step, trainer.model.layers[1].weight.tolist()


def fit(run, *callbacks, epochs=4, **more):
    trainer = pl.Trainer(
        accelerator="cpu",
        max_epochs=epochs,
        accumulate_grad_batches=2,
        callbacks=[*callbacks, ModelCheckpoint(f"files-{run}", save_last=True)],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **more,
    )
    attached(trainer, run).fit(net := Net(), DataLoader(ROWS, 2, shuffle=True), DataLoader(ROWS, 8))
    assert not run or "last-v" not in trainer.checkpoint_callback.last_model_path
    return trainer.global_step, net.layers[1].weight.tolist()


def huggingface():
    import transformers

    def stop(hook, step):
        def ask(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == step

        return type("Stop", (transformers.TrainerCallback,), {hook: ask})()

    assert train("paused", epochs=1)[0] == train("paused", epochs=1)[0] == 4
    hooks = {5: "on_step_end", 7: "on_step_begin", 8: "on_epoch_end", 12: "on_epoch_begin"}
    for step, hook in (hooks | {14: "on_step_end"}).items():
        assert train("paused", stop(hook, step))[0] == step, hook
    assert train("paused") == train("paused") == train(None)

    early = [train(run, transformers.EarlyStoppingCallback(1, 100)) for run in (None, "a", "a")]
    assert early == [(8, early[0][1])] * 3, early


def lightning():
    def stop(hook, step):
        def ask(trainer, *_):
            trainer.should_stop |= trainer.global_step == step

        return LambdaCallback(**{f"on_train_{hook}": ask})

    class LaunchTimer(Timer):
        def load_state_dict(self, state):
            """Each launch has the whole duration."""

    assert fit("paused", epochs=1)[0] == fit("paused", epochs=1)[0] == 4
    hooks = {5: "batch_end", 7: "batch_start", 8: "epoch_end", 12: "epoch_start", 14: "batch_end"}
    for step, hook in hooks.items():
        assert fit("paused", stop(hook, step))[0] == step, hook
    assert fit("paused") == fit("paused") == fit(None)

    def impatient():
        return EarlyStopping("loss", min_delta=100, patience=1)

    expected = fit(None, impatient())
    assert expected[0] == 8
    fit("early", impatient(), stop("batch_end", 5))  # this validation uses up no patience
    assert fit("early", impatient()) == fit("early", impatient()) == expected

    instant = {"microseconds": 1}
    assert [fit("whole", Timer(instant, "epoch"))[0] for _ in range(2)] == [4, 4]
    assert [fit("each", LaunchTimer(instant, "epoch"))[0] for _ in range(2)] == [4, 8]


globals()[sys.argv[1]]()
