"""A trainer whose callback replaces the optimizer is still saved, and is told what is not."""

import pytest
import torch
from framework_runs import LIGHTNING_ONLY
from launching import launched

from ftrain.launch.cli import main

SCRIPT = """
import lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.trainer.strategy.setup_optimizers(self.trainer)

model = Model()
trainer = lightning.Trainer(max_epochs=2, accumulate_grad_batches=2, barebones=True)
trainer.fit(model, torch.utils.data.DataLoader(torch.randn(8, 4)))
torch.save(model.state_dict(), "live.pt")
"""


@pytest.mark.end_to_end
def test_lightning(tmp_path, warm_imports):
    options = "--attach", "launch.threads_per_rank=1"
    with warm_imports(*LIGHTNING_ONLY), launched(tmp_path, SCRIPT, *options) as launch:
        assert launch.wait(240) == 0
        assert "step 4 trains the model with an optimizer (AdamW) that is not" in launch.shown
        assert "summary: 8 steps in " in launch.shown
    assert not main(
        ["checkpoints", "export", "--to=torch", f"{tmp_path}/run", f"{tmp_path}/saved.pt"]
    )
    saved, live = (torch.load(tmp_path / f"{n}.pt", weights_only=True) for n in ("saved", "live"))
    torch.testing.assert_close(saved, live, rtol=0, atol=0)
