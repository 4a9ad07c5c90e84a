"""What some nodes hold of one version, in a summary whose size does not grow with their number."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from ftrain.checkpoint.protocol.agreement import whole_keys
from ftrain.comms.protocol.messages import Sealed

KEYS_MAX = 512  # state that is cut into more different shares counts as not replicated


@dataclass(frozen=True, slots=True)
class Coverage:
    """The summary of one node, or of several different ones."""

    collectives: tuple[int, ...] = ()  # the ranks' counts at that boundary: at most two of them
    # For each share key, the number of nodes that hold all of it.  None: there are too many keys,
    # or a rank's small state is on its own node only.
    copies: tuple[tuple[str, int], ...] | None = ()

    @staticmethod
    def of(sealed: Sealed) -> Coverage:
        """The coverage of the node that made this announcement."""
        counts = sorted({held.collectives for held in sealed.held if held.collectives >= 0})
        keys = sorted({share.key for held in sealed.held for share in held.shares})
        whole = whole_keys(sealed.held)
        copies = tuple((key, int(key in whole)) for key in keys) if all(sealed.smalls) else None
        return Coverage(tuple(counts[:2]), copies)

    @staticmethod
    def merged(parts: Iterable[Coverage]) -> Coverage:
        """Combine the coverages in ``parts``, which must have no node in common."""
        counts: set[int] = set()
        copies: Counter[str] | None = Counter()
        for part in parts:
            counts.update(part.collectives)
            if copies is None or part.copies is None:
                copies = None
                continue
            copies.update(dict(part.copies))
            if len(copies) > KEYS_MAX:
                copies = None
        return Coverage(tuple(sorted(counts)[:2]), None if copies is None else (*copies.items(),))

    @property
    def agrees(self) -> bool:
        """Whether all ranks had joined equally many collectives."""
        return len(self.collectives) <= 1

    def survives(self, losses: int) -> bool:
        """Whether so many of the nodes may be lost and every share is still on another one."""
        return self.copies is not None and all(count > losses for _, count in self.copies)
