"""Decides the outcome of the operations that a failure interrupts, and shows why that is safe.

After a failure the coordinator halts all rings, and calls :func:`decide` with the reports of *all*
survivors.  An *attempt* is one try of an operation, named by the view in which it began.  A peer is
*whole* if it has the attempt's entire result.  It has *returned* once the operation has ended
successfully for its caller, which can't be taken back.

**Invariant.**  If any peer, alive or dead, has returned from an attempt, every survivor is whole.

It holds because a peer returns in only two situations.  Either the peer passes the barrier that
ends the operation in the ring: every peer has entered it then, and each does so only when whole.
Or it gets the verdict DONE, which is given only when every survivor is whole.  A whole peer gives
up its result only on the verdict UNDONE, which case 4 rules out once anyone has returned.

**Cases.**  The first one that applies gives the verdict.

1. A survivor has returned: DONE.  By the invariant, all the others are whole.
2. All survivors are whole, in the same attempt: DONE.  A dead peer may have returned, and the
   survivors return the same result.
3. The survivors are in the same attempt, and together hold every chunk of its result: MEND, which
   means repair.  They pass the missing chunks on in the next ring, and return only after that
   ring's barrier, so the invariant is kept.
4. Otherwise: UNDONE.  For every attempt, some survivor is not whole, so by the invariant nobody has
   returned.  Nobody will, not even a peer that was wrongly taken for dead: that survivor has
   halted, and never enters the barrier.  The survivors restore their inputs, and retry or raise.

So all survivors see the same outcome, and no dead peer has returned a result that they discard.

**A second failure** may strike during a repair, or when only some survivors have the verdict.  The
operation is then decided again, from new reports.  A survivor that has applied DONE has returned,
which is case 1.  A survivor that has applied UNDONE reports another attempt or none, so the old
attempt falls under case 4 again.

**Groups of several ranks** have one ring for each lane.  A rank enters its ring's barrier only when
all ranks of its group are whole (``group_barrier.py``), so the invariant holds across lanes.  To
keep it so, all lanes get the same verdict: UNDONE if any lane needs that, else MEND if any does.

**Two limits** concern only a peer that is out of the fleet, and has to rejoin and take its state:

- It may have seen an error for an operation that the survivors complete.
- After corrupt data, cases 2 and 3 are skipped if no member has failed (see ``trusted``).  A member
  that is evicted in that same halt may then have returned a result that the survivors discard.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from ftrain.comms.fleet.protocol.messages import Counts, Decision, OpState, PeerStatus, Verdict
from ftrain.comms.fleet.protocol.ring.ring import OpId


@dataclass(slots=True)
class _Report:
    """A halted peer's status, with its lists turned into dictionaries."""

    status: PeerStatus
    counts: dict[int, int] = field(init=False)  # by tag, the number of the next operation
    states: dict[OpId, OpState] = field(init=False)

    def __post_init__(self) -> None:
        self.counts = dict(self.status.counts)
        self.states = {state.op: state for state in self.status.ops}

    @property
    def peer(self) -> int:
        return self.status.peer


def decide(
    reports: Sequence[PeerStatus], width: int, *, joint: bool, trusted: bool = True
) -> tuple[Decision, ...]:
    """Return the verdicts on the operations that any survivor has open, by operation and lane.

    The coordinator calls this once for each halt, when all survivors have stopped their rings.

    Args:
        reports: the status of every surviving peer.  The argument above fails if one is left out.
        width: the number of ranks in a replica group, and so of lanes.
        joint: give an operation the same verdict in all lanes.
        trusted: False if a ring has delivered corrupt data and no member has failed.  The chunks
            that peers hold may then be wrong, so an operation is undone unless a survivor has
            returned from it.
    """
    survivors = [_Report(report) for report in reports]
    ops = sorted({op for report in survivors for op in report.states})
    lanes = [[r for r in survivors if r.peer % width == lane] for lane in range(width)]

    decisions: list[Decision] = []
    for op in ops:
        # None stands for a lane that has to undo the operation.
        by_lane = [_decide(op, lane, peers) for lane, peers in enumerate(lanes)]
        may_be_corrupt = not trusted and not any(returned(op, report) for report in survivors)
        if may_be_corrupt or (joint and (None in by_lane or _attempts_differ(op, survivors))):
            by_lane = [None] * width

        # With joint lanes, even a lane in which nobody has begun the operation is told.  If the
        # other lanes don't retry it, that lane must not run it on its own later.
        undone = [
            Decision(op, lane, Verdict.UNDONE)
            for lane, decision in enumerate(by_lane)
            if decision is None and (joint or any(op in report.states for report in lanes[lane]))
        ]

        # If one lane needs a repair, the complete lanes go through it too.  DONE would let their
        # peers return while that lane is not whole, which would break the invariant.
        kept = [decision for decision in by_lane if decision is not None]
        if joint and any(decision.verdict is Verdict.MEND for decision in kept):
            kept = [_repair(op, lane, peers) for lane, peers in enumerate(lanes)]
        decisions += kept + undone
    return tuple(decisions)


