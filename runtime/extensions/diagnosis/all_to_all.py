"""Measures how much work a step's all-to-all collectives have brought to this rank.

This is the rank's *load*.  The rules expect a rank with more load to take longer, so that they
don't take a popular expert's rank for a straggler.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import torch


class AllToAllLoad:
    """Adds up the bytes that a rank receives, without the results of work that it has sent away.

    A mixture of experts sends tokens to their experts, and a second all-to-all with the reverse
    sizes returns them.  That one is equally large on all ranks, and would hide an uneven load.

    ``StepTimer`` owns it and takes the sum after each timed step, and the hooks add to it.
    """

    def __init__(self) -> None:
        self._nbytes = 0
        # The all-to-alls whose reverse has not come yet, by their elements received and sent.
        self._unanswered: Counter[tuple[int, int]] = Counter()

    def add(self, outputs: Sequence[torch.Tensor], inputs: Sequence[torch.Tensor]) -> None:
        """Count an all-to-all's ``outputs``, unless it reverses an earlier one of this step."""
        received = sum(tensor.numel() for tensor in outputs)
        sent = sum(tensor.numel() for tensor in inputs)
        if self._unanswered[sent, received]:
            self._unanswered[sent, received] -= 1
        else:
            self._unanswered[received, sent] += 1
            self._nbytes += sum(tensor.numel() * tensor.element_size() for tensor in outputs)

    def take(self) -> int:
        """Return the bytes since the previous call, and start a new step."""
        nbytes = self._nbytes
        self._nbytes = 0
        self._unanswered.clear()
        return nbytes
