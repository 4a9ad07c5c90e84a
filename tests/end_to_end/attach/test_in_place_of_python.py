"""A launch without a number of ranks trains as plain ``python`` does, so without DDP."""

import json

import pytest
from framework_runs import FRAMEWORKS, libraries_for, start_python
from launching import run_launch

pytestmark = pytest.mark.end_to_end
KILL = "faults=kill_rank", "faults.at_step=8"
THREADS = "launch.threads_per_rank=1"

SHARED = """
import json, os, signal, time
from pathlib import Path
import torch

class Block(torch.nn.Linear):
    def __init__(self, scale):
        super().__init__(4, 4)
        self.scale = scale

    def forward(self, x):
        return x + self.scale * torch.nn.functional.dropout(super().forward(x), 0.1, self.training)

def offer_stop(step):
    if Path(f"stop{step}").exists():
        from ftrain.runtime.session import _current

        os.kill(os.getppid(), signal.SIGUSR1)
        while not _current().stopping:
            time.sleep(0.01)

def report(model, wrapped):
    Path("class").write_text(type(wrapped).__name__)
    weights = [one.tolist() for one in model.state_dict().values()]
    Path("result").write_text(json.dumps([weights, [one.training for one in model.modules()]]))

torch.manual_seed(0)
model = torch.nn.Sequential(Block(0.5), torch.nn.BatchNorm1d(4), Block(0.25))
model.loss_weight = 0.5
data = torch.randn(40, 4)
"""
TRAINER = """
import transformers

class Trainer(transformers.Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, **_):
        Path("class").write_text(type(model).__name__)
        outputs = model(inputs["labels"])
        loss = getattr(model, "module", model).loss_weight * outputs.square().mean()
        return (loss, (loss, outputs)) if return_outputs else loss

class Stop(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        offer_stop(state.global_step)

arguments = transformers.TrainingArguments(
    "out", use_cpu=True, max_steps=20, per_device_train_batch_size=4, learning_rate=0.01,
    gradient_accumulation_steps=2, eval_strategy="steps", eval_steps=20, label_names=["labels"],
    save_strategy="no", report_to="none", disable_tqdm=True,
)
rows = [{"labels": row} for row in data]
trainer = Trainer(model, arguments, train_dataset=rows, eval_dataset=rows, callbacks=[Stop()])
trainer.train()
report(model, trainer.model_wrapped)
"""
ACCELERATE = """
import accelerate, ftrain

accelerator = accelerate.Accelerator(cpu=True)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
loader = torch.utils.data.DataLoader(data, 4, shuffle=True)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=20)
for step, batch in session.steps():
    accelerator.backward(model.loss_weight * model(batch).square().mean())
    optimizer.step()
    optimizer.zero_grad()
report(model, model)
"""
LIGHTNING = """
import lightning

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = model

    def training_step(self, batch):
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)

quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
trainer = lightning.Trainer(accelerator="cpu", max_steps=20, **quiet)
trainer.fit(Module(), torch.utils.data.DataLoader(data, 4, shuffle=True))
report(model, trainer.strategy.model)
"""


def outcome(folder):
    return (folder / "class").read_text(), json.loads((folder / "result").read_text())


def under_python(tmp_path, source):
    """Writes the script, and returns its outcome in another folder."""
    (plain := tmp_path / "plain").mkdir()
    for folder in (tmp_path, plain):
        (folder / "train.py").write_text(SHARED + source)
    with start_python(plain) as job:
        assert job.wait(200) == 0
    return outcome(plain)


@pytest.mark.parametrize(
    ("name", "source", "command"),
    [
        ("trainer", TRAINER, "--attach python train.py"),
        ("accelerate", ACCELERATE, "-m train"),
        ("lightning", LIGHTNING, "--attach train.py"),
    ],
    ids=["trainer", "accelerate", "lightning"],
)
def test_a_killed_script_ends_as_under_python(tmp_path, warm_imports, name, source, command):
    with warm_imports(*libraries_for(name)):
        expected = under_python(tmp_path, source)
        run_launch(tmp_path, THREADS, *KILL, *command.split(), script=None, checks=["exact"])
    assert outcome(tmp_path) == expected


def test_a_run_loses_and_gains_the_wrapper(tmp_path, warm_imports):
    def launch(*options, code):
        found = run_launch(tmp_path, "--attach", THREADS, *options, code=code)
        return (tmp_path / "class").read_text(), [one["check"] for one in found.events("resume")]

    one_rank, ddp = "--nproc-per-node=1", "DistributedDataParallel"
    with warm_imports(*FRAMEWORKS):
        bare, expected = under_python(tmp_path, TRAINER)
        for step in (3, 7, 11, 14):
            (tmp_path / f"stop{step}").touch()
        assert launch(one_rank, code=75) == (ddp, [])
        assert launch(code=75) == (bare, ["unchecked"])
        assert launch(code=75) == (bare, ["restored"])
        assert launch(one_rank, code=75) == (ddp, ["unchecked"])
        launch(code=0)
        assert outcome(tmp_path) == (bare, expected)
        launch(one_rank, code=0)  # no step is left to set the modules' modes
        assert outcome(tmp_path) == (ddp, expected)
