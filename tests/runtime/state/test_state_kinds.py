"""Unusual modules, optimizers and schedulers resume as plain PyTorch trains without a break."""

from collections import deque
from contextlib import ExitStack
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from test_training_state import image_of, put_back
from torch import nn, optim
from torch.optim import lr_scheduler

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.comms.errors import SessionError, StateError
from ftrain.runtime.script.put_back import remember
from ftrain.runtime.state.training_state import TrainingState

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")


class Wrapper(optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.inner = optim.Adam(self.param_groups, lr=0.01)

    def step(self):
        self.inner.step()


class Delegating(Wrapper):
    def state_dict(self):
        return self.inner.state_dict()

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)


class Lookahead(optim.Optimizer):
    def __init__(self, parameters):
        self.inner = optim.Adam(parameters, lr=0.01)
        self.param_groups, self.count = self.inner.param_groups, 0
        self.slow = [p.detach().clone() for p in self.param_groups[0]["params"]]

    def step(self):
        self.inner.step()
        self.count += 1
        if self.count % 3 == 0:
            for slow, fast in zip(self.slow, self.param_groups[0]["params"], strict=True):
                fast.data.copy_(slow.lerp_(fast.data, 0.5))

    def state_dict(self):
        return {"inner": self.inner.state_dict(), "slow": self.slow, "count": self.count}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["inner"])
        self.slow, self.count = state["slow"], state["count"]


class MasterWeights(optim.SGD):
    def step(self):
        for p in self.param_groups[0]["params"]:
            p.data.copy_(self.state[p].setdefault("master", p.data.double()).sub_(p.grad / 7))

    def load_state_dict(self, state):
        super().load_state_dict(state)  # casts to float32


class Counting(nn.Linear):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return super().forward(x) / self.calls


class OwnStateDict(Counting):
    def state_dict(self):
        return {k: v.half() for k, v in super().state_dict().items()} | {"calls": self.calls}

    def load_state_dict(self, state):
        self.calls = state.pop("calls")
        super().load_state_dict(state)


def hooked():
    model = Counting(4, 4)
    model.register_state_dict_post_hook(lambda m, state, *_: state.update(calls=m.calls))
    model.register_load_state_dict_pre_hook(lambda m, s, *_: setattr(m, "calls", s.pop("calls")))
    return model


class Buffers(nn.Linear):
    def __init__(self, size=0):
        super().__init__(4, 4)
        self.register_buffer("seen", torch.zeros(size))
        self.register_buffer("first", None)
        self.register_buffer("total", torch.tensor(0))
        self.register_buffer("graph", torch.eye(3).to_sparse())

    def forward(self, x):
        if self.first is None:
            self.first = x.mean()
            self.register_buffer("late", x.std())
        self.seen, self.total = torch.cat([self.seen, x[0]]), self.total + x.sum()
        self.graph = self.graph * 0.9
        return super().forward(
            self.graph @ x + self.seen.sum() + self.first + self.late + self.total
        )


class Sparse(nn.Embedding):
    def forward(self, x):
        return super().forward(x.argmax(1))


def quantization_aware():
    model = nn.Sequential(nn.Linear(4, 4))
    model.qconfig = torch.ao.quantization.get_default_qat_qconfig("x86")
    return torch.ao.quantization.prepare_qat(model)


def linear():
    return nn.Linear(4, 4)


def build(make_model=linear, make_optimizer=optim.Adam, gamma=0.9):
    torch.manual_seed(0)
    model = make_model()
    optimizer = make_optimizer(model.parameters())
    decays = [lr_scheduler.ExponentialLR(optimizer, gamma), lr_scheduler.StepLR(optimizer, 3, 0.5)]
    return model, optimizer, decays


def state_of(parts, **options):
    model, optimizer, decays = parts
    return TrainingState(
        {"model": model}, {"optimizer": optimizer}, {"decay": decays}, 0, **options
    )


def train(parts, steps):
    model, optimizer, decays = parts
    for step in steps:
        model(torch.randn(3, 4, generator=torch.manual_seed(step))).sin().sum().backward()
        for stepper in (optimizer, *decays):
            stepper.step()
        model.zero_grad()
    return [p.tolist() for p in model.parameters()]


