"""``preset=core`` resumes exactly, and a run moves between it and the default."""

import json
import subprocess
import sys

import pytest
from launching import run_launch, write_script

pytestmark = pytest.mark.end_to_end

# The optional features' own state is in the default's snapshots: spikes, overflows, the inventory.
SCRIPT = """
import hashlib, json, os, pathlib, signal, sys, time, torch
import torch.distributed as dist

def train():
    torch.manual_seed(0)
    layers = torch.nn.Linear(8, 16), torch.nn.Dropout(), torch.nn.Linear(16, 1)
    layers[2].weighting = weighting = Weighting()  # only recovery.keep saves its count
    layers[0].requires_grad_(False)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=40)
    scaler = torch.amp.GradScaler("cpu")
    samples = torch.randn(40, 8)
    sampler = torch.utils.data.DistributedSampler(samples)
    loader = torch.utils.data.DataLoader(samples, 2, sampler=sampler)
    if "PLAIN" in os.environ:
        def batches():
            for epoch in range(4):
                sampler.set_epoch(epoch)
                yield from loader
        steps = enumerate(batches())
    else:
        import ftrain
        objects = {"scheduler": scheduler, "scaler": scaler, "data": loader, "total_steps": 40}
        session = ftrain.Session(model=model, optimizer=optimizer, **objects)
        steps = session.steps()
    for step, batch in steps:
        scaler.scale(model(batch).square().mean() * weighting.next()).backward()
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        optimizer.zero_grad()
        if os.environ.get("STOP_AT") == str(step):
            if not dist.get_rank():
                os.kill(os.getppid(), signal.SIGUSR1)
            while not session.stopping:
                time.sleep(0.01)
    weights = b"".join(one.detach().numpy().tobytes() for one in model.parameters())
    if not dist.get_rank():
        pathlib.Path("weights.json").write_text(json.dumps(hashlib.sha256(weights).hexdigest()))

class Weighting:
    count = 0
    def next(self):
        self.count += 1
        return 1 + self.count % 3

dist.init_process_group("gloo")
train()
dist.destroy_process_group()
"""
UNCHECKED = "; edits and unsaved values are not checked"
COMPLETE = "already complete at step 40, so no step was trained"


def weights(folder):
    return json.loads((folder / "weights.json").read_text())


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    write_script(folder / "train.py", SCRIPT)
    command = ["env", "PLAIN=1", sys.executable, "-m", "torch.distributed.run", "--standalone"]
    subprocess.run([*command, "--nproc-per-node=2", "train.py"], cwd=folder, check=True)
    return weights(folder)


def launch_with(folder, preset, *, kill_at=None, stop_at=None):
    """A launch that has no complaint about the run that it continues."""
    write_script(folder / "train.py", SCRIPT)
    tokens = [f"preset={preset}", "--nproc-per-node=2", "recovery.keep=[Weighting.count]"]
    checks = []
    if kill_at is not None:
        tokens += ["faults=kill_rank", f"faults.at_step={kill_at}"]
        checks.append("unchecked" if preset == "core" else "exact")
    ending = {"code": 75, "env": {"STOP_AT": str(stop_at)}} if stop_at else {}
    launch = run_launch(folder, *tokens, checks=checks, **ending)
    assert launch.messages[0].endswith(UNCHECKED) == (preset == "core")
    for complaint in ("although", "warning", "new run", "differ", "changed"):
        assert not [line for line in launch.messages if complaint in line]
    return launch


@pytest.mark.parametrize(("first", "second"), [("core", "default"), ("default", "core")])
def test_a_run_moves_between_the_presets_and_ends_as_under_torchrun(tmp_path, plain, first, second):
    launch_with(tmp_path, first, kill_at=8, stop_at=12)
    moved = launch_with(tmp_path, second, kill_at=20, stop_at=24)
    assert "found the checkpoint of step" in moved.messages[0]
    launch_with(tmp_path, first, kill_at=35)
    assert weights(tmp_path) == plain
    for preset in (second, first):
        (tmp_path / "weights.json").unlink()
        last = launch_with(tmp_path, preset).messages[-1]
        assert COMPLETE in last
        assert (UNCHECKED in last) == (preset == "core")
        assert weights(tmp_path) == plain
