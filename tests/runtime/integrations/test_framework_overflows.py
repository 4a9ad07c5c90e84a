"""The frameworks' own GradScalers are followed."""

import subprocess

import pytest
from framework_runs import libraries_for, start_python

from ftrain.checkpoint.storage.durable import DurableStore

COMMON = """
import torch, ftrain

rows = [{"x": torch.tensor([1.0 if step < 15 else float("inf")])} for step in range(50)]
loader, scaler = torch.utils.data.DataLoader(rows), torch.amp.GradScaler("cpu", 4.0)
config = ["launch.run_dir=run", "checkpoint.every_steps=10"]

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}
"""
SCRIPTS = {
    "trainer": """
import transformers

class Trainer(transformers.Trainer):
    def get_train_dataloader(self):
        return self.accelerator.prepare(loader)

arguments = transformers.TrainingArguments(
    "output", max_steps=50, save_strategy="no", use_cpu=True, report_to=[], max_grad_norm=0
)
trainer = Trainer(Net(1, 1), arguments, train_dataset=rows)
trainer.accelerator.scaler = scaler  # as under fp16 on a GPU
ftrain.attach(trainer, config=config)
trainer.train()
""",
    "accelerate": """
import accelerate

accelerator, net = accelerate.Accelerator(cpu=True), Net(1, 1)
accelerator.scaler = scaler
net, optimizer, loader = accelerator.prepare(net, torch.optim.Adam(net.parameters()), loader)
session = ftrain.Session(model=net, optimizer=optimizer, data=loader, total_steps=50, config=config)
for _, batch in session.steps():
    accelerator.backward(net(**batch)["loss"])
    optimizer.step()
    optimizer.zero_grad()
""",
    "lightning": """
import lightning

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = Net(1, 1)
    def training_step(self, batch):
        return self.net(**batch)
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())

precision = lightning.pytorch.plugins.MixedPrecision("16-mixed", "cpu", scaler)
trainer = lightning.Trainer(max_steps=50, plugins=precision, accelerator="cpu", logger=False)
ftrain.attach(trainer, config=config)
trainer.fit(Module(), loader)
""",
}


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_collapse_is_reported_and_the_checkpoint_before_it_stays(tmp_path, warm_imports, name):
    (tmp_path / "train.py").write_text(COMMON + SCRIPTS[name])
    with (
        warm_imports(*libraries_for(name)),
        start_python(tmp_path, stderr=subprocess.PIPE, text=True) as process,
    ):
        _, shown = process.communicate()
    assert process.returncode == 0, shown
    assert shown.count("learning has stopped at step 15") == 1
    kept = DurableStore(tmp_path / "run/checkpoints").versions()
    assert [one.step for one in kept] == [50, 40, 10]
