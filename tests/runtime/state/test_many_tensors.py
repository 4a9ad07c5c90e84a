"""The work of a capture and a restore grows no faster than the number of tensors."""

from __future__ import annotations

import sys

import pytest
import torch

from ftrain.checkpoint.capture.copying import CopyProgram
from ftrain.checkpoint.formats.codec import encode_tree
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image import ImageReader, ImageWriter
from ftrain.checkpoint.tensors import Changes, plan_image
from ftrain.comms.protocol.messages import Share, VersionId
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.step.restore.restoration import Restoration
from ftrain.runtime.step.restore.restorer import restore


def capture(model, optimizer):
    state = TrainingState({"model": model}, {"optimizer": optimizer}, {}, 0)
    layout = state.layout()
    small = encode_tree({"state": state.small(layout)})
    plan = plan_image(layout.tensors, lambda key: Share(key, 0, 0, 1), len(small), 4096)
    image, program = bytearray(plan.total_bytes), CopyProgram(plan, layout.tensors)
    writer = ImageWriter(image, plan, ImageIdentity("", "", VersionId(1, 1), 0, 1, 0, 0))
    writer.begin(small)
    for chunk in range(writer.chunks):
        program.copy(writer, chunk, Changes)
        writer.finish_chunk(chunk)
    writer.seal()
    return image


def calls_for(tensors):
    """Function calls, Python's and C's, to capture a model and restore it into another."""
    models = [torch.nn.ParameterList(torch.randn(16) for _ in range(tensors)) for _ in range(2)]
    trained, fresh = (torch.optim.AdamW(model.parameters()) for model in models)
    sum(models[0]).sum().backward()
    trained.step()
    calls = 0

    def count(frame, event, argument):
        nonlocal calls
        calls += event in ("call", "c_call")

    sys.setprofile(count)
    try:
        image = capture(models[0], trained)
        state = TrainingState({"model": models[1]}, {"optimizer": fresh}, {}, 0)
        restore(state, Restoration([ImageReader(image)]), 0)
    finally:
        sys.setprofile(None)
    assert all(map(torch.equal, *models, strict=False))
    return calls


@pytest.mark.slow
def test_ten_times_the_tensors_take_at_most_ten_times_the_calls():
    calls_for(1)  # imports and caches
    assert calls_for(300) <= 10 * calls_for(30)
