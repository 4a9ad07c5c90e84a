"""Names the ranks that never entered a collective in which the backend's own timeout has passed.

ftrain lets ranks wait for a rank that works, but NCCL and gloo end a waiting rank after the process
group's timeout.  When that rank's error arrives, its telemetry no longer shows the wait.  So each
rank's longest recent wait is remembered, together with the ranks that it waited for.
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

# For how long a wait is remembered.  After a timeout, NCCL's watchdog takes up to a minute to end
# the rank.
_REMEMBERED_S = 120.0


@dataclass(frozen=True, slots=True)
class _SeenWait:
    """One rank's wait, as it was last seen."""

    seen_s: float  # when it was seen
    waited_s: float  # how long it had lasted by then
    step: int
    absent: frozenset[int]  # the ranks that it was for
    operation: str = ""  # for the message; empty if the collective was not recorded


class BackendTimeoutRules:
    """Remembers the waits of one generation of ranks, to explain a later timeout."""

    def __init__(self, world_size: int, node_of: Mapping[int, int]) -> None:
        self._world_size = world_size
        self._node_of = node_of
        # Both are by waiting rank.  Recorded waits come from the wait-for graph, and unrecorded
        # ones from the quiet ranks, also in a script without a Session.
        self._recorded: dict[int, _SeenWait] = {}
        self._unrecorded: dict[int, _SeenWait] = {}

    def observe(self, now_s: float, graph: WaitGraph, quiet: Collection[QuietRank]) -> None:
        """Remember the current waits.  ``rules.py`` calls this whenever it looks for a hang."""
        # The causes of a wait are the ranks that have not entered it, and wait for nobody.
        causes = [
            frozenset(rank for rank in graph.missing(wait) if not graph.waits_of(rank))
            for wait in graph.waits
        ]
        all_causes = frozenset[int]().union(*causes)
        for wait, absent in zip(graph.waits, causes, strict=True):
            operation = wait.name
            # If the absent ranks wait in another collective, blame the causes of the other waits.
            if not absent and wait.absent:
                absent = all_causes
                operation = f"a collective that holds up {wait.name}"
            for rank, pending in wait.pending.items():
                state = graph.stalled[rank]
                if pending.awaited:
                    seen = _SeenWait(now_s, state.stalled_s, state.step, absent, operation)
                    _remember(self._recorded, rank, seen)

        # A host that has enqueued a collective on a GPU blocks at some later call.  So a blocked
        # host also counts as waiting, unless another rank has enqueued more collectives.
        most_collectives = max((state.collectives for state in quiet), default=0)
        waiting = [
            state
            for state in quiet
            if not state.exited
            and (state.waiting_s or (state.blocked_s and state.collectives == most_collectives))
        ]
        if waiting:
            absent = frozenset(range(self._world_size)) - {state.rank for state in waiting}
            for waiter in waiting:
                seen = _SeenWait(now_s, waiter.waiting_s or waiter.blocked_s, waiter.step, absent)
                _remember(self._unrecorded, waiter.rank, seen)

    def explain(self, now_s: float, timeout: RankFailure) -> Diagnosis | None:
        """Return the verdict for a rank that has failed with the backend's ``timeout``.

        Returns None if no rank is known to have been absent.  The timed-out rank's own failure then
        restarts the job.
        """
        waits = (by_rank.get(timeout.rank) for by_rank in (self._recorded, self._unrecorded))
        recent = [seen for seen in waits if seen and now_s - seen.seen_s <= _REMEMBERED_S]
        if not recent:
            return None
        # Prefer the recorded wait, which knows the group's ranks, unless it is so much shorter that
        # it must be another wait.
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


def _remember(waits: dict[int, _SeenWait], rank: int, seen: _SeenWait) -> None:
    """Store ``seen`` as the rank's wait, unless a longer one is still remembered."""
    previous = waits.get(rank)
    if (
        not previous
        or seen.waited_s >= previous.waited_s
        or seen.seen_s - previous.seen_s > _REMEMBERED_S
    ):
        waits[rank] = seen
