"""Jobs whose training changes in the middle of the run resume exactly."""

import pytest
from launching import launched, run_launch, wait_for

# ---- all of it, with ranks

SCRIPT = """
import os, pathlib, sys, time, torch, ftrain
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.optim.lr_scheduler import LinearLR, StepLR

torch.distributed.init_process_group("gloo")
rank, second = torch.distributed.get_rank(), os.path.exists("second")
mesh = torch.distributed.init_device_mesh("cpu", (2,))

def once(name):
    return not os.path.exists(name) and not pathlib.Path(name).touch()

class Mixture(torch.utils.data.IterableDataset):
    def __init__(self):
        self.share, self.generator = [0.5], torch.Generator().manual_seed(rank)

    def __iter__(self):
        while True:
            large = torch.rand((), generator=self.generator) < self.share[0]
            yield torch.randn(8 if large else 4, generator=self.generator)[-4:]

class Job:
    def __init__(self):
        torch.manual_seed(0)
        ddp, fsdp = (nn.Sequential(nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 2)) for _ in "12")
        self.bodies = nn.ModuleList([ddp[0], fsdp[0]])
        for part in (fsdp[0], fsdp):
            fully_shard(part, mesh=mesh)
        wrapped = nn.parallel.DistributedDataParallel(ddp, find_unused_parameters=True)
        self.models = {"ddp": wrapped, "fsdp": fsdp}
        self.bodies.requires_grad_(False)
        trained = [*ddp[2].parameters(), *fsdp.parameters()]
        self.optimizer = torch.optim.AdamW(trained, 0.01, foreach=False)
        self.loader = torch.utils.data.DataLoader(Mixture(), batch_size=4)

    def schedule(self, second):
        return LinearLR(self.optimizer, 1.0, 0.0, 20) if second else StepLR(self.optimizer, 99)

    def train(self, step, batch):
        if step == 2:
            self.bodies.requires_grad_(True)
            self.optimizer.add_param_group({"params": self.bodies[0].parameters(), "lr": 0.003})
        for model in self.models.values():
            model(batch).square().mean().backward()
        self.optimizer.step()
        self.scheduler.step()
        self.optimizer.zero_grad()
        if step % 2:
            self.loader.dataset.share = [step * 0.37 % 1]

    def weights(self):
        found = [p for model in self.models.values() for p in model.parameters()]
        return [getattr(p, "to_local", p.detach)() for p in found]

job = Job()
job.scheduler = job.schedule(second)
session = ftrain.Session(
    model=job.models, optimizer=job.optimizer, scheduler=job.scheduler, data=job.loader,
    total_steps=30, override_hyperparameters=True,
)
ftrain.keep(job.loader.dataset, "share")
if second:
    session.state.setdefault("cooldown", session.step)
for step, batch in session.steps():
    job.train(step, batch)
    if rank and step in (8, 23) and once(f"at{step}"):
        os.kill(os.getpid(), 9)
    if rank and step == 13 and once("at13"):
        while not session.stopping:
            time.sleep(0.01)

plain = Job()
plain.scheduler = plain.schedule(False)
for step, batch in zip(range(30), plain.loader):
    if step == session.state["cooldown"]:
        plain.scheduler = plain.schedule(True)
    plain.train(step, batch)
assert all(map(torch.equal, job.weights(), plain.weights()))
print("equal to plain PyTorch")
"""


@pytest.mark.end_to_end
def test_a_kill_a_stop_and_a_kill_in_the_cooldown(tmp_path):
    with launched(tmp_path, SCRIPT, "--nproc-per-node=2", checks=["exact"]) as first:
        wait_for((tmp_path / "at13").exists, 120)
        first.popen.terminate()
        assert first.wait() == 75
    (tmp_path / "second").touch()
    shown = run_launch(tmp_path, "--nproc-per-node=2", checks=["exact"]).shown
    assert "equal to plain PyTorch" in shown
    assert "from StepLR to LinearLR: training continues with the new values" in shown
    assert "DDP does not average" not in shown


FROZEN_IN_DDP = """
import torch, ftrain
torch.distributed.init_process_group("gloo")
net = torch.nn.Linear(2, 2)
net.bias.requires_grad_(False)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(net.parameters())
for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=5).steps():
    net.bias.requires_grad_(step >= 2)
    model(torch.ones(2)).sum().backward()
    optimizer.step()
"""


@pytest.mark.end_to_end
def test_a_parameter_that_ddp_leaves_out_is_reported(tmp_path):
    (tmp_path / "train.py").write_text(FROZEN_IN_DDP)
    shown = run_launch(tmp_path, "--nproc-per-node", "2").shown
    assert "frozen when DDP wrapped the model" in shown
