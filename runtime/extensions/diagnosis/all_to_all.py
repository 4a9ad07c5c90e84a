"""Measures how much work a step's all-to-all collectives have brought to this rank."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import torch


class AllToAllLoad:
    """Adds up the bytes that a rank receives, without the results of work that it has sent away.

    A mixture of experts sends tokens to their experts, and a second all-to-all with the reverse
    sizes returns them.  That one is equally large on all ranks, and would hide an uneven load.
    """

    def __init__(self) -> None:
        self._nbytes = 0
        self._unanswered: Counter[tuple[int, int]] = Counter()  # by elements received and sent

    def add(self, outputs: Sequence[torch.Tensor], inputs: Sequence[torch.Tensor]) -> None:
        """Take one all-to-all."""
        received = sum(tensor.numel() for tensor in outputs)
        sent = sum(tensor.numel() for tensor in inputs)
        if self._unanswered[sent, received]:
            self._unanswered[sent, received] -= 1
        else:
            self._unanswered[received, sent] += 1
            self._nbytes += sum(tensor.numel() * tensor.element_size() for tensor in outputs)

    def take(self) -> int:
        """The bytes since the previous call."""
        nbytes = self._nbytes
        self._nbytes = 0
        self._unanswered.clear()
        return nbytes
