"""``checkpoint.data_stage`` starts the data anew once, however often the ranks restart."""

import pytest
import torch
from launching import launched, rows
from torch.utils.data import DataLoader

SCRIPT = """
import json, os, signal, torch, ftrain
from torch.utils.data import DataLoader

second = os.path.exists("second")
samples = torch.arange(100, 120) if second else torch.arange(12)
loader = DataLoader(samples, 4, shuffle=True, generator=torch.Generator().manual_seed(0))
model = torch.nn.Linear(1, 4)
optimizer = torch.optim.AdamW(model.parameters())
total = None if second else 5
session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=total)
seen = session.state.setdefault("seen", [])
for epoch in session.epochs(2):
    for step, batch in session.steps():
        seen += batch.tolist()
        model(batch[:, None].float()).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if (step, os.environ["TORCHELASTIC_RESTART_COUNT"]) in ((5, "0"), (14, "1")):
            os.kill(os.getpid(), signal.SIGKILL)
with open("seen.jsonl", "w") as file:
    file.write(json.dumps({"seen": seen}))
"""


@pytest.mark.end_to_end
def test_kills_before_and_after_the_first_snapshot_of_the_new_stage(tmp_path):
    with launched(tmp_path, SCRIPT) as launch:
        assert launch.wait() == 0
    [first] = rows(tmp_path / "seen.jsonl")
    (tmp_path / "second").touch()
    with launched(
        tmp_path, SCRIPT, "--continue", "checkpoint.data_stage=1", checks=["changed", "exact"]
    ) as launch:
        assert launch.wait() == 0
    assert "the dataset has changed" not in launch.shown
    told = launch.events("dataset")
    assert told[0]["text"].startswith("data stage 1: the data starts anew")

    generator = torch.Generator().manual_seed(0)
    loader = DataLoader(torch.arange(100, 120), 4, shuffle=True, generator=generator)
    second = torch.cat([*loader, *loader]).tolist()
    assert rows(tmp_path / "seen.jsonl") == [{"seen": first["seen"] + second}]
