"""ftrain's own decisions of all ranks, in a rank that joins and in one whose peer dies."""

import pytest
from launching import launched, rows

SOURCE = """
import json, os, signal, time
from pathlib import Path
import torch, torch.distributed as dist, ftrain
from ftrain.runtime.base.agreement import Agreement

dist.init_process_group("gloo")
rank = dist.get_rank()

def record(**values):
    with open(f"rank{rank}.jsonl", "a") as file:
        print(json.dumps(values | {"pid": os.getpid()}), file=file)

torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
record(set_up=Agreement().most([rank, -rank]))
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=8)
for step, _ in session.steps():
    model(torch.ones(4)).sum().backward()
    if step == 5 and rank == 0 and not Path("killed").exists():
        Path("killed").touch()
        time.sleep(0.5)  # until rank 1 waits
        os.kill(os.getpid(), signal.SIGKILL)
    model.module.bias.grad += Agreement().most([1 - rank])[0]
    optimizer.step()
    optimizer.zero_grad()
record(weights=[one.tolist() for one in model.parameters()])
"""


@pytest.mark.end_to_end
def test_a_new_rank_gets_the_recorded_result_and_a_survivor_stops_waiting(tmp_path):
    with launched(tmp_path, SOURCE, "--nproc-per-node=2", "recovery.in_place=true") as launch:
        assert launch.wait(240) == 0
        (incident,) = launch.events("incident")
        assert (incident["new_ranks"], incident["check"]) == ([0], "exact")
    (first, second, ended), (survivor, survived) = (
        rows(tmp_path / f"rank{rank}.jsonl") for rank in (0, 1)
    )
    assert first["set_up"] == second["set_up"] == survivor["set_up"] == [1, 0]
    assert survivor["pid"] == survived["pid"]
    assert ended["weights"] == survived["weights"]
