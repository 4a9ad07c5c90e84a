"""What a healthy job prints, and that Git ignores its run directory."""

import pytest
import test_quiet
from launching import launched, wait_for

untracked = test_quiet.untracked


WARNS_ON_EVERY_RANK = """
import torch, ftrain
from torch.utils.data import DataLoader, IterableDataset

class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.ones(1000, 4))

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(Stream())
session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=20)
for step, batch in session.steps():
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.end_to_end
def test_ranks_nodes_and_a_restart_share_one_warning(tmp_path, untracked):
    tokens = "--local-nodes=2", "faults=kill_rank", "faults.at_step=10", "snapshot.every_steps=1"
    with launched(tmp_path, WARNS_ON_EVERY_RANK, *tokens) as launch:
        assert launch.wait() == 0, launch.shown
    assert len(launch.events("incident")) == 1
    assert launch.shown.count("the DataLoader's dataset is an IterableDataset") == 1
    assert not [name for name in untracked() if (tmp_path / name).is_relative_to(launch.run_dir)]


NO_SESSION = """
import time, torch
optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)])
while True:
    optimizer.step()
    time.sleep(0.5)
"""


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_script_without_a_session_is_warned_while_it_trains(tmp_path):
    with launched(tmp_path, NO_SESSION) as launch:
        wait_for(lambda: "the script made no ftrain.Session" in launch.shown, 180)
        assert launch.popen.poll() is None
