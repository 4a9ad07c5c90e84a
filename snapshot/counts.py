"""Passes other nodes' counts of collectives on to this node's agent, for hang detection.

When a node announces a snapshot (``gossip.py``), it says how many collectives each of its ranks had
enqueued at that step. The agent compares those counts with its own ranks', which shows if a rank
has skipped a collective. In names, ``version`` identifies a snapshot.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from ftrain.comms.protocol.messages import Sealed, VersionId
from ftrain.snapshot.protocol.messages import BoundaryCounts

_BATCH_S = 0.1  # a fraction of the time between the agent's checks for hangs
# A batch covers several snapshots, because a rank's newest may be one that the others never reach.
_VERSIONS_MAX = 4
_RANKS_MAX = 4096  # in one message, which keeps it far below the limit on its size


class CountsReporter:
    """Gathers the counts, and sends them to the agent in batches through ``post``.

    The ``Manager`` owns it, and it runs in the event loop.
    """

    def __init__(self, post: Callable[[BoundaryCounts], None]) -> None:
        self._post = post
        self._counts: dict[VersionId, dict[int, int]] = {}  # by snapshot and rank
        self._timer: asyncio.TimerHandle | None = None

    def add(self, sealed: Sealed) -> None:
        """Add the counts in a neighbour's announcement to the next batch."""
        # A count of -1 is unknown.
        counts = {held.rank: held.collectives for held in sealed.held if held.collectives >= 0}
        if not counts:
            return
        self._counts.setdefault(sealed.version, {}).update(counts)
        while len(self._counts) > _VERSIONS_MAX:
            del self._counts[min(self._counts)]
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_BATCH_S, self._send_batch)

    def close(self) -> None:
        """Cancel the pending batch."""
        if self._timer is not None:
            self._timer.cancel()

    def _send_batch(self) -> None:
        self._timer = None
        for version, counts in sorted(self._counts.items()):
            ranks = tuple(sorted(counts))
            for start in range(0, len(ranks), _RANKS_MAX):
                part = ranks[start : start + _RANKS_MAX]
                self._post(BoundaryCounts(version, part, tuple(counts[rank] for rank in part)))
        self._counts.clear()
