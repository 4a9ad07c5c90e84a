"""Packed shards and changing inner tensors are captured from a GPU and restored to it."""

import torch
from capture_samples import Memory, capturing
from test_inner_tensors import Wrapper

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.capture.late_tree import LateTree
from ftrain.checkpoint.tensors import StateTensor, weakened
from ftrain.comms.protocol.messages import Share, VersionId
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.step.restore.restoration import Restoration
from ftrain.runtime.step.restore.restorer import restore


def through_a_snapshot(tensors, small, load):
    memory = Memory()
    try:
        with capturing(memory, lambda key: Share(key, 0, 0, 1), 4096, []) as engine:
            engine.start(VersionId(1, 1), tensors, LateTree.encode(small))
            assert engine.drain(60)
        load(Restoration([memory.image()]))
    finally:
        memory.close()


def test_a_packed_shard_fills_other_boxes():
    whole = torch.arange(3.0 * 64 * 16, device="cuda").view(3, 64, 16)

    def shard(rows, origin, skips=()):
        place = Placement(whole.shape, (0, origin, 0), "", skips)
        return StateTensor("gate_up", whole[:, rows], "0", place)

    saved = shard([*range(16), *range(32, 48)], 0, ((1, 16, 16),))
    for wanted in (shard([*range(8, 16), *range(40, 48)], 8, ((1, 8, 24),)), shard([33, 34], 33)):
        expected = wanted.tensor.clone()
        wanted.tensor.zero_()
        through_a_snapshot(tuple(weakened([saved])), {}, lambda images, w=wanted: images.fill([w]))
        assert torch.equal(wanted.tensor, expected)


def test_a_scale_that_training_has_added_returns_to_the_gpu():
    def make(value):
        model = torch.nn.Module()
        model.weight = torch.nn.Parameter(Wrapper(torch.full((3, 2), value, device="cuda")))
        optimizer = torch.optim.SGD(model.parameters())
        return model.weight, TrainingState({"model": model}, {"optimizer": optimizer}, {}, 0)

    weight, state = make(1.0)
    weight.inner_cache = torch.arange(4.0, device="cuda")[2]  # a view, as torchao's scales are
    tensors, small = state.describe()
    fresh, fresh_state = make(7.0)
    through_a_snapshot(tensors, {"state": small}, lambda images: restore(fresh_state, images, 0))
    assert fresh.inner_cache.is_cuda
    assert fresh.inner_cache.item() == 2
    assert torch.equal(fresh.inner_values, weight.inner_values)
