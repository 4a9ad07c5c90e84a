"""Keeps the order of a framework's shuffled epoch over a resize.

Accelerate gives a ``RandomSampler`` a generator that all ranks share, but none with one rank.  So
the generator's state at the start of the epoch is saved, and stands in for the sampler's own.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any

import torch
from torch.utils.data import RandomSampler

from ftrain.runtime.state.data.workers import replaced


class ShuffleOrder:
    """The order in which ``sampler`` has yielded the current epoch."""

    def __init__(self, sampler: RandomSampler) -> None:
        self._sampler = sampler
        self.state = b""  # of a generator that gives it; empty until the epoch's first draw

    @classmethod
    def of(cls, sampler: Any) -> ShuffleOrder | None:
        """None for any other sampler than torch's own permutation."""
        if type(sampler) is not RandomSampler or sampler.replacement:
            return None
        on_cpu = sampler.generator is None or sampler.generator.device.type == "cpu"
        return cls(sampler) if on_cpu and sampler.num_samples == len(sampler.data_source) else None

    def recorded(self, entries: Iterable[Any]) -> Iterator[Any]:
        """Yield the ``entries`` that the sampler is behind, and note its order."""
        generator = self._sampler.generator
        if generator is None:  # the sampler is about to draw this seed
            default = torch.Generator().set_state(torch.get_rng_state())
            seed = torch.empty((), dtype=torch.int64, device="cpu").random_(generator=default)
            generator = torch.Generator().manual_seed(int(seed))
        self.state = generator.get_state().numpy().tobytes()
        yield from entries

    def repeated(self, entries: Iterable[Any]) -> Iterator[Any]:
        """Yield them in the order that was noted."""
        state = torch.frombuffer(bytearray(self.state), dtype=torch.uint8)
        with replaced(self._sampler, generator=torch.Generator().set_state(state)):
            iterator = iter(entries)
            first = list(islice(iterator, 1))
        yield from chain(first, iterator)
