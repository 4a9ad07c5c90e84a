"""Seeds the random number generators of a map-style DataLoader and its samplers for each epoch.

An epoch's shuffle then follows from the seeds and the epoch's number, and not from earlier epochs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from ftrain.runtime.state.random_state import mix


class LoaderGenerators:
    """Gives a loader and its samplers a new ``generator`` for each epoch, and can undo that.

    It remembers the script's own generators and their initial seeds.
    """

    def __init__(self, loader: Any, samplers: Sequence[Any]) -> None:
        self._loader = loader

        # The loader and each sampler that has the attribute, with the script's generator or None.
        self._originals = [
            (owner, owner.generator)
            for owner in (loader, *samplers)
            if isinstance(getattr(owner, "generator", False), torch.Generator | None)
        ]

        # The seed of each of those generators in this process, and the seeds that are in use.  They
        # differ after a resume if the script does not seed its generators alike in each launch.
        self.set_up_seeds: list[int | None] = [
            generator and generator.initial_seed() for _, generator in self._originals
        ]
        self.seeds = self.set_up_seeds

    def seed_epoch(self, seed: int, epoch: int) -> None:
        """Gives the loader and each sampler a new ``torch.Generator`` that is seeded for ``epoch``.

        - If the script gave a sampler a generator, the new seed comes from that generator's seed.
        - For the loader and all other samplers, it comes from the argument ``seed``, mixed with
          the seed of the generator that the script gave the loader, if any.
        """
        loader_seeds = [seed, self.seeds[0] or 0]
        for (owner, _), own_seed in zip(self._originals, self.seeds, strict=True):
            if owner is self._loader:
                epoch_seed = mix(*loader_seeds, epoch, 2)
            elif own_seed is None:
                epoch_seed = mix(*loader_seeds, epoch, 1)
            else:
                # A sampler's own seed may be equal on ranks whose Session seeds differ.
                epoch_seed = mix(own_seed, epoch, 1)
            owner.generator = torch.Generator().manual_seed(epoch_seed)

    def put_back(self) -> None:
        """Resets the ``generator`` of the loader and of each sampler to what the script had set."""
        for owner, generator in self._originals:
            owner.generator = generator
