"""Detects impossible messages from a fleet's peers and coordinator.

The sender has proved that it knows the job's secret, so such a message means a bug or corrupt
memory rather than an attack.  The first receiver has to reject it.  Otherwise the coordinator would
store a broken peer's values, or pass them on to the whole fleet.

Each ``fault_of_*`` function returns a description of the first fault, or "" for a sound message.
Numbers are limited to what fits a ring frame (``ring/chunk_frames.py``), and lists to the most that
a sound peer sends.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import chain

from ftrain.comms.fleet.protocol.messages import (
    AHEAD_MAX,
    LOST_MAX,
    OPS_MAX,
    TAGS_MAX,
    WHY_CHARS_MAX,
    CheckSite,
    Counts,
    Decision,
    FleetDirective,
    LinkCounters,
    Order,
    PeerStatus,
    Verdict,
)
from ftrain.comms.fleet.protocol.place import Place, port_address
from ftrain.comms.fleet.protocol.rounds import steps

NUMBER_MAX = 2**31 - 1  # the highest view number; at one view a second it lasts for 68 years
_OP_NUMBER_MAX = 2**62 - 1
_COUNTER_MAX = 2**62  # limits sequence numbers, pings, steps and link counters
_TEXT_CHARS_MAX = 512
_ADDRESSES_MAX = 64  # a peer's extra addresses (Place.ways)
_SETTINGS_MAX = 64  # a peer's matching settings (PeerStatus.terms)


def fault_of_status(status: PeerStatus) -> str:
    """Return what is impossible about a peer's status, or ""."""
    numbers = (status.view, status.number, *(lost.number for lost in status.lost))
    if not all(0 <= number <= NUMBER_MAX for number in numbers):
        return "a view has an impossible number"
    if not (0 <= status.sequence <= _COUNTER_MAX and 0 <= status.pong <= _COUNTER_MAX):
        return "a sequence or an answer has an impossible number"
    if (status.place.node, status.place.incarnation) != (status.peer, status.incarnation):
        return "the place is another peer's"
    if why := _fault_of_places((status.place,)) or _fault_of_counts(status.counts):
        return why
    if not 0 <= status.ended_s < math.inf:
        return "the run's end is at an impossible time"
    if not -1 <= status.state.step <= _COUNTER_MAX:
        return "its step is impossible"

    if len(status.terms) > _SETTINGS_MAX or any(
        len(text) > _TEXT_CHARS_MAX for text in (status.launch, *chain(*status.terms))
    ):
        return "its settings are too long"
    if len(status.lost) > LOST_MAX or len(status.ops) > OPS_MAX:
        return f"{len(status.lost)} neighbours lost and {len(status.ops)} operations are too many"
    if any(len(lost.why) > WHY_CHARS_MAX for lost in status.lost):
        return "a reason is too long"
    if len({state.op for state in status.ops}) != len(status.ops):
        return "an operation is under way twice"
    last_number_by_tag = {state.op.tag: state.op.number for state in status.ops}
    return _fault_of_counts(tuple(last_number_by_tag.items()))


def fault_of_counters(counters: LinkCounters) -> str:
    """Return what is impossible about a peer's link counters, or ""."""
    values = counters.sent_bytes, counters.busy_s, counters.at_s
    if not all(0 <= value <= _COUNTER_MAX for value in values):
        return "a link counter is invalid"
    return ""


def fault_of_check(request: CheckSite) -> str:
    """Return what is impossible about a request for a site check, or ""."""
    if min(request.ranks, request.connections) < 1:
        return "it has no ranks or no connections"
    if len(request.coordinator) > _TEXT_CHARS_MAX:
        return "an address is too long"
    return _fault_of_places((request.place,))


