"""Gives a collective between hosts the time for which NCCL retries, as after a link flap.

NCCL survives a short loss of an InfiniBand or RoCE link by retrying, so a restart before that time
has passed could be needless.  Each rank reports its retry time (``runtime/base/nccl_retries.py``),
and ``hangs.py`` lengthens its timeouts to that.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ftrain.comms.protocol.diagnosis_messages import NCCL_RETRIES_FOR_EVER, StalledRank
from ftrain.recovery.protocol.diagnosis.wait_graph import Wait, WaitGraph

_DEFAULT_RETRY_S = 30  # with NCCL's default settings; assumed if a rank has not reported its own


class Retries:
    """The operations that NCCL may be retrying at one moment, and for how long it does so.

    ``waits`` lists them.  They are NCCL operations between nodes that all of their ranks have
    entered.
    """

    def __init__(self, graph: WaitGraph, node_of: Mapping[int, int]) -> None:
        self.waits: list[Wait] = []
        self._retry_s_by_rank: dict[int, int] = {}
        for wait in graph.waits:
            if not wait.known or wait.absent:
                continue
            retry_s = _retry_s(graph, wait, node_of)
            if retry_s:
                self.waits.append(wait)
                for rank in wait.pending:
                    self._retry_s_by_rank[rank] = max(retry_s, self._retry_s_by_rank.get(rank, 0))

    def of_ranks(self, ranks: Collection[int]) -> int:
        """Return the longest retry time, in seconds, of any of these ranks' operations; 0: none.

        The time applies to all waits of a rank, because its GPU may have them queued behind a
        retry.
        """
        return max((self._retry_s_by_rank.get(rank, 0) for rank in ranks), default=0)


def retry_text(retry_s: int) -> str:
    """Return the part of a message that says why ftrain waits."""
    time = "without limit" if retry_s == NCCL_RETRIES_FOR_EVER else f"for {retry_s} s"
    return f"A link may be down, and NCCL retries {time}"


def _retry_s(graph: WaitGraph, wait: Wait, node_of: Mapping[int, int]) -> int:
    """Return NCCL's retry time for an operation, or 0 if a retry can't be what holds it up.

    That is so if a member has exited, if the calls don't match, or if all members are on one node.
    """
    states = [graph.stalled[rank] for rank in wait.members]
    if any(state.exited for state in states) or wait.odd_ranks():
        return 0
    if len({node_of.get(rank) for rank in wait.members}) < 2:
        return 0
    return max(_member_retry_s(graph, wait, state) for state in states)


def _member_retry_s(graph: WaitGraph, wait: Wait, state: StalledRank) -> int:
    """Return the retry time that a member has reported for the group, or else a guess."""
    progress = graph.progress(state.rank, wait.group)
    if progress is not None and progress.retry_s is not None:
        return progress.retry_s
    return _DEFAULT_RETRY_S if state.gpu_stalled_s else 0  # a GPU's backend is likely to be NCCL
