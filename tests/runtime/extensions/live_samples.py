"""Compares the restart check's sample of live tensors with that of their snapshot."""

import torch

from ftrain.checkpoint.capture.copying import CopyProgram
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.tensors import Changes, StateTensor, plan_image
from ftrain.comms.protocol.messages import Share, VersionId
from ftrain.runtime.extensions.checks.restart.digests import SnapshotSampler
from ftrain.runtime.extensions.checks.restart.live_sample import LiveSampler


def assert_equal_samples(device, rank):
    values = {
        "matrix": torch.randn(37, 91),
        "channels_last": torch.randn(8, 6, 9, 9).half().to(memory_format=torch.channels_last),
        "transposed": torch.randn(33, 50, dtype=torch.complex64).T,
        "odd": torch.randn(1001).bfloat16(),
        "mask": torch.rand(3) < 0.5,
        "empty": torch.empty(0, 3),
    }
    values = {name: one.to(device) for name, one in values.items()} | {"step": torch.tensor(7.0)}
    values["view"] = torch.randn(4000, device=device)[13:]
    tensors = tuple(StateTensor.whole(name, one, "0,1") for name, one in values.items())
    plan = plan_image(tensors, lambda key: Share(key, 0, rank, 2), 64, 1 << 20)
    identity = ImageIdentity("run", "", VersionId(1, 5), rank, 2, 0, 1)
    writer = ImageWriter(memoryview(bytearray(plan.total_bytes)), plan, identity, -1)
    writer.prepare(b"small")
    on_host = [StateTensor.whole(name, one.cpu(), "0,1") for name, one in values.items()]
    CopyProgram(plan, on_host).copy(writer, 0, Changes)
    pending = LiveSampler(plan, tensors).start(5, b"small")
    assert pending.result() == SnapshotSampler(plan).sample(5, writer)
    assert len(set(pending.result().words)) > 50
