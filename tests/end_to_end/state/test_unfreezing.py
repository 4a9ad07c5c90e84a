"""A trainer's hooks freeze, unfreeze and shrink layers, and some run again after a restart."""

import pytest
from framework_runs import LIGHTNING_ONLY
from launching import launched

SCRIPT = """
import copy, os, pathlib, lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(3)))

    def on_train_start(self):
        self.net[0].requires_grad_(False)
        self.net[1].weight.data.mul_(0.9)

    def on_train_epoch_start(self):
        torch.nn.init.eye_(self.net[2].weight)
        for optimizer in self._trainer.optimizers if self._trainer else ():
            optimizer.state.clear()

    def training_step(self, batch):
        step = self.global_step
        if step in (5, 8) and not os.path.exists(f"at{step}"):
            pathlib.Path(f"at{step}").touch()
            os.kill(os.getpid(), 9)
        return self.loss(step, batch)

    def loss(self, step, batch):
        if step == 1:
            self.net[0].requires_grad_(True)
            self.net[1].requires_grad_(False)
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

model, loader = Model(), torch.utils.data.DataLoader(torch.randn(10, 4))
plain = copy.deepcopy(model)
lightning.Trainer(max_epochs=1, barebones=True).fit(model, loader)
optimizer = plain.configure_optimizers()
plain.on_train_start()
plain.on_train_epoch_start()
for step, batch in enumerate(loader):
    plain.loss(step, batch).backward()
    optimizer.step()
    optimizer.zero_grad()
print("equal:", all(map(torch.equal, model.parameters(), plain.parameters())))
"""


@pytest.mark.end_to_end
def test_lightning(tmp_path, warm_imports):
    options = "--attach", "launch.threads_per_rank=1"
    with (
        warm_imports(*LIGHTNING_ONLY),
        launched(tmp_path, SCRIPT, *options, checks="exact") as launch,
    ):
        assert launch.wait(240) == 0
        assert "equal: True" in launch.shown
