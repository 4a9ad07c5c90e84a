"""A run that is rolled back with skips trains as plain PyTorch does without those batches."""

import re
import subprocess
import sys

import pytest
import test_marked_checkpoints
import torch
from launching import launched

TRAINING = """
import os, torch, ftrain
torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
data = list(torch.randn(30, 4, 8))
session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=30, **{options})
print("starts at step", session.step)
for step, x in session.steps():
    (model(x) - x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
torch.save(model.weight.detach(), "weight.pt")
"""


shown = test_marked_checkpoints.shown


@pytest.mark.end_to_end
def test_a_rollback_with_skips_trains_as_plain_pytorch_without_those_batches(shown, tmp_path):
    config = ["checkpoint.every_steps=5", "checkpoint.keep_last=10"]
    script = TRAINING.format(options={"config": [*config, "launch.run_dir=run"]})
    (tmp_path / "plain.py").write_text(script)

    def plain():
        command = [sys.executable, "plain.py"]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert plain().returncode == 0
    assert shown("rollback", tmp_path / "run", "--step", 20)[0] == 0
    assert "starts at step 20" in plain().stdout
    assert shown("rollback", tmp_path / "run", "--step", 15, "--skip", "15:18")[0] == 0
    assert "--skip 15:18, which needs `ftrain launch`" in plain().stderr
    with launched(tmp_path, TRAINING.format(options={})) as launch:
        assert launch.wait() == 0
    assert "resumes at step 15" in launch.shown
    assert re.search("planned skips: steps 15 to 17", launch.shown)
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    data = torch.randn(30, 4, 8)
    for x in (*data[:15], *data[18:]):
        (model(x) - x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    assert torch.equal(torch.load(tmp_path / "weight.pt", weights_only=True), model.weight)