def fault_of_directive(directive: FleetDirective) -> str:
    """Return what is impossible about a coordinator's directive, or ""."""
    if not 0 <= directive.view <= directive.number <= NUMBER_MAX:
        return "a view has an impossible number"
    if not (0 <= directive.ping <= _COUNTER_MAX and 0 <= directive.heard <= _COUNTER_MAX):
        return "a sequence or a ping has an impossible number"
    if not {*directive.lost}.isdisjoint(directive.members):
        return "a member is lost and there"

    # The ring is empty if the peer does not have to build it.
    ring_peers = set(directive.ring)
    if len(ring_peers) != len(directive.ring) or len(ring_peers) not in (0, len(directive.members)):
        return f"{len(directive.ring)} peers in a ring of {len(directive.members)} members"
    given = [place.node for place in directive.places]
    peer = directive.peer
    ring = directive.ring
    if given not in (needed(peer, ring, new=False), needed(peer, ring, new=True)):
        return "the places are not those that the peer needs"
    if why := _fault_of_places(directive.places) or _fault_of_counts(directive.first):
        return why

    if directive.decisions and directive.order is not Order.RUN:
        return "decisions without a view"
    faults = (_fault_of_decision(decision, ring_peers) for decision in directive.decisions)
    return next(filter(None, faults), "")


def needed(peer: int, ring: Sequence[int], *, new: bool) -> list[int]:
    """Return the sorted numbers of the peers whose addresses a directive gives to ``peer``.

    These are the peer itself and its ring neighbours.  A ``new`` peer, which has not been in a view
    yet, gets the whole ring, because it may fetch the fleet's state from any of them.
    """
    if peer not in ring:
        return []
    if new:
        return sorted(ring)
    index = ring.index(peer)
    return sorted({ring[index - 1], peer, ring[(index + 1) % len(ring)]})


def ahead(holders: Sequence[PeerStatus]) -> list[PeerStatus]:
    """Return the statuses that claim to be more than ``AHEAD_MAX`` operations ahead in some tag.

    The coordinator calls this with the peers that are holding for a view change.  They are compared
    with the lower median, which a minority of broken peers can't move.
    """
    too_far: list[PeerStatus] = []
    counts = [(holder, dict(holder.counts)) for holder in holders]
    for tag in sorted({tag for _, own_counts in counts for tag in own_counts}):
        sorted_counts = sorted(steps(own_counts.get(tag, 0)) for _, own_counts in counts)
        limit = sorted_counts[(len(sorted_counts) - 1) // 2] + AHEAD_MAX
        too_far += [
            holder for holder, own_counts in counts if steps(own_counts.get(tag, 0)) > limit
        ]
    return too_far


def _fault_of_decision(decision: Decision, ring_peers: set[int]) -> str:
    """Check that a repair is possible: peers of the ring must hold every chunk between them."""
    if decision.verdict is not Verdict.MEND:
        return ""
    if not {peer for peer, _ in decision.held} <= ring_peers:
        return "others hold a result than are in the view"
    bitmaps = [bits for _, bits in decision.held]
    together = 0
    for bits in bitmaps:
        together |= int.from_bytes(bits, "little")
    all_bits_set = bool(bitmaps) and together == (1 << 8 * len(bitmaps[0])) - 1
    if len({len(bits) for bits in bitmaps}) != 1 or not all_bits_set:
        return "the result to repair does not exist"
    return ""


def _fault_of_places(places: Sequence[Place]) -> str:
    for place in places:
        if max(map(len, (place.address, place.host, place.local))) > _TEXT_CHARS_MAX:
            return "a place's text is too long"
        if not (0 <= place.node < 2**31 and -(2**63) <= place.incarnation < 2**63):
            return "a place has an impossible number"
        host, _, port = port_address(place.address).rpartition(":")
        if place.address and not (host and port.isdecimal() and int(port) < 65536):
            return "an address is none"
        is_too_long = any(len(address) > _TEXT_CHARS_MAX for address in place.ways)
        if len(place.ways) > _ADDRESSES_MAX or is_too_long:
            return "a peer has too many addresses"
    return ""


def _fault_of_counts(counts: Counts) -> str:
    if len(counts) > TAGS_MAX or len(dict(counts)) != len(counts):
        return f"{len(counts)} tags are too many, or one is named twice"
    if not all(0 <= tag < TAGS_MAX and 0 <= number <= _OP_NUMBER_MAX for tag, number in counts):
        return "a tag or the number of an operation is impossible"
    return ""
