"""What the spike detector is given by a script without a launcher."""

import pytest
import torch
from torch.nn.utils import clip_grad_norm_
from torch.utils.checkpoint import checkpoint

import ftrain
from ftrain.runtime.extensions.numerics import clipping
from ftrain.runtime.extensions.numerics.spikes import unscaled


def test_a_scale_is_removed_from_the_loss():
    loss = torch.tensor([3.0, -9.0], requires_grad=True).mean()
    scaled = torch.amp.GradScaler("cpu").scale(loss)
    assert [float(unscaled(one)) for one in (loss, scaled, loss * 128.0)] == [-3] * 3
    assert float(unscaled(scaled / 2)) == -1.5
    assert float(unscaled(loss * loss)) == 9


def test_a_checkpointed_forward_pass_is_not_run_again():
    calls = []

    def forward(weight):
        calls.append(1)
        return weight.sum() * torch.tensor(2.0)

    unscaled(checkpoint(forward, torch.ones(2, requires_grad=True), use_reentrant=False))
    assert len(calls) == 1


@pytest.mark.slow
def test_clipping_still_compiles_into_one_graph():
    weight = torch.ones(4, requires_grad=True)
    weight.grad = torch.ones(4)
    clipping.set_listener(pytest.fail)
    try:
        torch.compile(lambda: clip_grad_norm_([weight], 1.0), backend="eager", fullgraph=True)()
    finally:
        clipping.set_listener(None)
    assert float(weight.grad.norm()) == pytest.approx(1.0, abs=1e-4)


def train(steps, *, config=(), log=False, loss_at=-1, gradient_at=-1):
    """The loss is 1 and the gradient norm is 1, but for the given steps."""
    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    scaler = torch.amp.GradScaler("cpu", init_scale=1.0, growth_factor=4.0, growth_interval=9)
    with ftrain.Session(
        model=model, optimizer=optimizer, scaler=scaler, total_steps=steps, config=list(config)
    ) as session:
        for step, _ in session.steps():
            change = (model.weight - model.weight.detach()).sum()
            loss = change * (99 if step == gradient_at else 1) + (5 if step == loss_at else 1)
            scaler.scale(loss + (7 if log and step == 35 else 0)).backward()
            scaler.unscale_(optimizer)
            clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            if log:
                session.log(loss=loss)


@pytest.mark.slow
@pytest.mark.parametrize(("log", "series"), [(False, "loss given to backward"), (True, "loss")])
def test_spikes_are_reported_and_the_window_is_restored(tmp_path, monkeypatch, capsys, log, series):
    monkeypatch.chdir(tmp_path)
    train(40, log=log)
    train(60, log=log, loss_at=42, gradient_at=55)
    assert [line for line in capsys.readouterr().err.splitlines() if "spike at" in line] == [
        f"ftrain: spike at step 42: the {series} is 5, against a median of 1",
        "ftrain: spike at step 55: the gradient norm is 99, against a median of 1",
    ]


def test_nothing_is_reported_with_numerics_off(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    train(45, config=["numerics.enabled=false"], loss_at=42)
    assert "spike at" not in capsys.readouterr().err
