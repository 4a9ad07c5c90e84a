"""A loss scaler that skips every update, in a script without a launcher."""

import math
import re

import pytest
import torch

import ftrain
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.launch.cli import main

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(steps, bad=(), *config, fused=False, accumulate=1, **scaling):
    """Returns the updates that were applied.  The first optimizer's gradient can overflow."""
    model = torch.nn.Linear(1, 1)
    optimizers = {name: torch.optim.Adam([p], fused=fused) for name, p in model.named_parameters()}
    scaler = torch.amp.GradScaler("cpu", **scaling)
    config = ["launch.run_dir=run", "checkpoint.every_steps=10", *config]
    with ftrain.Session(
        model=model, optimizer=optimizers, scaler=scaler, total_steps=steps, config=config
    ) as session:
        for step, _ in session.steps():
            factor = math.inf if step in bad else 0.125
            scaler.scale(9 + model.weight.half().float().sum() * factor + model.bias).backward()
            if (step + 1) % accumulate == 0:
                for optimizer in optimizers.values():
                    scaler.step(optimizer)
                scaler.update()
                model.zero_grad()
    return int(optimizers["weight"].state[model.weight].get("step", 0))


def checkpoints():
    return sorted(version.step for version in DurableStore("run/checkpoints").versions())


@pytest.mark.parametrize("fused", [False, True])
def test_a_collapse_is_reported_in_each_launch_and_the_checkpoint_before_it_stays(capsys, fused):
    assert train(50, range(25, 99), fused=fused) == 25
    assert "learning" not in capsys.readouterr().err
    assert checkpoints() == [20, 40, 50]
    for steps, updates in (80, 42), (90, 56):
        train(steps, range(25, 99), fused=fused)
        (line,) = [one for one in capsys.readouterr().err.splitlines() if "learning" in one]
        assert f"learning has stopped at step 25: {updates} of the {updates} updates" in line
        assert re.search(r"`ftrain checkpoints rollback \S*run --step N`", line)
        assert checkpoints() == [20, steps - 10, steps]
    assert main(["checkpoints", "prune", "run", "--keep-last=1"]) == 0
    assert checkpoints() == [20, 90]
    assert main(["checkpoints", "rollback", "run", "--step=20"]) == 0
    assert train(50, fused=fused) == 50
    assert checkpoints() == [40, 50]


@pytest.mark.parametrize(
    ("bad", "keep_last", "expected"),
    [
        (range(20, 60), 2, [10, 50, 60]),  # step 20 has the weights that overflow
        (range(20, 60), 1, [20, 60]),
        ({*range(15, 60)} - {22}, 2, [10, 50, 60]),
        (range(15, 45), 2, [50, 60]),
    ],
)
def test_which_checkpoint_stays(bad, keep_last, expected):
    train(60, bad, f"checkpoint.keep_last={keep_last}")
    assert checkpoints() == expected


def test_with_accumulation_updates_count(capsys):
    train(120, range(25, 120), accumulate=2)
    assert "stopped at step 24: 42 of the 42 updates" in capsys.readouterr().err


def test_learning_resumes_once_the_scale_has_grown_again(capsys):
    train(70, range(5, 50), growth_interval=2, init_scale=2.0**14)
    assert "resumed at step 60, after 45 skipped updates" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("power", "backoff", "skipped"), [(32, 0.5, 14), (120, 0.5, 102), (32, 0.9, 86)]
)
def test_a_start_from_a_high_scale_draws_no_alarm(capsys, power, backoff, skipped):
    assert train(110, init_scale=2.0**power, backoff_factor=backoff) == 110 - skipped
    assert "learning" not in capsys.readouterr().err
    assert checkpoints() == [100, 110]


def test_numerics_off_does_not_look(capsys):
    train(80, range(25, 99), "numerics=off")
    assert "learning" not in capsys.readouterr().err
    assert checkpoints() == [70, 80]
