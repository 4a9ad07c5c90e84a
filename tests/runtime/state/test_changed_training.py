"""Runs that unfreeze layers, change their schedule or reweight their data resume exactly."""

import copy
import math
from functools import partial

import pytest
import torch
from launching import launched, run_launch, wait_for
from test_training_state import image_of, put_back
from torch import nn
from torch.optim import lr_scheduler as schedules

import ftrain
from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.comms.errors import StateError
from ftrain.runtime import session as session_module
from ftrain.runtime.state.training_state import TrainingState


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3), nn.Linear(3, 1))


def update(net, optimizer, step):
    net(torch.full((2, 3), math.sin(step))).square().mean().backward()
    optimizer.step()
    net.zero_grad()


def flags(net):
    return [layer.weight.requires_grad for layer in net]


# ---- requires_grad


@pytest.fixture
def session_of(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(session_module, "_current", None)
    monkeypatch.setattr(session_module, "_directories", set())
    return ftrain.Session


def unfreezing(net, optimizer, step):
    if step == 2:
        net[0].requires_grad_(True)
        optimizer.add_param_group({"params": net[0].parameters(), "lr": 0.03})
    if step == 4:
        net[1].requires_grad_(False)
    if step == 6:
        net[0].requires_grad_(False)
    update(net, optimizer, step)


@pytest.mark.parametrize("after_session", [False, True])
def test_what_training_froze_or_unfroze_is_restored(session_of, capsys, after_session):
    plain = network()
    plain[0].requires_grad_(False)
    optimizer = torch.optim.AdamW(plain[1:].parameters())
    for step in range(9):
        unfreezing(plain, optimizer, step)
    for total in (3, 5, 7, 9):
        net = network()
        net[0].requires_grad_(after_session)
        optimizer = torch.optim.AdamW(net[1:].parameters())
        with session_of(model=net, optimizer=optimizer, total_steps=total) as session:
            net[0].requires_grad_(False)
            for step, _ in session.steps():
                unfreezing(net, optimizer, step)
    assert all(map(torch.equal, net.parameters(), plain.parameters()))
    assert "requires_grad=True of model/0.weight, and the flags of 1" in capsys.readouterr().err


def test_a_new_launch_may_freeze_other_layers(session_of):
    seen = []
    for total, frozen in ((2, [0, 1]), (4, [0, 2]), (6, [0])):
        net = network()
        for number in frozen:
            net[number].requires_grad_(False)
        optimizer = torch.optim.SGD(net.parameters())
        with session_of(model=net, optimizer=optimizer, total_steps=total) as session:
            for step, _ in session.steps():
                if step == 1:
                    net[0].requires_grad_(True)
                update(net, optimizer, step)
        seen.append(flags(net))
    assert seen == [[True, False, True], [True, True, False], [True, True, True]]


@pytest.mark.parametrize("recorded", [True, False])
def test_the_code_before_an_epoch_runs_again(session_of, monkeypatch, recorded):
    seen = {}
    for total in (3, 5, 6):
        net = network()
        optimizer = torch.optim.SGD(net.parameters())
        session = session_of(model=net, optimizer=optimizer, data=range(6), total_steps=total)
        if not recorded and total == 3:  # as in older checkpoints
            monkeypatch.setattr(session._run.training.trainable, "state", lambda _: None)
        with session:
            for _ in session.epochs(1):
                net[0].requires_grad_(False)
                for step, _ in session.steps():
                    if step == 1:
                        net[0].requires_grad_(True)
                    update(net, optimizer, step)
                    seen[step] = flags(net)[0]
    assert list(seen.values()) == [False, True, True, *[recorded] * 3]


def test_a_restore_over_live_state_undoes_the_unfreezing():
    net = network()
    net[0].requires_grad_(False)
    optimizer = torch.optim.AdamW(net[1:].parameters())
    state = TrainingState({"model": net}, {"optimizer": optimizer}, {}, 0)
    state.end_set_up()
    images = []
    for step in range(6):
        unfreezing(net, optimizer, step)
        images.append(image_of(state))
    expected = copy.deepcopy(net)
    for done, trainable, groups in ((1, [False, True, True], 1), (4, [True, True, True], 2)):
        put_back(images[done - 1], state)
        assert (flags(net), len(optimizer.param_groups)) == (trainable, groups)
        for step in range(done, 6):
            unfreezing(net, optimizer, step)
        assert all(map(torch.equal, net.parameters(), expected.parameters()))


# ---- schedules


class Run:
    def __init__(self, schedule, image=None, override=True):
        self.net = network()
        self.optimizer = torch.optim.AdamW(self.net.parameters(), 0.01)
        self.scheduler = schedule and schedule(self.optimizer)
        objects = {"scheduler": self.scheduler} if schedule else {}
        held = {"model": self.net}, {"optimizer": self.optimizer}, objects
        self.state = TrainingState(*held, 0, override_hyperparameters=override)
        if image is not None:
            put_back(image, self.state)
        self.message = self.state.hyperparameters.message

    def rates(self, steps):
        found = []
        for step in range(steps):
            group = self.optimizer.param_groups[0]
            found.append((group["lr"], group["betas"]))
            update(self.net, self.optimizer, step)
            if self.scheduler:
                self.scheduler.step()
        return found

    def image(self, steps):
        self.rates(steps)
        return image_of(self.state)


def stable(optimizer):
    return schedules.LambdaLR(optimizer, lambda step: min(1, (step + 1) / 5))


def cooldown(optimizer):
    return schedules.LinearLR(optimizer, 1.0, 0.0, 20)


def cosine(step, *, total):
    return (1 + math.cos(math.pi * step / total)) / 2


def phases(optimizer, *others, at):
    inner = [schedules.LinearLR(optimizer, 0.1), *(make(optimizer) for make in others)]
    return schedules.SequentialLR(optimizer, inner, at)


def check_continuation(schedule, image, expected):
    run = Run(schedule, image)
    assert f"new values, at learning rate {expected[0][0]:.6g}" in run.message
    assert run.rates(7) == expected[:7]
    restarted = Run(schedule, image_of(run.state))
    assert (restarted.rates(13), restarted.message) == (expected[7:], "")
    put_back(image, restarted.state)  # as in a rollback
    assert restarted.rates(20) == expected
    return run.message


@pytest.mark.parametrize("saved", ["LambdaLR", "none", "without classes", "without settings"])
def test_another_scheduler_starts_from_its_beginning(saved):
    first = Run(None if saved == "none" else stable)
    settings = first.state.hyperparameters
    if saved == "without classes":
        old = decode_tree(settings.in_effect)
        settings.in_effect = encode_tree({key: old[key] for key in ("groups", "objects")})
    elif saved == "without settings":
        settings.in_effect = b""
    expected = Run(cooldown).rates(20)
    assert (expected[0][0], expected[-1][0]) == (0.01, pytest.approx(0.0005))
    message = check_continuation(cooldown, image := first.image(20), expected)
    before = "another class" if saved.startswith("without") else saved
    assert f"scheduler from {before} to LinearLR" in message
    assert not Run(None if saved == "none" else stable, image).message


@pytest.mark.parametrize(
    "schedule",
    [
        schedules.CosineAnnealingLR,
        schedules.PolynomialLR,
        lambda o, total: schedules.OneCycleLR(o, 0.01, total + 1),
        lambda o, total: schedules.LambdaLR(o, partial(cosine, total=total)),
        lambda o, total: schedules.LambdaLR(o, lambda step: 1 - step / total),
        lambda o, total: phases(o, lambda o: schedules.CosineAnnealingLR(o, total - 5), at=[5]),
        lambda o, total: phases(o, cooldown, at=[total - 10]),
        lambda o, total: phases(o, *[stable, cooldown][: total // 20], at=[5, 25][: total // 20]),
        lambda o, total: schedules.ChainedScheduler([schedules.LinearLR(o, 1.0, 0.0, total)]),
    ],
)
def test_a_longer_schedule_continues_on_its_new_curve(schedule):
    image = Run(lambda o: schedule(o, 20)).image(20)
    expected = Run(lambda o: schedule(o, 40)).rates(40)[20:]
    assert expected[0][0] > 0.001
    check_continuation(lambda o: schedule(o, 40), image, expected)


def test_without_the_override_a_changed_schedule_is_reported():
    with pytest.raises(StateError, match=r"from LambdaLR to LinearLR.* learning rate 0\.01$"):
        Run(cooldown, Run(stable).image(20), override=False)
    renamed = type("Cooldown", (schedules.LinearLR,), {})
    run = Run(lambda o: renamed(o, 1.0, 0.0, 20), Run(cooldown).image(10), override=False)
    assert (
        "to Cooldown, but the saved values were restored, with learning rate 0.005" in run.message
    )
    assert run.rates(10) == Run(cooldown).rates(20)[10:]
    image = Run(lambda o: schedules.LambdaLR(o, partial(cosine, total=20))).image(20)
    run = Run(lambda o: schedules.LambdaLR(o, partial(cosine, total=40)), image, override=False)
    assert "total from 20 to 40: the new schedule applies after one more step" in run.message
    assert [rate for rate, _ in run.rates(2)] == [0, 0.01 * cosine(21, total=40)]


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
