"""Which differences between two runs of a step the restart check takes for rounding."""

import torch

from ftrain.checkpoint.capture.copying import CopyProgram
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.tensors import Changes, StateTensor, plan_image
from ftrain.comms.protocol.messages import Share, VersionId
from ftrain.runtime.extensions.checks.restart.differences import tensor_difference
from ftrain.runtime.extensions.checks.restart.digests import SnapshotSampler


def sampled(master):
    """Master weights as FusedAdam keeps them: the parameter in bfloat16, and the other 16 bits."""
    low, high = master.view(torch.int16).view(-1, 2).T.contiguous()
    parts = {"model/w": high.view(torch.bfloat16), "optimizer/model/w/master_remainder": low}
    tensors = [StateTensor.whole(name, one, "0") for name, one in parts.items()]
    plan = plan_image(tensors, lambda key: Share(key, 0, 0, 1), 64, 1 << 20)
    identity = ImageIdentity("run", "", VersionId(1, 5), 0, 1, 0, 1)
    writer = ImageWriter(memoryview(bytearray(plan.total_bytes)), plan, identity, -1)
    writer.prepare(b"")
    CopyProgram(plan, tensors).copy(writer, 0, Changes)
    sampler = SnapshotSampler(plan)
    return sampler, sampler.sample(5, writer)


def difference(before, first, second):
    samplers, samples = zip(*map(sampled, (before, first, second)), strict=True)
    return tensor_difference(samplers[0], *samples, tolerance=0.05)


def test_the_low_bits_of_master_weights_are_rounding_and_their_high_bits_are_not():
    before, update, noise = torch.randn(3, 256, generator=torch.Generator().manual_seed(0))
    first = before + update
    assert difference(before, first, first * (1 + noise * 1e-3)) is None
    assert "model/w" in repr(difference(before, first, before - update))
