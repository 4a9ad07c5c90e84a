"""A backend that gives diagnosis no evidence is named at the start."""

import pytest
from launching import launched

SOURCE = """
import sys, torch, ftrain, torch.distributed as dist
from torch._C._distributed_c10d import FakeProcessGroup

create = lambda store, rank, size, timeout: FakeProcessGroup._create_internal(rank, size)
dist.Backend.register_backend("mystery", create, devices=["cpu"])
dist.init_process_group("mystery")
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters())
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=3)
print("before the first step", dist.get_rank(), file=sys.stderr, flush=True)
for step, _ in session.steps():
    model(torch.ones(2)).sum().backward()
    dist.all_reduce(model.weight.grad)
    optimizer.step()
"""


@pytest.mark.end_to_end
def test_rank_0_says_once_what_is_lost_and_what_still_applies(tmp_path):
    with launched(tmp_path, SOURCE, "--nproc-per-node=2") as launch:
        assert launch.wait(240) == 0
        warning = "diagnosis can't follow the collectives of the backend 'mystery' on cpu"
        assert launch.shown.count(warning) == 1
        assert launch.shown.index(warning) < launch.shown.index("before the first step 0")
        assert "Crashes, stopped ranks and a held GIL are detected as usual" in launch.shown
