"""An elastic job says at its start that its state can't be resized."""

import pytest
from launching import launched

SCRIPT = """
import os, torch, torch.distributed as dist, ftrain

dist.init_process_group("gloo")
torch.manual_seed(0)
kind, rank, more = os.environ["KIND"], dist.get_rank(), {}
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
teacher = torch.nn.Linear(4, 4).requires_grad_(False)  # saved by each rank, but equal


class Own(torch.optim.Optimizer):
    def step(self):
        for number, parameter in enumerate(self.param_groups[0]["params"]):
            differs = rank * (number == 1 and kind == "optimizer")
            self.state[parameter] = {"sum": torch.ones(4), "count": differs}


class Sums:
    def state_dict(self):
        return {"sum": self.sum}

    def load_state_dict(self, state):
        self.sum = state["sum"]


optimizer = Own(model.parameters(), {})
if kind == "zero":
    from torch.distributed.optim import ZeroRedundancyOptimizer

    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW)
if kind == "partial":
    from torch.distributed.tensor import DTensor, Partial, init_device_mesh

    more["sums"] = Sums()
    more["sums"].sum = DTensor.from_local(torch.ones(4), init_device_mesh("cpu", (2,)), [Partial()])
session = ftrain.Session(model=[teacher, model], optimizer=optimizer, total_steps=4, **more)
for _ in session.steps():
    model(torch.ones(4)).sum().backward()
    optimizer.step()
"""


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("kind", "why"),
    [
        ("zero", "optimizer is a ZeroRedundancyOptimizer"),
        ("optimizer", "optimizer/model1/bias differs between ranks"),
        ("partial", "sum is a DTensor of partial sums"),
    ],
)
def test_the_first_obstacle_is_named_once(tmp_path, monkeypatch, kind, why):
    monkeypatch.setenv("KIND", kind)
    options = ("--local-nodes=1:2", "launch.last_call_s=600")
    with launched(tmp_path, SCRIPT, *options, "snapshot=off") as launch:
        assert launch.wait() == 0
        (line,) = (line for line in launch.shown.splitlines() if "this job is elastic" in line)
        assert why in line
