"""The fault ``bit_flip``, inside the rank. Only ranks import this module, since it needs torch."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping

import torch

from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.phases import Phase
from ftrain.recovery.injection.faults import FaultKind, is_due, mark_fired

_SAME_SIZE_INTEGER = {
    torch.float16: torch.int16,
    torch.bfloat16: torch.int16,
    torch.float32: torch.int32,
    torch.float64: torch.int64,
}
_TRIES = 16  # elements of each parameter


def poll_bit_flip(
    page: TelemetryPage, step: int, parameters: Callable[[], Mapping[str, torch.Tensor]]
) -> None:
    """Flip a bit if that fault is due; to be called right after ``optimizer.step()``."""
    if is_due(page, FaultKind.BIT_FLIP, step, Phase.OPTIMIZER):
        where = flip_bit(list(parameters().values()), seed=step)  # a replay hits the same bit
        page[Word.FLIPPED_PARAMETER], page[Word.FLIPPED_ELEMENT], page[Word.FLIPPED_BIT] = where
        mark_fired(page, step, Phase.OPTIMIZER)


def flip_bit(parameters: list[torch.Tensor], seed: int) -> tuple[int, int, int]:
    """Flip the highest mantissa bit of one value; returns its parameter, element and bit, or -1s.

    The value stays finite. Zeros are passed over, because the next update would round the
    difference away. Trainable parameters are preferred.
    """
    chance = random.Random(seed)
    order = chance.sample(range(len(parameters)), len(parameters))
    for index in sorted(order, key=lambda each: not parameters[each].requires_grad):
        tensor = parameters[index].data  # hardware does not advance autograd's version counter
        if hasattr(tensor, "to_local"):
            tensor = tensor.to_local().data
        if tensor.dtype not in _SAME_SIZE_INTEGER or tensor.is_meta or tensor.is_sparse:
            continue
        for element in chance.sample(range(tensor.numel()), min(_TRIES, tensor.numel())):
            value = tensor[_position(element, tensor.shape)]
            if 0 < abs(value.item()) < math.inf:
                bit = round(-math.log2(torch.finfo(tensor.dtype).eps)) - 1
                value.view(_SAME_SIZE_INTEGER[tensor.dtype]).bitwise_xor_(1 << bit)
                return index, element, bit
    return -1, -1, -1


def _position(element: int, shape: torch.Size) -> tuple[int, ...]:
    position = []
    for size in reversed(shape):
        element, offset = divmod(element, size)
        position.append(offset)
    return tuple(reversed(position))
