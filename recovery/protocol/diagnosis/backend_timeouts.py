"""Names the ranks that never entered a collective in which the backend's own timeout has passed.

ftrain lets ranks wait for one that works, but NCCL and gloo end a waiting rank after their timeout.
That rank no longer shows its wait when its error arrives, so the longest recent wait is remembered.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from ftrain.comms.protocol.diagnosis_messages import QuietRank
from ftrain.comms.protocol.messages import FailureKind, RankFailure
from ftrain.recovery.protocol.diagnosis.findings import (
    STACKS_MAX,
    Diagnosis,
    Syndrome,
    failures_of,
    name_ranks,
    nodes_of,
)
from ftrain.recovery.protocol.diagnosis.wait_graph import WaitGraph

_REMEMBERED_S = 120.0  # after a timeout, NCCL's watchdog takes up to a minute to end the rank


@dataclass(frozen=True, slots=True)
class _SeenWait:
    seen_s: float
    waited_s: float
    step: int
    absent: frozenset[int]
    operation: str = ""  # empty: the collective was not recorded


class BackendTimeoutRules:
    """Follows one generation of ranks."""

    def __init__(self, world_size: int, node_of: Mapping[int, int]) -> None:
        self._world_size, self._node_of = world_size, node_of
        self._recorded: dict[int, _SeenWait] = {}  # by waiting rank
        self._unrecorded: dict[int, _SeenWait] = {}  # likewise, also without a Session

    def observe(self, now_s: float, graph: WaitGraph, quiet: Collection[QuietRank]) -> None:
        """Take one moment of the job."""
        causes = [
            frozenset(r for r in graph.missing(wait) if not graph.waits_of(r))
            for wait in graph.waits
        ]
        everyone = frozenset[int]().union(*causes)
        for wait, absent in zip(graph.waits, causes, strict=True):
            operation = wait.name
            if not absent and wait.absent:  # those wait in another collective
                absent, operation = everyone, f"a collective that holds up {wait.name}"
            for rank, pending in wait.pending.items():
                state = graph.stalled[rank]
                if pending.awaited:
                    seen = _SeenWait(now_s, state.stalled_s, state.step, absent, operation)
                    _remember(self._recorded, rank, seen)
        # A host that has enqueued a collective on a GPU blocks at some later call.
        most = max((state.collectives for state in quiet), default=0)
        waiting = [
            state
            for state in quiet
            if not state.exited
            and (state.waiting_s or (state.blocked_s and state.collectives == most))
        ]
        if waiting:
            absent = frozenset(range(self._world_size)) - {state.rank for state in waiting}
            for one in waiting:
                seen = _SeenWait(now_s, one.waiting_s or one.blocked_s, one.step, absent)
                _remember(self._unrecorded, one.rank, seen)

    def explain(self, now_s: float, timeout: RankFailure) -> Diagnosis | None:
        """The verdict for a rank's timeout; None if no rank is known to have been absent."""
        waits = (known.get(timeout.rank) for known in (self._recorded, self._unrecorded))
        recent = [one for one in waits if one and now_s - one.seen_s <= _REMEMBERED_S]
        if not recent:
            return None
        # Both may describe the same wait, and then the record is exact about the group.
        wait = recent[0] if 2 * recent[0].waited_s >= recent[-1].waited_s else recent[-1]
        if not wait.absent:
            return None
        suspects = tuple(sorted(wait.absent))
        what = f"never entered {wait.operation}" if wait.operation else "never reached a collective"
        text = (
            f"{name_ranks(suspects, self._node_of)} {what}, in which "
            f"{name_ranks([timeout.rank], self._node_of)} waited until the backend's timeout. If "
            "this wait is intended, raise the process group's timeout"
        )
        located = [rank for rank in suspects if rank in self._node_of]
        return Diagnosis(
            syndrome=Syndrome.NONCOMMUNICATION_HANG,
            text=text,
            ranks=suspects,
            nodes=nodes_of(suspects, self._node_of),
            step=wait.step,
            evidence={
                "waiting": [timeout.rank],
                "absent": list(suspects),
                "waited_s": round(wait.waited_s, 3),
            },
            failures=failures_of(FailureKind.STALL, located, text, self._node_of),
            stacks_of=suspects[: STACKS_MAX + 1],
        )


def _remember(known: dict[int, _SeenWait], rank: int, seen: _SeenWait) -> None:
    before = known.get(rank)
    if (
        not before
        or seen.waited_s >= before.waited_s
        or seen.seen_s - before.seen_s > _REMEMBERED_S
    ):
        known[rank] = seen
