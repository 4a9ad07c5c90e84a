"""Compares what ftrain expects of each step with what the trainer then does, without ftrain."""

import itertools
import sys

import lightning
import torch
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint

from ftrain.runtime.integrations import next_steps

BATCHES = 11  # in an epoch
folders = (f"out{number}" for number in itertools.count())


class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def forward(self, x):
        return {"loss": self.layer(x).mean()}

    def training_step(self, batch):
        return self(batch)

    def validation_step(self, batch):
        return self(batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class Record:
    """For each step, whether it evaluates and whether it saves."""

    def __init__(self):
        self.expected, self.found = [], []

    def begin(self, step):
        self.expected.append(list(step))
        self.found.append([False, False])

    def evaluated(self):
        self.found[-1][0] = True

    def saved(self):
        self.found[-1][1] = True


def train(accumulation, **settings):
    record = Record()

    class Watch(transformers.TrainerCallback):
        epoch = -1

        def on_epoch_begin(self, *_, **__):
            self.epoch, self.left = self.epoch + 1, BATCHES

        def on_step_begin(self, args, state, *_, **__):
            self.left -= accumulation
            ends = self.left <= 0
            record.begin(next_steps.of_huggingface(args, state, self.epoch, ends_epoch=ends))

        def on_evaluate(self, *_, **__):
            record.evaluated()

        def on_save(self, *_, **__):
            record.saved()

    arguments = transformers.TrainingArguments(
        next(folders),
        per_device_train_batch_size=1,
        gradient_accumulation_steps=accumulation,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        **settings,
    )
    rows = [{"x": torch.ones(1)}] * BATCHES
    data = {"train_dataset": rows, "eval_dataset": rows[:1]}
    transformers.Trainer(Net(), arguments, callbacks=[Watch()], **data).train()
    return record


def fit(accumulation, saving, **settings):
    record = Record()

    class Saves(ModelCheckpoint):
        def _save_checkpoint(self, trainer, path):
            self._last_global_step_saved = trainer.global_step
            record.saved()

    class Watch(lightning.Callback):
        step = -1

        def before_batch(self, trainer):
            if self.step < trainer.global_step:
                self.step = trainer.global_step
                record.begin(next_steps.of_lightning(trainer, [saves], accumulation, 0.0))

        def on_validation_end(self, *_):
            record.evaluated()

    class Model(Net):
        def on_before_batch_transfer(self, batch, *_):  # Lightning has not counted the batch yet
            if self.trainer.training:
                watch.before_batch(self.trainer)
            return batch

    saves, watch = Saves(next(folders), **saving), Watch()
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=4,
        accumulate_grad_batches=accumulation,
        num_sanity_val_steps=0,
        callbacks=[watch, saves],
        **dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False),
        **settings,
    )
    loaders = (torch.utils.data.DataLoader(torch.ones(count, 1)) for count in (BATCHES, 1))
    trainer.fit(Model(), *loaders)
    return record


def records(accumulation):
    if sys.argv[1] == "huggingface":
        yield train(accumulation, eval_strategy="steps", eval_steps=4, eval_delay=5, save_steps=5)
        yield train(accumulation, eval_strategy="steps", eval_steps=0.3, save_strategy="epoch")
        yield train(accumulation, eval_strategy="epoch", eval_delay=2, save_strategy="no")
        yield train(accumulation, eval_strategy="epoch", save_strategy="epoch", max_steps=14)
    else:
        yield fit(accumulation, {})
        yield fit(accumulation, {"every_n_epochs": 2}, check_val_every_n_epoch=2)
        yield fit(accumulation, {"every_n_train_steps": 5}, val_check_interval=0.4)
        by_steps = {"val_check_interval": 7, "check_val_every_n_epoch": None}
        yield fit(accumulation, {"every_n_train_steps": 3}, **by_steps)


for number, record in enumerate([*records(1), *records(3)]):
    assert any(evaluates for evaluates, _ in record.found), number
    assert record.expected == record.found, (number, record.expected, record.found)
