"""Ranks that hold different names and shapes, as the stages of a pipeline do."""

import runpy

import pytest
import torch
from launching import WAIT_FOR_PARITY, run_launch

from ftrain.launch.cli import main

JOB = """
import torch, torch.distributed as dist, ftrain

def stage(rank):
    torch.manual_seed(rank)
    model = torch.nn.Sequential()
    model.add_module(f"layer{rank}", torch.nn.Linear(4, 5 + rank))
    model.add_module("norm", torch.nn.BatchNorm1d(5 + rank))
    return model, torch.optim.AdamW(model.parameters(), 0.01)

def train(model, optimizer):
    model(torch.randn(6, 4)).sin().sum().backward()
    optimizer.step(); optimizer.zero_grad()

if __name__ == "__main__":
    dist.init_process_group("gloo")
    model, optimizer = stage(dist.get_rank())
    for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=STEPS).steps():
        if step == 4:
            wait_for_parity()
        dist.barrier(); train(model, optimizer)
"""


def launch(folder, options, steps=16, **expected):
    (folder / "job.py").write_text(f"STEPS = {steps}" + WAIT_FOR_PARITY + JOB)
    return run_launch(folder, "--continue", *options.split(), script="job.py", **expected).shown


def assert_export_equals_plain_pytorch(folder, ranks):
    out = folder / "all.pt"
    assert not main(["checkpoints", "export", f"{folder}/run", str(out), "--to", "torch", "--all"])
    found, job = torch.load(out, weights_only=True), runpy.run_path(str(folder / "job.py"))
    threads = torch.get_num_threads()
    for rank in range(ranks):
        model, optimizer = job["stage"](rank)
        torch.set_num_threads(1)
        for _ in range(job["STEPS"]):
            job["train"](model, optimizer)
        torch.set_num_threads(threads)
        for name, tensor in model.state_dict().items():
            assert torch.equal(found["model"][f"{name}@{rank}" if "norm" in name else name], tensor)
        name = f"layer{rank}.weight"
        assert name in found["optimizer"]["param_groups"][0]["params"]
        expected = optimizer.state[model[0].weight]["exp_avg"]
        assert torch.equal(found["optimizer"]["state"][name]["exp_avg"], expected)


@pytest.mark.end_to_end
def test_stages_recover_from_memory_and_export(tmp_path):
    options = "--nproc-per-node 2 faults=kill_rank faults.rank=1 faults.at_step=8"
    assert "Restarted from memory" in launch(tmp_path, options, checks=["exact"])
    assert_export_equals_plain_pytorch(tmp_path, 2)


@pytest.mark.end_to_end
def test_stages_recover_from_parity_and_from_disk_with_as_many_ranks_only(tmp_path):
    options = "--local-nodes 3 faults=kill_node faults.node=1 faults.at_step=11"
    options += " snapshot.parity_lag_max=1"
    shown = launch(tmp_path, options, steps=14, checks=["exact"])
    assert "Restarted from memory, rebuilt from other nodes' parity" in shown, shown
    assert "names can't tell" in launch(tmp_path, "--nproc-per-node 1", code=2)
    assert "step 14" in launch(tmp_path, "--nproc-per-node 3 snapshot=off")
    assert_export_equals_plain_pytorch(tmp_path, 3)
