"""An edited setting trains, wherever the state of its scheduler or optimizer is registered.

The reference is a run that has had the new settings from its start, in plain PyTorch.
"""

import copy

import pytest
import torch
from torch.optim import lr_scheduler as schedules

import ftrain
from ftrain.runtime import session as session_module
from ftrain.runtime.state import training_state
from ftrain.runtime.state.schedules import hyperparameters


@pytest.fixture(autouse=True)
def own_process(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(session_module, "_current", None)
    monkeypatch.setattr(session_module, "_directories", set())


class TrainState:
    def __init__(self, **parts):
        self.parts = parts

    def state_dict(self):
        return {name: copy.deepcopy(one.state_dict()) for name, one in self.parts.items()}

    def load_state_dict(self, state):
        for name, one in self.parts.items():
            one.load_state_dict(state[name])


def closure_over(scheduler):
    class State:
        def state_dict(self):
            return {"items": list(scheduler.state_dict().items())}

        def load_state_dict(self, state):
            scheduler.load_state_dict(dict(state["items"]))

    return State()


PLACES = {
    "nested": lambda o, s: {"optimizer": o, "train": TrainState(s=s)},
    "both": lambda o, s: {"optimizer": o, "scheduler": s, "train": TrainState(s=s)},
    "with the optimizer": lambda o, s: {"optimizer": o, "scheduler": s, "z": TrainState(s=s, o=o)},
    "in another form": lambda o, s: {"optimizer": o, "train": closure_over(s)},
    "a nested optimizer": lambda o, s: {
        "optimizer": torch.optim.SGD([torch.zeros(1, requires_grad=True)]),
        "train": TrainState(o=o, s=s),
    },
}


def cosine(optimizer, length):
    return schedules.CosineAnnealingLR(optimizer, length)


def phases(optimizer, length):
    parts = [schedules.LinearLR(optimizer, total_iters=2), cosine(optimizer, length)]
    return schedules.SequentialLR(optimizer, parts, [2])


def settings_in(total, place=None, *, lr, length=10, decay=0.1, schedule=cosine, override=True):
    """Each step's learning rate and weight decay; without a ``place``, in plain PyTorch."""
    model = torch.nn.Linear(40, 40)
    optimizer = torch.optim.AdamW(model.parameters(), lr, weight_decay=decay)
    scheduler = schedule(optimizer, length)
    steps, seen = enumerate(range(total)), []
    if place is not None:
        given = place(optimizer, scheduler) | {"override_hyperparameters": override}
        session = ftrain.Session(model=model, total_steps=total, **given)
        steps = session.steps()
    for _ in steps:
        seen += [optimizer.param_groups[0][key] for key in ("lr", "weight_decay")]
        model(torch.ones(40)).sum().backward()
        optimizer.step()
        if place is not None and given["optimizer"] is not optimizer:
            given["optimizer"].step()
        scheduler.step()
    if place is not None:
        session.close()
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("schedule", [cosine, phases])
def test_the_new_settings_train_and_are_saved(place, schedule, monkeypatch, capsys):
    monkeypatch.setattr(training_state, "INLINE_BYTES_MAX", 0)  # an optimizer's copy loads last
    new = {"lr": 0.01, "length": 20, "decay": 0.2, "schedule": schedule}
    settings_in(3, PLACES[place], lr=0.03, schedule=schedule)
    seen = settings_in(6, PLACES[place], **new) + settings_in(8, PLACES[place], **new)
    assert seen == pytest.approx(settings_in(8, **new)[6:])
    assert "training continues with the new values" in capsys.readouterr().err


def constant(optimizer, _):
    return schedules.LambdaLR(optimizer, lambda step: 1.0)


def test_a_run_that_has_not_recorded_its_nested_scheduler(monkeypatch):
    with monkeypatch.context() as patch:  # as releases up to 0.7 have saved it
        patch.setattr(hyperparameters, "nested_in", lambda *_: ())
        settings_in(2, PLACES["nested"], lr=0.03, schedule=constant)
    assert settings_in(5, PLACES["nested"], lr=0.01, schedule=constant)[::2] == [0.01] * 3


def test_a_kept_scheduler():
    def kept(optimizer, scheduler):
        ftrain.keep(lambda: scheduler)
        return {"optimizer": optimizer}

    settings_in(2, kept, lr=0.03, schedule=constant)
    assert settings_in(5, kept, lr=0.01, schedule=constant)[::2] == [0.01] * 3


def test_a_scheduler_that_nothing_restores_is_left_to_the_script():
    class Holder(TrainState):
        def state_dict(self):
            return {}

        def load_state_dict(self, state):
            pass

    def held(optimizer, scheduler):
        schedulers.append(scheduler)
        return {"optimizer": optimizer, "holder": Holder(s=scheduler)}

    schedulers = []
    settings_in(3, held, lr=0.03)
    settings_in(4, held, lr=0.01, length=20)
    assert schedulers[1].last_epoch == 1
