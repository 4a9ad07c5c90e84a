"""Tensors in lists, objects and subclasses, and names under wrappers, in one process."""

from collections import namedtuple
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from test_state_kinds import build, state_of, train
from test_training_state import image_of, put_back
from torch import nn, optim
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.checkpoint import state_dict as dcp
from torch.testing._internal.two_tensor import TwoTensor

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.tensors import Changes
from ftrain.comms.errors import SessionError, StateError
from ftrain.runtime.state.models import modules
from ftrain.runtime.state.optimizers import replication
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.step.restore.restoration import Restoration
from ftrain.runtime.step.restore.restorer import restore

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")
LARGE = 1100  # a square matrix of this size does not stay in the small state
Pair = namedtuple("Pair", "left right")


@dataclass
class Record:
    values: torch.Tensor


class Projector:
    def __init__(self, parameter, size):
        self.parameter, self.basis, self.calls = parameter, torch.eye(size), 0


class Projected(optim.Optimizer):
    """Has lists as SOAP does, dicts as Shampoo does, and an object as GaLore does."""

    @torch.no_grad()
    def step(self):
        size, shared = self.defaults["size"], None
        for p in self.param_groups[0]["params"]:
            state = self.state[p]
            if not state:
                state["factors"] = [torch.ones(size, size).t(), {0: torch.ones(size), "0": []}]
                state["projector"], state["shared"] = Projector(p, size), shared or Projector(p, 2)
            projector, shared = state["projector"], state["shared"]
            shared.calls += 1
            scale = state["factors"][0].add_(p.grad.sum())[1, 0] + state["factors"][1][0].mul_(2)[0]
            projector.basis = projector.basis * 0.9
            projector.parameter.sub_(p.grad * projector.basis[0, 0] / scale / shared.calls)


class Holder:
    def __init__(self, value):
        self.value = value

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def holding(holder, model=None):
    return TrainingState({"model": model or nn.Identity()}, {}, {"holder": holder}, 0)


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, LARGE])
def test_an_optimizer_with_lists_and_objects_equals_plain_pytorch(size):
    def make():
        return build(make_optimizer=lambda p: Projected(p, {"size": size, "lr": 1.0}))

    parts = make()
    train(parts, range(2))
    state, fresh = state_of(parts), make()
    tensors, small = state.describe()
    assert len(encode_tree(small)) < 10_000
    assert state.describe()[0] is tensors
    put_back(image_of(state), state_of(fresh))
    assert train(fresh, range(2, 4)) == train(make(), range(4))


def test_large_tensors_of_an_object_are_restored_in_place():
    def make():
        a, b, c = (torch.randn(LARGE, LARGE) for _ in range(3))
        return Holder([Pair(a, a), Record(b), SimpleNamespace(c=c), Projector(None, 40)])

    saved, fresh = make(), make()
    before = fresh.value
    tensors, small = holding(saved).describe()
    assert [one.changes for one in tensors] == [Changes.ANYTIME] * 4
    assert len(encode_tree(small)) < 10_000
    put_back(image_of(holding(saved)), holding(fresh))
    pair, record, space, projector = fresh.value
    assert pair.left is pair.right is before[0].left
    assert projector is before[3]
    assert torch.equal(pair.left, saved.value[0].left)
    assert torch.equal(record.values, saved.value[1].values)
    assert torch.equal(space.c, saved.value[2].c)


def test_a_tensor_that_is_still_an_alias_of_a_parameter_is_not_overwritten():
    model, other = nn.Linear(LARGE, LARGE), nn.Linear(LARGE, LARGE)
    saved, fresh = Holder(torch.randn(LARGE, LARGE)), Holder(other.weight.detach())
    put_back(image_of(holding(saved, model)), holding(fresh, other))
    assert torch.equal(other.weight, model.weight)
    assert torch.equal(fresh.value, saved.value)


def test_changes_to_large_tensors_are_undone():
    holder = Holder(torch.ones(LARGE, LARGE))
    state = holding(holder)
    small, write_back = encode_tree(state.small(state.layout())), state.keep_nested()
    holder.value = holder.value.zero_() + 2
    state.reload_small(decode_tree(small), write_back())
    assert holder.value.eq(1).all()