def _decide(op: OpId, lane: int, reports: Sequence[_Report]) -> Decision | None:
    """Apply the module's four cases to the survivors of one lane.  None means UNDONE."""
    states = [_state(op, report) for report in reports]

    # Case 1: a survivor has returned.
    if any(returned(op, report) for report in reports):
        return Decision(op, lane, Verdict.DONE)

    # Cases 2 and 3 need every survivor to have begun the operation, and in the same attempt.
    if any(state is None for state in states):
        return None
    begun = [state for state in states if state is not None]
    if len({state.attempt for state in begun}) != 1:
        return None

    # Case 2: all survivors are whole.
    if all(state.whole for state in begun):
        return Decision(op, lane, Verdict.DONE)

    # Case 3: together they hold every chunk.  Bitmaps of different lengths don't describe the same
    # chunks, and an empty one means that the result can't be passed on.
    if len({len(state.held) for state in begun}) != 1:
        return None
    if not begun[0].held or not _cover_all_chunks(state.held for state in begun):
        return None
    return _repair(op, lane, reports)


def _attempts_differ(op: OpId, reports: Sequence[_Report]) -> bool:
    """Return whether the peers are in different attempts of ``op``, and none has returned."""
    attempts = {state.attempt for r in reports if (state := _state(op, r)) is not None}
    return len(attempts) > 1 and not any(returned(op, report) for report in reports)


def _repair(op: OpId, lane: int, reports: Sequence[_Report]) -> Decision:
    """Return the verdict MEND for a lane, with the chunks that each of its survivors holds."""
    states = ((report.peer, _state(op, report)) for report in reports)
    held = tuple((peer, state.held) for peer, state in states if state is not None)
    return Decision(op, lane, Verdict.MEND, held)


def returned(op: OpId, report: _Report) -> bool:
    """Return whether a halted peer has returned from ``op``: it began it, and reports no state.

    A peer whose operation ended as undone keeps reporting a state for it, until a later operation
    completes.  So an abort is not mistaken for a return.
    """
    begun = report.counts.get(op.tag, 0) > op.number
    return begun and _state(op, report) is None


def _state(op: OpId, report: _Report) -> OpState | None:
    """Return the peer's progress in ``op``, or None if it has not begun it or has returned."""
    return report.states.get(op)


def _cover_all_chunks(bitmaps: Iterable[bytes]) -> bool:
    """Return whether every bit is set in at least one of the bitmaps."""
    together = 0
    length = 0
    for bitmap in bitmaps:
        together |= int.from_bytes(bitmap, "little")
        length = max(length, len(bitmap))
    return together == (1 << 8 * length) - 1


def bitmap_of(held: Sequence[bool]) -> bytes:
    """Pack one flag for each chunk into bytes, with the first chunk in the lowest bit.

    The unused bits of the last byte are set.  So the coordinator can test for "every chunk" without
    knowing how many chunks there are.
    """
    nbytes = -(-len(held) // 8)
    bits = sum(1 << index for index, is_held in enumerate(held) if is_held)
    padding = (1 << 8 * nbytes) - (1 << len(held))
    return (bits | padding).to_bytes(nbytes, "little")


def bits_of(bitmap: bytes, count: int) -> list[bool]:
    """Unpack the flags of ``count`` chunks.  This is the inverse of :func:`bitmap_of`."""
    bits = int.from_bytes(bitmap, "little")
    return [bool(bits >> n & 1) for n in range(count)]


def first_of(holders: Sequence[PeerStatus]) -> Counts:
    """Return, for each tag, the first operation that runs in the next view after an orderly change.

    The coordinator calls this when all peers of the old and the new view (``holders``) are holding,
    and have reported how many operations they have begun.  Earlier operations finish in the old
    ring.
    """
    # The new view normally starts with the first operation that nobody has begun.
    first: dict[int, int] = {}
    for holder in holders:
        for tag, number in holder.counts:
            first[tag] = max(number, first.get(tag, 0))

    # A leaving peer begins nothing more, so a later operation could never finish in the old ring.
    # No data of it has moved either, and the peers that have begun it take it to the new ring.
    for counts in [dict(holder.counts) for holder in holders if holder.leaving]:
        first = {tag: min(number, counts.get(tag, 0)) for tag, number in first.items()}
    return tuple(sorted(first.items()))
