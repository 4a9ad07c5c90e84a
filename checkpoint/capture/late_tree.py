"""An encoded tree (codec.py) whose GPU tensors are still on their way to the host."""

from __future__ import annotations

import torch

from ftrain.checkpoint.device import StreamEvents, copy_to_host
from ftrain.checkpoint.formats import codec

_LONGEST_NUMBER = 2**63  # takes as many bytes as any float or int


class LateTree:
    """Has the values that the tensors had in their current streams when it was made.

    ``bytes()`` waits for the GPUs.  ``len()`` does not, and may be a few bytes too high.
    """

    def __init__(self) -> None:
        self._copies: list[torch.Tensor] = []  # in pinned memory, which the structure points into
        self._gpus: set[torch.device] = set()
        self._structure: object = None
        self._nbytes = 0
        self._arrived = StreamEvents(())

    @classmethod
    def encode(cls, tree: object) -> bytes | LateTree:
        """``encode_tree`` that never waits for a GPU; plain bytes if the tree has nothing there."""
        late = cls()
        late._structure = codec.structure_of(tree, "state", late)
        encoded = codec.pack(late._structure, lambda tensor: _LONGEST_NUMBER)
        codec.check_size(tree, "state", len(encoded))
        if not late._copies:
            return encoded
        late._nbytes, late._arrived = len(encoded), StreamEvents(late._gpus)
        return late

    @property
    def gpus(self) -> tuple[torch.device, ...]:
        """Those that ``bytes()`` waits for."""
        return self._arrived.gpus

    def fetch(self, tensor: torch.Tensor) -> torch.Tensor:
        """Enqueue a copy of a GPU tensor to the host, and return it unfilled."""
        copy = copy_to_host(tensor.resolve_conj().resolve_neg())
        self._copies.append(copy)
        self._gpus.add(tensor.device)
        return copy

    def __len__(self) -> int:
        return self._nbytes

    def __bytes__(self) -> bytes:
        self._arrived.synchronize()
        return codec.pack(self._structure, torch.Tensor.item)


SmallState = bytes | LateTree
"""A boundary's encoded small state."""
