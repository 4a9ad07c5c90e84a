"""Builds the wait-for graph from the operations that stalled ranks have entered and not completed.

The ranks of a process group number its collectives alike, so a group and a sequence number identify
one operation on all of them.  The ranks in which it is pending wait for the members that have not
entered it.  A GPU *enters* an operation when it reaches it, which may be long after the host has
enqueued it.

A rank that is missing from the input is making progress, or has sent no telemetry.  Either way it
may yet release the ranks that wait for it, so nothing is concluded about them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from ftrain.comms.protocol.diagnosis_messages import (
    UNNAMED,
    GroupProgress,
    PendingCollective,
    StalledRank,
)

_TRANSFERS = ("send", "recv")
_EQUAL_SIZES = ("all_reduce", "broadcast", "reduce")  # all ranks must pass the same size to these
_NCCL_BARRIER = ("all_reduce", 4)  # the operation and the bytes that NCCL makes of a barrier


@dataclass(frozen=True, slots=True)
class Wait:
    """One operation of a group, and the ranks in which it is pending."""

    group: int  # an identifier that is the same on all ranks
    sequence: int  # the operation's number in its group, from 1
    pending: dict[int, PendingCollective]  # each waiting rank's own call
    members: frozenset[int]  # the group's ranks
    absent: frozenset[int]  # the stalled members that have not entered the operation
    known: bool  # every member is stalled, so the state of each is known
    # Only sequence numbers show the operation.  They don't give the order among groups, so a
    # waiting rank may in truth be held up in another group.
    counted: bool = False

    @property
    def operation(self) -> PendingCollective:
        """The call of the lowest waiting rank, preferring ranks that know the operation's name."""
        named = (rank for rank, call in self.pending.items() if call.operation != UNNAMED)
        return self.pending[min(named, default=min(self.pending))]

    @property
    def name(self) -> str:
        """The operation and its sequence number, as in "all_reduce 12"."""
        return f"{self.operation.operation} {self.sequence}"

    @property
    def presumed(self) -> bool:
        """Whether a waiting rank's GPU may in truth be held up by work before the operation."""
        return any(call.presumed for call in self.pending.values())

    @property
    def is_nccl_barrier(self) -> bool:
        """Whether each call is a barrier, or the all-reduce that NCCL makes of one."""
        calls = self.pending.values()
        return all(
            c.operation == "barrier" or (c.operation, c.nbytes) == _NCCL_BARRIER for c in calls
        )

    def odd_ranks(self) -> tuple[int, ...]:
        """Return the ranks whose call differs from the most common one; in a tie, all of them.

        The result is empty if the calls match.  Sends, receives and unnamed calls are not compared.
        """
        calls = {
            rank: (call.operation, call.nbytes if call.operation in _EQUAL_SIZES else 0)
            for rank, call in self.pending.items()
            if call.operation not in _TRANSFERS and call.operation != UNNAMED
        }
        if self.absent or not self.known:
            # NCCL's barrier is an all-reduce of one number, so the two may complete together.
            calls = {r: ("barrier", 0) if c == _NCCL_BARRIER else c for r, c in calls.items()}
        counts = Counter(calls.values()).most_common(2)
        if len(counts) < 2:
            return ()
        usual = counts[0][0] if counts[0][1] > counts[1][1] else None
        return tuple(sorted(rank for rank, call in calls.items() if call != usual))


