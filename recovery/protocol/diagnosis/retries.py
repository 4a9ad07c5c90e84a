"""Gives a collective between hosts the time for which NCCL retries, as after a link flap."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ftrain.comms.protocol.diagnosis_messages import NCCL_RETRIES_FOR_EVER, StalledRank
from ftrain.recovery.protocol.diagnosis.wait_graph import Wait, WaitGraph

_DEFAULT_RETRY_S = 30


class Retries:
    """What NCCL may be retrying at one moment: operations that all of their ranks have entered."""

    def __init__(self, graph: WaitGraph, node_of: Mapping[int, int]) -> None:
        self.waits: list[Wait] = []
        self._of_rank: dict[int, int] = {}
        for wait in graph.waits:
            if wait.known and not wait.absent and (retry_s := _retry_s(graph, wait, node_of)):
                self.waits.append(wait)
                for rank in wait.pending:
                    self._of_rank[rank] = max(retry_s, self._of_rank.get(rank, 0))

    def of_ranks(self, ranks: Collection[int]) -> int:
        """The longest retry time; 0: none.  A GPU's other operations may queue behind a retry."""
        return max((self._of_rank.get(rank, 0) for rank in ranks), default=0)


def retry_text(retry_s: int) -> str:
    """Why ftrain waits, for a message."""
    time = "without limit" if retry_s == NCCL_RETRIES_FOR_EVER else f"for {retry_s} s"
    return f"A link may be down, and NCCL retries {time}"


def _retry_s(graph: WaitGraph, wait: Wait, node_of: Mapping[int, int]) -> int:
    states = [graph.stalled[rank] for rank in wait.members]
    if any(state.exited for state in states) or wait.odd_ranks():
        return 0
    if len({node_of.get(rank) for rank in wait.members}) < 2:
        return 0
    return max(_of_member(graph, wait, state) for state in states)


def _of_member(graph: WaitGraph, wait: Wait, state: StalledRank) -> int:
    progress = graph.progress(state.rank, wait.group)
    if progress is not None and progress.retry_s is not None:
        return progress.retry_s
    return _DEFAULT_RETRY_S if state.gpu_stalled_s else 0  # a GPU's backend is likely to be NCCL
