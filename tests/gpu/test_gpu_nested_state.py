"""Tensors in lists, objects and subclasses are captured from a GPU and restored to it."""

import torch
from capture_samples import Memory, capturing
from test_nested_state import LARGE, Holder, Projector, TwoTensor

from ftrain.checkpoint.capture.late_tree import LateTree
from ftrain.comms.protocol.messages import Share, VersionId
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.step.restore.restoration import Restoration
from ftrain.runtime.step.restore.restorer import restore


def make():
    model = torch.nn.Linear(4, 4, device="cuda")
    optimizer = torch.optim.SGD(model.parameters())
    average = Holder([torch.randn(LARGE, LARGE, device="cuda")])
    state = TrainingState({"model": model}, {"optimizer": optimizer}, {"average": average}, 0)
    return state, optimizer.state[model.weight], average


def test_nested_and_subclass_tensors_return_to_the_gpu():
    state, kept, average = make()
    kept["two"] = TwoTensor(*(torch.randn(4, 4, device="cuda") for _ in range(2)))
    kept["projector"] = Projector(None, LARGE)
    kept["projector"].basis = torch.randn(LARGE, LARGE, device="cuda")
    tensors, small = state.describe()
    fresh, _, restored_average = make()
    in_place, memory, version = restored_average.value[0], Memory(), VersionId(1, 1)
    try:
        with capturing(memory, lambda key: Share(key, 0, 0, 1), 1024 * 1024, []) as engine:
            engine.start(version, tensors, LateTree.encode({"state": small}))
            assert engine.drain(60)
        restore(fresh, Restoration([memory.image()]), 0)
    finally:
        memory.close()
    (restored,) = fresh.optimizers["optimizer"].state.values()
    assert restored_average.value[0] is in_place
    assert torch.equal(in_place, average.value[0])
    assert torch.equal(restored["two"].b, kept["two"].b)  # raises unless both are on the GPU
    assert torch.equal(restored["projector"].basis, kept["projector"].basis)