class WaitGraph:
    """The waits among the ``stalled`` ranks at one moment.  It does not change once built."""

    def __init__(self, stalled: Mapping[int, StalledRank]) -> None:
        self.stalled = stalled
        self.waits = list(_find_waits(stalled))
        self._waits_by_rank: dict[int, list[Wait]] = defaultdict(list)
        for wait in self.waits:
            for rank in wait.pending:
                self._waits_by_rank[rank].append(wait)

    def waits_of(self, rank: int) -> list[Wait]:
        """Return the operations that are pending in ``rank``."""
        return self._waits_by_rank.get(rank, [])

    def missing(self, wait: Wait) -> frozenset[int]:
        """Return the members that are not known to have entered ``wait``, also working ones."""
        return wait.absent | wait.members.difference(self.stalled)

    def roots(self) -> dict[int, Wait]:
        """Return the stalled ranks that others wait for and that wait for nobody.

        These are the suspects of a non-communication hang.  Each maps to a wait that it holds up.
        """
        return {
            rank: wait
            for wait in self.waits
            for rank in wait.absent
            if rank not in self._waits_by_rank
        }

    def stuck_in_transit(self) -> list[Wait]:
        """Return the operations that every member has entered, while all members only wait.

        These are the candidates for a communication hang.  A ``counted`` operation is left out
        while there is a root, because it may just be queued behind the wait for that root.
        """
        has_roots = bool(self.roots())
        return [
            wait
            for wait in self.waits
            if wait.known
            and not wait.absent
            and not (wait.counted and has_roots)
            and all(
                rank in self._waits_by_rank or self.stalled[rank].exited for rank in wait.members
            )
            and not all(map(self._gpu_waits_for_a_rank, wait.pending))
        ]

    def _gpu_waits_for_a_rank(self, rank: int) -> bool:
        """Whether the rank's GPU may be waiting for a rank that has not entered some operation.

        Its other operations may then have completed unseen.
        """
        on_gpu = self.stalled[rank].gpu_stalled_s > 0
        return on_gpu and any(wait.absent or not wait.known for wait in self.waits_of(rank))

    def progress(self, rank: int, group: int) -> GroupProgress | None:
        """Return a stalled rank's counts in ``group``; None if it has reported none."""
        return next((counts for counts in self.stalled[rank].groups if counts.group == group), None)

    def may_wait_unseen(self, rank: int) -> bool:
        """Whether ``rank`` has begun an asynchronous operation that a peer may still join.

        Its GPU may then be held up by a wait that is not recorded, such as one for a future.
        """
        for own in self.stalled[rank].groups:
            if own.entered <= own.completed:
                continue
            for member in _members_of(own, self.stalled):
                if member not in self.stalled:
                    return True
                other = self.progress(member, own.group)
                is_behind = (other.entered if other else 0) < own.entered
                if is_behind and not self.waits_of(member):
                    return True
        return False

    def deadlocked(self) -> set[int]:
        """Return the ranks on cycles of waits, without those that merely wait for such a cycle."""
        # Keep dropping the ranks that don't both wait for a remaining rank and hold one up.
        ranks = set(self._waits_by_rank)
        while True:
            live = [w for w in self.waits if w.absent & ranks and not ranks.isdisjoint(w.pending)]
            waiting = {rank for wait in live for rank in wait.pending}
            awaited = {rank for wait in live for rank in wait.absent}
            if ranks <= waiting & awaited:
                return ranks
            ranks &= waiting & awaited


def _members_of(group: GroupProgress, stalled: Mapping[int, StalledRank]) -> frozenset[int]:
    """Return the group's ranks; if they are not evenly spaced, only those that have reported it."""
    if group.stride:
        return frozenset(range(group.first, group.first + group.stride * group.size, group.stride))
    return frozenset(
        rank for rank, state in stalled.items() if any(g.group == group.group for g in state.groups)
    )


def _find_waits(stalled: Mapping[int, StalledRank]) -> Iterator[Wait]:
    """Merge the ranks' pending calls into one ``Wait`` for each group and sequence number."""
    calls: dict[tuple[int, int], dict[int, PendingCollective]] = defaultdict(dict)
    # The other three are by group.
    entered: dict[int, dict[int, int]] = defaultdict(dict)  # each rank's count of operations
    groups: dict[int, GroupProgress] = {}  # any rank's record, which gives the members
    numberings: dict[int, set[tuple[bool, bool]]] = defaultdict(set)  # how the ranks count
    for rank, state in stalled.items():
        for progress in state.groups:
            entered[progress.group][rank] = progress.entered
            groups[progress.group] = progress
            numberings[progress.group].add((progress.from_torch, progress.counted))
        # A rank that has exited waits for nothing, and a frozen rank's calls may be out of date.
        if not (state.frozen or state.exited):
            for call in state.pending:
                calls[call.group, call.sequence][rank] = call

    for (group, sequence), pending in sorted(calls.items()):
        # Counts can't be compared if the ranks' flight recorders are set up differently.
        if len(numberings[group]) != 1:
            continue
        counts = entered[group]
        members = _members_of(groups[group], stalled)
        absent = frozenset(r for r in members if r in stalled and counts.get(r, 0) < sequence)
        known = len(members) == groups[group].size and members <= stalled.keys()
        yield Wait(group, sequence, pending, members, absent, known, groups[group].counted)
