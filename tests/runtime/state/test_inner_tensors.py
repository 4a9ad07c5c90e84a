"""Parameters of a tensor subclass that gains, loses and reshapes inner tensors while it trains."""

import pytest
import torch
from test_training_state import image_of, put_back
from torch import nn
from torch.utils._pytree import tree_map_only

from ftrain.comms.errors import RestoreLimitError
from ftrain.runtime.state.training_state import TrainingState

KEYS = ("values", "scale", "cache")


class Wrapper(torch.Tensor):
    """Has the inner tensors that are not None, as the subclasses in torch's own tests do."""

    flattened = 0

    @staticmethod
    def __new__(cls, values, scale=None, cache=None):
        return torch.Tensor._make_wrapper_subclass(
            cls, values.shape, dtype=values.dtype, device=values.device
        )

    def __init__(self, values, scale=None, cache=None):
        vars(self).update(inner_values=values, inner_scale=scale, inner_cache=cache)

    def __tensor_flatten__(self):
        Wrapper.flattened += 1
        return [f"inner_{key}" for key in KEYS if getattr(self, f"inner_{key}") is not None], None

    @staticmethod
    def __tensor_unflatten__(inner, context, shape, stride):
        return Wrapper(*(inner.get(f"inner_{key}") for key in KEYS))

    @classmethod
    def __torch_dispatch__(cls, func, types, args, kwargs=None):
        if func is torch.ops.aten.detach.default:
            return cls(args[0].inner_values, args[0].inner_scale, args[0].inner_cache)
        args, kwargs = tree_map_only(Wrapper, lambda one: one.inner_values, (args, kwargs or {}))
        return func(*args, **kwargs)


def make(value, *, scaled=False, kind=Wrapper):
    model = nn.Module()
    scale = torch.full((3,), value) if scaled else None
    model.weight = nn.Parameter(kind(torch.full((3, 2), value), scale))
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    return model.weight, TrainingState({"model": model}, {"optimizer": optimizer}, {}, 0)


def inner(weight):
    return {key: getattr(weight, key) for key in weight.__tensor_flatten__()[0]}


CHANGES = {
    "nothing": {},
    "gains a scalar": {"inner_cache": torch.tensor(3.0)},
    "gains one of its own shape": {"inner_cache": torch.ones(3, 2)},
    "gains a large one": {"inner_cache": torch.arange(2.0**20 + 1)},
    "loses one": {"inner_scale": None},
    "reshapes one": {"inner_scale": torch.ones(5, dtype=torch.float64)},
}


@pytest.mark.parametrize("scaled", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def test_a_new_process_and_a_rollback_get_the_saved_inner_tensors(change, scaled):
    weight, state = make(1.0, scaled=scaled)
    names = [one.name for one in state.layout().tensors]
    vars(weight).update(CHANGES[change])
    snapshot = image_of(state)
    assert state.layout().tensors[0].name == names[0]
    expected = {key: one.clone() for key, one in inner(weight).items()}
    for later in CHANGES.values():
        fresh, fresh_state = make(7.0, scaled=scaled)
        fresh_state.layout()
        vars(fresh).update({k: None if v is None else v + 1 for k, v in later.items()})
        put_back(snapshot, fresh_state)
        torch.testing.assert_close(inner(fresh), expected, rtol=0, atol=0)


def test_only_a_subclass_that_merely_wraps_its_values_keeps_the_parameters_name():
    assert [one.name for one in make(1.0)[1].layout().tensors] == ["model/weight"]
    names = [one.name for one in make(1.0, scaled=True)[1].layout().tensors]
    assert names == ["model/weight.inner_values", "model/weight.inner_scale"]


def test_a_new_scale_in_each_step_keeps_the_layout_and_a_quick_description_asks_for_nothing():
    weight, state = make(1.0)
    weight.inner_cache = torch.tensor(2.0)
    tensors, _ = state.describe()
    weight.inner_cache = torch.tensor(3.0)
    flattened = Wrapper.flattened
    assert state.layout_seems_current()
    again, small = state.describe(quick=True)
    assert Wrapper.flattened == flattened
    assert again is tensors is state.describe()[0]
    assert small["inner"]["model/weight"] == {"inner_cache": 3.0}


def test_a_view_of_the_values_is_left_to_the_subclass():
    weight, state = make(1.0)
    weight.inner_cache = weight.inner_values.t()
    fresh, fresh_state = make(7.0)
    put_back(image_of(state), fresh_state)
    assert fresh.inner_cache is None


def test_an_inner_tensor_that_cannot_be_assigned_is_refused_without_blaming_the_model():
    class ReadOnly(Wrapper):
        inner_cache = property(lambda self: vars(self)["inner_cache"])

    weight, state = make(1.0, kind=ReadOnly)
    vars(weight)["inner_cache"] = torch.ones(1)
    with pytest.raises(RestoreLimitError, match=r"inner_cache of model/weight.*give ReadOnly a"):
        put_back(image_of(state), make(7.0, kind=ReadOnly)[1])
