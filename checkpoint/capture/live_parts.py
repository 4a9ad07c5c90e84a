"""Reads the bytes of live tensors, to write a checkpoint without a copy of the state in memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from ftrain.checkpoint.capture.copying import bytes_of
from ftrain.checkpoint.formats.image_plan import ImagePlan
from ftrain.checkpoint.tensors import StateTensor, tensor_view


def live_parts(plan: ImagePlan, tensors: Iterable[StateTensor]) -> Iterator[memoryview]:
    """Yield the bytes of each of the plan's segments in order, for a checkpoint file's writer.

    A segment is the byte range of a tensor that this rank saves.  Contiguous CPU tensors are read
    in place, and others are copied to the host one at a time.  So the tensors must not change until
    the caller has finished.
    """
    by_name = {tensor.name: tensor.tensor for tensor in tensors}
    for segment in plan.segments:
        if segment.nbytes:
            stop = segment.start + segment.nbytes
            yield tensor_view(bytes_of(by_name[segment.name].contiguous())[segment.start : stop])
        else:
            yield memoryview(b"")
