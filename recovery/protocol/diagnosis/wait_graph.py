"""Who waits for whom, from the operations that stalled ranks have entered and not completed.

A GPU enters an operation when it reaches it, which may be long after the host has enqueued it.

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
_EQUAL_SIZES = ("all_reduce", "broadcast", "reduce")
_NCCL_BARRIER = ("all_reduce", 4)


@dataclass(frozen=True, slots=True)
class Wait:
    """One operation of a group, and the ranks in which it is pending."""

    group: int
    sequence: int
    pending: dict[int, PendingCollective]
    members: frozenset[int]
    absent: frozenset[int]  # stalled members that have not entered it
    known: bool  # every member is stalled
    counted: bool = False  # a waiting rank may in truth be held up in another group

    @property
    def operation(self) -> PendingCollective:
        """The operation as the lowest waiting rank has called it, of those that know its name."""
        named = (rank for rank, one in self.pending.items() if one.operation != UNNAMED)
        return self.pending[min(named, default=min(self.pending))]

    @property
    def name(self) -> str:
        """The operation and its sequence number, as in "all_reduce 12"."""
        return f"{self.operation.operation} {self.sequence}"

    @property
    def presumed(self) -> bool:
        """Whether a waiting rank's GPU may in truth be held up by something before it."""
        return any(one.presumed for one in self.pending.values())

    @property
    def is_nccl_barrier(self) -> bool:
        """Whether each call is a barrier, or the all-reduce that NCCL makes of one."""
        calls = self.pending.values()
        return all(
            c.operation == "barrier" or (c.operation, c.nbytes) == _NCCL_BARRIER for c in calls
        )

    def odd_ranks(self) -> tuple[int, ...]:
        """The ranks whose call differs from the majority's; all of them without a majority."""
        calls = {
            rank: (one.operation, one.nbytes if one.operation in _EQUAL_SIZES else 0)
            for rank, one in self.pending.items()
            if one.operation not in _TRANSFERS and one.operation != UNNAMED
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
    """The waits among ``stalled`` ranks."""

    def __init__(self, stalled: Mapping[int, StalledRank]) -> None:
        self.stalled = stalled
        self.waits = list(_waits(stalled))
        self._of_rank: dict[int, list[Wait]] = defaultdict(list)
        for wait in self.waits:
            for rank in wait.pending:
                self._of_rank[rank].append(wait)

    def waits_of(self, rank: int) -> list[Wait]:
        """The operations that are pending in ``rank``."""
        return self._of_rank.get(rank, [])

    def missing(self, wait: Wait) -> frozenset[int]:
        """The members that are not known to have entered it, including those that still work."""
        return wait.absent | wait.members.difference(self.stalled)

    def roots(self) -> dict[int, Wait]:
        """The ranks that others wait for and that wait for nobody, each with such a wait."""
        return {
            rank: wait for wait in self.waits for rank in wait.absent if rank not in self._of_rank
        }

    def stuck_in_transit(self) -> list[Wait]:
        """Operations that every member has entered, while no member does anything but wait.

        A counted one may just be queued behind a wait for a rank that waits for nobody.
        """
        has_roots = bool(self.roots())
        return [
            wait
            for wait in self.waits
            if wait.known
            and not wait.absent
            and not (wait.counted and has_roots)
            and all(rank in self._of_rank or self.stalled[rank].exited for rank in wait.members)
            and not all(map(self._gpu_waits_for_a_rank, wait.pending))
        ]

    def _gpu_waits_for_a_rank(self, rank: int) -> bool:
        """Whether the GPU may await an absent rank; its other operations may have completed."""
        on_gpu = self.stalled[rank].gpu_stalled_s > 0
        return on_gpu and any(wait.absent or not wait.known for wait in self.waits_of(rank))

    def progress(self, rank: int, group: int) -> GroupProgress | None:
        """A stalled rank's counts in ``group``."""
        return next((one for one in self.stalled[rank].groups if one.group == group), None)

    def may_wait_unseen(self, rank: int) -> bool:
        """Whether ``rank`` has begun an asynchronous operation that a working rank has not.

        Its GPU may then be held up by a wait that is not recorded, such as one for a future.
        """
        for own in self.stalled[rank].groups:
            if own.entered > own.completed:
                for member in _members(own, self.stalled):
                    if member not in self.stalled:
                        return True
                    other = self.progress(member, own.group)
                    if (other.entered if other else 0) < own.entered and not self.waits_of(member):
                        return True
        return False

    def deadlocked(self) -> set[int]:
        """The ranks on cycles of waits, without those that merely wait for such a cycle."""
        ranks = set(self._of_rank)
        while True:
            live = [w for w in self.waits if w.absent & ranks and not ranks.isdisjoint(w.pending)]
            waiting = {rank for wait in live for rank in wait.pending}
            awaited = {rank for wait in live for rank in wait.absent}
            if ranks <= waiting & awaited:
                return ranks
            ranks &= waiting & awaited


def _members(group: GroupProgress, stalled: Mapping[int, StalledRank]) -> frozenset[int]:
    """The group's ranks; if they are not evenly spaced, only those that have reported it."""
    if group.stride:
        return frozenset(range(group.first, group.first + group.stride * group.size, group.stride))
    return frozenset(
        rank for rank, state in stalled.items() if any(g.group == group.group for g in state.groups)
    )


def _waits(stalled: Mapping[int, StalledRank]) -> Iterator[Wait]:
    pending: dict[tuple[int, int], dict[int, PendingCollective]] = defaultdict(dict)
    entered: dict[int, dict[int, int]] = defaultdict(dict)
    shapes: dict[int, GroupProgress] = {}
    numberings: dict[int, set[tuple[bool, bool]]] = defaultdict(set)
    for rank, state in stalled.items():
        for group in state.groups:
            entered[group.group][rank] = group.entered
            shapes[group.group] = group
            numberings[group.group].add((group.from_torch, group.counted))
        for one in () if state.frozen or state.exited else state.pending:
            pending[one.group, one.sequence][rank] = one
    for (number, sequence), ranks in sorted(pending.items()):
        # Counts can't be compared if the ranks' flight recorders are set up differently.
        if len(numberings[number]) != 1:
            continue
        counts, members = entered[number], _members(shapes[number], stalled)
        absent = frozenset(r for r in members if r in stalled and counts.get(r, 0) < sequence)
        known = len(members) == shapes[number].size and members <= stalled.keys()
        yield Wait(number, sequence, ranks, members, absent, known, shapes[number].counted)
