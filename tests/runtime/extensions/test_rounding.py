"""Which differences between two runs of a step the restart check takes for rounding."""

import pytest
import torch

from ftrain.checkpoint.capture.copying import CopyProgram
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.tensors import Changes, StateTensor, plan_image
from ftrain.comms.protocol.messages import Share, VersionId
from ftrain.runtime.extensions.checks.restart.differences import _is_far, tensor_difference
from ftrain.runtime.extensions.checks.restart.digests import SnapshotSampler


def sampled(master, low_name):
    """Master weights as FusedAdam keeps them: the parameter in bfloat16, and the other 16 bits."""
    low, high = master.view(torch.int16).view(-1, 2).T.contiguous()
    parts = {"model/w": high.view(torch.bfloat16), low_name: low}
    tensors = [StateTensor.whole(name, one, "0") for name, one in parts.items()]
    plan = plan_image(tensors, lambda key: Share(key, 0, 0, 1), 64, 1 << 20)
    identity = ImageIdentity("run", "", VersionId(1, 5), 0, 1, 0, 1)
    writer = ImageWriter(memoryview(bytearray(plan.total_bytes)), plan, identity, -1)
    writer.prepare(b"")
    CopyProgram(plan, tensors).copy(writer, 0, Changes)
    sampler = SnapshotSampler(plan)
    return sampler, sampler.sample(5, writer)


def difference(before, first, second, low_name):
    runs = [sampled(one, low_name) for one in (before, first, second)]
    samplers, samples = zip(*runs, strict=True)
    return tensor_difference(samplers[0], *samples, tolerance=0.05)


@pytest.mark.parametrize("key", ["master_remainder", "master_param"])
def test_the_low_bits_of_master_weights_are_rounding_and_their_high_bits_are_not(key):
    name = f"optimizer/model/w/{key}"
    before, update, noise = torch.randn(3, 256, generator=torch.Generator().manual_seed(0))
    first = before + update
    assert difference(before, first, first * (1 + noise * 1e-3), name) is None
    assert "model/w" in repr(difference(before, first, before - update, name))


def test_other_tensors_in_int16_have_no_rounding():
    before, update, noise = torch.randn(3, 256, generator=torch.Generator().manual_seed(0))
    first = before + update
    found = difference(before, first, first * (1 + noise * 1e-3), "optimizer/model/w/counts")
    assert "optimizer/model/w/counts" in repr(found)


def test_a_counter_in_int16_that_has_started_over_differs():
    before, first, second = torch.tensor([[40], [41], [1]], dtype=torch.int16)
    assert _is_far(before, first, second, tolerance=0.05)
