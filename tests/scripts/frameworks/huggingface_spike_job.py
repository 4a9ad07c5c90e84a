"""A Trainer whose data has harmful rows in updates 50 and 52, after which the loss stays high."""

import time
from pathlib import Path

import torch
import transformers
from framework_job import LEFT_OUT, WITH_FTRAIN, at, note_samples, report

import ftrain

UPDATES, UPDATE_ROWS = 100, 32


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.Linear(4, 4))

    def forward(self, inputs, labels, number):
        note_samples(trainer.state.global_step, number.tolist())
        return {"loss": (self.layers(inputs) - labels).square().mean()}


class Trainer(transformers.Trainer):
    def _get_train_sampler(self, *_):
        return torch.utils.data.SequentialSampler(rows)

    def training_step(self, *arguments, **more):
        at("training_step", self.state.global_step)
        if WITH_FTRAIN and not any(Path("run/checkpoints").glob("*/[0-9]*.json")):
            time.sleep(0.05)  # steps as slow as a real job's, until the first checkpoint
        left_out = self.state.global_step in LEFT_OUT
        if LEFT_OUT:  # no step of the scheduler
            self.optimizer._is_overflow = left_out
        return torch.zeros(()) if left_out else super().training_step(*arguments, **more)


transformers.set_seed(0)
model = Model()
values = torch.randn(UPDATES * UPDATE_ROWS, 2, 4)
for update in (50, 52):
    values[update * UPDATE_ROWS : (update + 1) * UPDATE_ROWS, 1] += 5000
rows = [{"inputs": x, "labels": y, "number": n} for n, (x, y) in enumerate(values)]
arguments = transformers.TrainingArguments(
    "output",
    use_cpu=True,
    ddp_backend="gloo",
    num_train_epochs=1,
    per_device_train_batch_size=8,
    gradient_accumulation_steps=2,
    optim="sgd",
    learning_rate=0.01,
    max_grad_norm=0,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
)
trainer = Trainer(model, arguments, train_dataset=rows)
if WITH_FTRAIN:
    ftrain.attach(trainer)
trainer.train()
report(model, steps=trainer.state.global_step, rate=trainer.optimizer.param_groups[0]["lr"])