KINDS = {
    "wrapper": (linear, Wrapper),
    "delegating": (linear, Delegating),
    "lookahead": (linear, Lookahead),
    "master weights": (linear, MasterWeights),
    "own state_dict": (lambda: OwnStateDict(4, 4), optim.Adam),
    "nested state_dict": (lambda: nn.Sequential(OwnStateDict(4, 4)), optim.Adam),
    "state_dict hooks": (hooked, optim.Adam),
    "buffers": (Buffers, optim.Adam),
    "qat": (quantization_aware, optim.Adam),
    "sparse momentum": (lambda: Sparse(4, 4, sparse=True), lambda p: optim.SGD(p, 0.1, 0.9)),
    "sparse adam": (lambda: Sparse(4, 4, sparse=True), optim.SparseAdam),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_run_that_is_restored_three_times_equals_plain_pytorch(kind):
    image = image_of(state_of(build(*KINDS[kind])))
    for steps in (range(4), range(4, 5), range(5, 10)):
        parts = build(*KINDS[kind])
        state = state_of(parts)
        put_back(image, state)
        small = encode_tree(state.small(state.layout()))
        parts[0](torch.rand(3, 4))  # as the code at the start of a resumed epoch may
        state.reload_small(decode_tree(small))
        weights, image = train(parts, steps), image_of(state)
    assert weights == train(build(*KINDS[kind]), range(10))


def test_an_inner_optimizer_is_captured_as_tensors_and_gets_the_hooks():
    parts = build(lambda: nn.Linear(4, 5000), Delegating)
    state = state_of(parts)
    train(parts, range(1))
    assert len(encode_tree(state.small(state.layout()))) < 5000
    assert state.hookable() == [parts[1]]
    parts = build(linear, Lookahead)
    assert state_of(parts).hookable() == [parts[1].inner]


def test_a_buffer_that_the_user_resized_is_refused():
    with pytest.raises(StateError, match=r"'seen' is \(2,\) here"):
        put_back(image_of(state_of(build(Buffers))), state_of(build(lambda: Buffers(2))))


def test_lazy_and_sparse_parameters_are_refused():
    with pytest.raises(SessionError, match="run one forward pass"):
        state_of(build(lambda: nn.LazyLinear(4)))
    with pytest.raises(SessionError, match="parameter 0 is sparse"):
        state_of(build(lambda: nn.ParameterList([torch.eye(2).to_sparse()])))


def resumed(image, lr=0.1, gamma=0.9, override=False):
    parts = build(linear, lambda p: optim.Adam(p, lr), gamma)
    state = state_of(parts, override_hyperparameters=override)
    if image is not None:
        put_back(image, state)
    train(parts, range(2))
    return image_of(state), parts[1].param_groups[0]["lr"], state.hyperparameters.message


def test_only_hyperparameters_that_the_user_changed_are_reported():
    image = resumed(None)[0]
    _, scheduled, message = resumed(image)
    assert message == ""
    image, lr, message = resumed(image, lr=0.2)
    assert lr == scheduled
    assert "optimizer[0].initial_lr from 0.1 to 0.2" in message
    assert "override_hyperparameters=True" in message
    image, lr, _ = resumed(image, lr=0.2, gamma=0.8, override=True)
    assert lr == pytest.approx(0.2 * 0.9**4 * 0.8**2 * 0.5**2)
    _, later, message = resumed(image, lr=0.2, gamma=0.8, override=True)  # applied only once
    assert (later, message) == (pytest.approx(lr * 0.8**2), "")


@pytest.mark.parametrize("recorded", [True, False])
@pytest.mark.parametrize(
    "schedule",
    [
        lambda o, lr: lr_scheduler.LambdaLR(o, lambda step: step / 10),
        lambda o, lr: lr_scheduler.OneCycleLR(o, lr, 20),
        lambda o, lr: lr_scheduler.SequentialLR(
            o, [lr_scheduler.LinearLR(o), lr_scheduler.CosineAnnealingLR(o, 9)], [5]
        ),
    ],
)
def test_a_new_rate_follows_the_schedule(schedule, recorded):
    def make(lr):
        model = linear()
        optimizer = optim.Adam(model.parameters(), lr)
        return model, optimizer, [schedule(optimizer, lr)]

    old, new, plain = make(0.1), make(0.3), make(0.3)
    state = state_of(old)
    if not recorded:  # as in the checkpoints of the first release
        state.hyperparameters.in_effect = b""
    train(old, range(3))
    train(plain, range(3))
    put_back(image_of(state), unchanged := state_of(make(0.1)))
    assert not unchanged.hyperparameters.message
    put_back(image_of(state), state_of(new, override_hyperparameters=True))
    for _ in range(5):
        assert new[1].param_groups[0]["lr"] == pytest.approx(plain[1].param_groups[0]["lr"])
        train(new, range(1))
        train(plain, range(1))


def test_changes_to_user_state_are_undone_in_place():
    rng, window, best = np.random.default_rng(0), deque([1], 2), SimpleNamespace(sum=torch.ones(2))
    state = {"rng": rng, "more": (window, best)}
    before = encode_tree(state)
    with ExitStack() as undo:
        remember(state, undo)
        window.append(rng.random())
        best.sum.zero_()
        state.update(rng=None, new=1)
    assert encode_tree(state) == encode_tree({"rng": rng, "more": (window, best)}) == before
