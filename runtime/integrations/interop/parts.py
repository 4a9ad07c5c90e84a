"""Whole tensors of a model whose ranks each saved their parts under names of their own."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from math import prod

import torch

from ftrain.checkpoint.boxes import Box
from ftrain.checkpoint.catalogue import SavedTensor
from ftrain.comms.errors import UsageError
from ftrain.runtime.state.tensors.sharding import PartPlace

Source = SavedTensor | torch.Tensor


@dataclass(frozen=True, slots=True)
class Part:
    """The elements of ``source`` from ``start`` on are ``box`` of the whole tensor."""

    source: Source
    start: int
    box: Box


def whole_tensors(
    saved: Iterable[tuple[Source, Sequence[PartPlace]]],
) -> Iterator[tuple[str, tuple[int, ...], tuple[Part, ...]]]:
    """Each whole tensor's name, shape and parts (first copies); UsageError if they don't add up."""
    found: dict[tuple[str, tuple[int, ...]], dict[Box, Part]] = {}
    for source, places in saved:
        for name, whole, origin, start, shape in places:
            box = Box(tuple(origin), tuple(shape))
            found.setdefault((name, tuple(whole)), {}).setdefault(box, Part(source, start, box))
    for (name, size), parts in found.items():
        if sum(box.volume for box in parts) != prod(size):
            raise UsageError(
                f"{name} can't be exported, because its saved parts don't make up the shape "
                f"{list(size)}: use the trainer's own checkpoint"
            )
        yield name, size, tuple(parts.values())


def assembled(
    shape: tuple[int, ...], dtype: str, parts: Sequence[Part], stored: Iterator[torch.Tensor]
) -> torch.Tensor:
    """The whole tensor.  ``stored`` gives the values of the parts' saved tensors, in order."""
    whole = torch.empty(shape, dtype=getattr(torch, dtype))
    for part in parts:
        source = next(stored) if isinstance(part.source, SavedTensor) else part.source
        values = source.reshape(-1).narrow(0, part.start, part.box.volume)
        ranges = zip(part.box.origin, part.box.shape, strict=True)
        whole[tuple(slice(at, at + size) for at, size in ranges)] = values.view(part.box.shape)
    return whole