def test_subclasses_are_saved_by_their_inner_tensors():
    def make():
        two = TwoTensor(torch.randn(3), torch.randn(3))
        return Holder(TwoTensor(two, two * 2)), nn.ParameterList([two.clone()])

    (saved, model), (fresh, other) = make(), make()
    put_back(image_of(holding(saved, model)), holding(fresh, other))
    assert torch.equal(fresh.value.b.a, saved.value.b.a)
    assert torch.equal(other[0].b, model[0].b)


class Opaque(torch.Tensor):
    @staticmethod
    def __new__(cls):
        return torch.Tensor._make_wrapper_subclass(cls, (4,))

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        raise TypeError(f"{function} was called on an opaque tensor")


def freed():
    tensor = torch.ones(4)
    tensor.untyped_storage().resize_(0)
    return tensor


@pytest.mark.parametrize("make", [Opaque, freed, lambda: torch.ones(4, device="meta")])
def test_a_tensor_without_readable_memory_is_refused_by_name(make):
    parts = build()
    parts[1].state[parts[0].bias]["odd"] = make()
    with pytest.raises(StateError, match=r"optimizer/model/bias/odd is a .* can't be saved"):
        state_of(parts).describe()


def test_an_object_that_saves_through_torchs_helpers_takes_no_step():
    model, optimizer, _ = build()
    app = SimpleNamespace(
        state_dict=lambda: dcp.get_optimizer_state_dict(model, optimizer),
        load_state_dict=lambda saved: dcp.set_optimizer_state_dict(model, optimizer, saved),
    )
    step = optimizer.step
    state = TrainingState({"model": model}, {"optimizer": optimizer}, {"app": app}, 0)
    put_back(image_of(state), state)
    assert not optimizer.state
    assert optimizer.step is step
    assert model.weight.grad is None


def wrapped(wrap):
    return build(lambda: nn.Sequential(wrap(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)))))


@pytest.mark.parametrize("released", [False, True])
def test_wrappers_may_change_between_launches(released):
    parts = wrapped(lambda block: checkpoint_wrapper(checkpoint_wrapper(block)))
    train(parts, range(2))
    dropped = modules._WRAPPERS - ({"_checkpoint_wrapped_module"} if released else set())
    with mock.patch.object(modules, "_WRAPPERS", dropped):
        state = state_of(parts)
        assert any("wrapped" in one.name for one in state.layout().tensors) == released
        identity = lambda **fields: ImageIdentity(**fields | {"topology": state.topology()})  # noqa: E731
        with mock.patch("test_training_state.ImageIdentity", identity):
            image = image_of(state)
    expected = train(parts, range(2, 4))
    for wrap in (checkpoint_wrapper, lambda block: block):
        state = state_of(fresh := wrapped(wrap))
        restore(state, Restoration([ImageReader(image)]), 0, state.topology())
        assert train(fresh, range(2, 4)) == expected


def test_parameters_of_one_plain_name_are_refused():
    model = nn.Linear(2, 2)
    model.module = nn.Linear(2, 2)
    with pytest.raises(SessionError, match="two parameters are called model/weight"):
        holding(Holder(0), model)


def test_only_optimizers_that_never_ask_for_the_rank_count_as_replicated():
    class Renamed(optim.AdamW):
        pass

    model = nn.Linear(2, 2)
    both = list(model.parameters())

    def per_rank(optimizer):
        with mock.patch.object(replication, "_always_reduced", return_value=set(map(id, both))):
            return bool(replication.per_rank_optimizers([model], {"o": optimizer}, ()))

    custom, half = Projected(both, {}), optim.Adam(both)
    model.weight.grad = torch.ones(2, 2)
    half.step()
    assert not per_rank(Renamed(both))
    assert per_rank(custom)
    assert per_rank(half)
    assert per_rank(optim.Adam(both[:1]))
    custom.state_is_replicated = True
    assert not per_rank(custom)
