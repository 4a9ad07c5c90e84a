"""Runs that unfreeze layers, change their schedule or reweight their data resume exactly."""

import copy
import math
from functools import partial

import pytest
import torch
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


@pytest.mark.slow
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
    assert all(map(torch.equal, net.parameters(), plain.parameters(), strict=False))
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


@pytest.mark.slow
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
        assert all(map(torch.equal, net.parameters(), expected.parameters(), strict=False))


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


@pytest.mark.slow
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
