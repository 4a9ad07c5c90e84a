"""A config file of the user's reaches the ranks of every replica group."""

import pytest
from launching import PATIENT, launched

from ftrain.checkpoint.storage.durable import DurableStore

SCRIPT = """
import torch, ftrain
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
session = ftrain.Session(
    model=model, optimizer=optimizer, total_steps=5, replicas="sync",
    config={"checkpoint": {"keep_last": 9, "dir": "ignored"}},
)
for _ in session.steps():
    model(torch.ones(4)).sum().backward(); optimizer.step(); optimizer.zero_grad()
"""
CONFIG = """
fleet: {groups: 2, groups_min: 2, silence_s: 60}
launch: {run_dir: ignored}
snapshot: off
checkpoint:
  dir: données
  keep_last: 9
  every_steps: ${fleet.groups}
"""


@pytest.mark.end_to_end
def test_replica_groups_get_the_resolved_file(tmp_path):
    (tmp_path / "fleet.yml").write_text(CONFIG)
    with launched(tmp_path, SCRIPT, "--config-name", "fleet", settings=PATIENT) as launch:
        assert launch.wait() == 0
        assert "sets checkpoint.dir, but the launcher's values apply" in launch.shown
        for group in ("group-0", "group-1"):
            versions = DurableStore(tmp_path / "données" / group).survey().versions
            assert sorted(version.step for version in versions) == [2, 4, 5]
    assert not (tmp_path / "ignored").exists()
