"""Replicas that differ: repaired after a real fault, reported or stopped if the script does it."""

import re

import pytest
from diagnosed_job import events
from launching import launched
from test_diagnosis import ends_undisturbed, job, schedule

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.launch.cli import main

DIVERGING = """
import sys, time, torch, torch.distributed as dist, ftrain
dist.init_process_group("gloo")
torch.manual_seed(0)
layer = torch.nn.Linear(64, 64, bias=False)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), 1e-4)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=40)
for step, _ in session.steps():
    model(torch.ones(64)).mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == {step} and dist.get_rank() == 1:
        layer.weight.data.add_(1.0)
    time.sleep(0.02)
"""


def corruptions(run_dir):
    return [v for v in events(run_dir, "verdict") if v["syndrome"] == "silent_corruption"]


@pytest.mark.end_to_end
def test_a_bit_flipped_in_the_last_steps_is_repaired_with_two_replicas(tmp_path):
    flip = schedule("kind:bit_flip,rank:1,at_step:22")
    tokens = "--nproc-per-node=2", "checkpoint.every_steps=10", "checkpoint.keep_last=1"
    with job(tmp_path, 25, *tokens, flip) as launch:
        ends_undisturbed(launch, 25)
    [verdict] = corruptions(launch.run_dir)
    assert (verdict["step"], verdict["action"], verdict["location"]) == (25, "restart", "unknown")
    survey = DurableStore(launch.run_dir / "checkpoints").survey()
    assert [version.key for version in survey.versions] == [(2, 25)]


@pytest.mark.end_to_end
def test_a_node_that_corrupts_twice_is_quarantined(tmp_path):
    flips = schedule("kind:bit_flip,rank:2,at_step:12", "kind:bit_flip,rank:2,at_step:32")
    tokens = "--local-nodes=3", "--spares=1", "checkpoint.every_steps=5"
    with job(tmp_path, 45, *tokens, flips) as launch:
        ends_undisturbed(launch, 45, world=3)
    assert [verdict["ranks"] for verdict in corruptions(launch.run_dir)] == [[2], [2]]
    assert "node 2 is quarantined" in launch.shown


@pytest.mark.end_to_end
def test_a_script_that_corrupts_in_every_attempt_stops_with_the_sound_checkpoint(tmp_path, capsys):
    store = tmp_path / "store"
    tokens = "--nproc-per-node=3", "checkpoint.every_steps=10"
    tokens += "snapshot=off", f"checkpoint.remote=file://{store}", "checkpoint.remote_every_steps=1"
    with launched(tmp_path, DIVERGING.format(step=25), *tokens) as launch:
        assert launch.wait() == 1
    assert len(corruptions(launch.run_dir)) == 2
    assert "sound checkpoint of step 20" in launch.shown
    assert "detection.digest_every_steps=0" in launch.shown
    for place in (launch.run_dir, f"file://{store}"):
        assert main(["checkpoints", "show", str(place)]) == 0
        assert capsys.readouterr().out.startswith("step 20 of run")
    # The ranks also compare in their first three steps, which a fast job may outrun.
    equal = re.search(r"equal after (2[0-3]),", corruptions(launch.run_dir)[1]["text"])[1]
    for command in ("status", "report"):
        main([command, str(launch.run_dir)])
        assert f"unsound: replicas were last equal after {equal} steps" in capsys.readouterr().out


@pytest.mark.end_to_end
def test_a_script_that_changes_to_local_sgd_trains_to_its_end(tmp_path):
    local = "(model if step < 15 else layer)(torch.ones(64) + dist.get_rank())"
    source = DIVERGING.format(step=-1).replace("model(torch.ones(64))", local)
    tokens = "--nproc-per-node=2", "checkpoint.every_steps=10", "checkpoint.keep_last=1"
    with launched(tmp_path, source, *tokens) as launch:
        assert launch.wait() == 0
    assert [verdict["action"] for verdict in corruptions(launch.run_dir)] == ["restart", "report"]
    assert "set state_is_replicated = False" in launch.shown
    kept = [version.step for version in DurableStore(launch.run_dir / "checkpoints").versions()]
    assert kept[0] == 40
    assert all(step < 20 for step in kept[1:])


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("tensor", "step", "numerics", "found_at"),
    [
        ("layer.weight.data", 1, "default", 2),
        ('optimizer.state[layer.weight]["momentum_buffer"]', 15, "off", 20),
    ],
    ids=["weights", "optimizer"],
)
def test_replicas_that_differ_from_the_start_or_without_numerics_are_reported(
    tmp_path, tensor, step, numerics, found_at
):
    source = DIVERGING.format(step=step).replace("1e-4", "0.0, momentum=0.9")  # no weight moves
    tokens = "--nproc-per-node=2", "detection.digest_every_steps=10", f"numerics={numerics}"
    with launched(tmp_path, source.replace("layer.weight.data", tensor), *tokens) as launch:
        assert launch.wait() == 0
    (verdict,) = corruptions(launch.run_dir)
    assert (verdict["action"], verdict["step"]) == ("report", found_at)
    assert not launch.events("incident")
