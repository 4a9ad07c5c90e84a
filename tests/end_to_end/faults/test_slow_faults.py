"""Slowdowns, link faults and a bit flip, one after the other in a real job of two nodes."""

from itertools import pairwise

import numpy as np
import pytest
from launching import launched

from ftrain.comms.errors import ConfigError
from ftrain.comms.monitoring.events import read_events
from ftrain.recovery.injection.links import check_link_control

TRAINING = """
import os, time, torch, ftrain
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
torch.manual_seed(0)
model = DistributedDataParallel(torch.nn.Linear(256, 256))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=260)
for step, _ in session.steps():
    model(torch.randn(4, 256)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.01)
    if 236 <= step <= 250 and "flipped bit" not in open("run/faults.jsonl").read():
        time.sleep(0.2)  # for an injector on a busy machine
    if step == 250:
        weights = torch.cat([p.detach().flatten() for p in model.parameters()])
        weights.numpy().tofile(f"weights{dist.get_rank()}")
dist.destroy_process_group()
"""
FAULTS = (
    "kind:slow_rank,at_step:20,rank:1,factor:5,duration_s:0.6",
    "kind:slow_loader,at_step:60,rank:0,factor:5,duration_s:0.6",
    "kind:hung_loader,at_step:100,rank:1,duration_s:0.5",
    "kind:slow_link,at_step:120,node:1,peer:0,bytes_per_s:1000000,duration_s:1",
    "kind:cut_link,at_step:150,node:0,peer:1,duration_s:0.5",
    "kind:flapping_link,at_step:170,node:1,direction:both,period_s:0.8,duration_s:1.2",
    "kind:bit_flip,at_step:240,rank:1",
)


@pytest.mark.end_to_end
def test_each_fault_does_what_its_record_says(tmp_path):
    try:
        check_link_control("cut_link", cut=True)
    except ConfigError as error:
        pytest.skip(str(error))
    schedule = "faults.schedule=[{" + "},{".join(FAULTS) + "}]"
    with launched(tmp_path, TRAINING, "--local-nodes", "2", "detection=off", schedule) as launch:
        assert launch.wait() == 0
        faults = {each["fault"]: each for each in read_events(launch.run_dir / "faults.jsonl")}
        assert [each["kind"] for each in faults.values()] == ["fault_end"] * len(FAULTS)

    def first_step(fault):
        """Seconds of the fault's first step on its rank, which include loading the batch."""
        records = read_events(launch.run_dir / "steps" / f"rank{fault['rank']}.jsonl")
        steps = {each["step"]: each for each in records if each["kind"] == "step"}
        before, step = steps[fault["step"] - 1], steps[fault["step"]]
        assert before["t_ns"] < fault["struck_ns"] < step["t_ns"]
        return step["step_s"]

    assert first_step(faults["slow_rank"]) >= min(0.6, faults["slow_rank"]["added_s"])
    assert first_step(faults["slow_loader"]) >= min(0.6, faults["slow_loader"]["added_s"])
    assert first_step(faults["hung_loader"]) >= 0.5

    records = read_events(launch.run_dir / "steps" / "rank0.jsonl")
    ends_ns = [each["t_ns"] for each in records if each["kind"] == "step"]
    for name, pause_s in (("slow_link", 0.1), ("cut_link", 0.2), ("flapping_link", 0.2)):
        fault = faults[name]
        during = [
            (end - start) / 1e9
            for start, end in pairwise(ends_ns)
            if start < fault["ended_ns"] and end > fault["struck_ns"]
        ]
        assert fault["connections"] >= 1
        assert max(during) >= pause_s

    flip = faults["bit_flip"]
    zero, one = (np.fromfile(tmp_path / f"weights{rank}", np.float32) for rank in (0, 1))
    assert np.flatnonzero(zero != one).tolist() == [flip["parameter"] * 256**2 + flip["element"]]
    assert np.isfinite(one).all()
