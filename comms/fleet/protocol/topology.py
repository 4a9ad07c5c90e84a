"""Measures the links between a fleet's hosts, and proposes a faster ring order.

Every chunk crosses every link of the ring, so the slowest link sets the speed.  The members of one
host stay adjacent, and one of them *represents* the host in probes.  While no view is changing,
``comms/fleet/server.py`` does this on every tick:

1. It passes the current view to :meth:`Topology.stands`.
2. It sends the probe requests of :meth:`Topology.tick`, which are few and rare
   (``traffic/probing.py``).  The answers go to :meth:`Topology.measured`.
3. If :meth:`Topology.question` has a result, it runs :func:`better_order` on that in another
   thread, because the search can take seconds in a large fleet (``traffic/ring_order.py``).
4. If the slowest link would be clearly faster, it gives the order to the coordinator.  The ring
   then changes as it does for a join, without a halt.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ftrain.comms.fleet.protocol.messages import LinkMeasured, MeasureLink, View
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.fleet.protocol.traffic.probing import Member, Probing, ProbingConfig
from ftrain.comms.fleet.protocol.traffic.ring_links import measured_rows
from ftrain.comms.fleet.protocol.traffic.ring_order import best_ring, decide

HOSTS_MIN = 3  # with fewer hosts there is only one ring order
_IN_FLIGHT_BYTES = 3 << 20  # what a ring keeps in flight on each link, by default
PROBING = ProbingConfig(
    bytes_max=1 << 20,
    probe_ticks=10,
    answer_ticks=60,  # includes the time to connect
    window_ticks=100,
    window_bytes=4 << 20,
    ring_ticks=1200,
    other_ticks=2400,
)


@dataclass(frozen=True, slots=True)
class Question:
    """The input of :func:`better_order`: hosts, link rates and the current order."""

    # Each host's member numbers; a host is named by its index here.
    hosts: tuple[tuple[int, ...], ...]
    measured: tuple[tuple[float | None, ...], ...]  # bytes/s from row to column; None if unknown
    # The hosts in ring order.  A host whose members are not adjacent appears more than once.
    current: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Better:
    """A ring order of member numbers that is worth a change, and the reason for the user."""

    order: tuple[int, ...]
    why: str


def better_order(question: Question) -> Better | None:
    """Return a ring order that is worth a change, or None.  Any thread may call this."""
    ring = best_ring(question.measured)
    decision = decide(question.measured, question.current, ring)
    if not decision.change:
        return None
    order = tuple(member for host in ring.order for member in question.hosts[host])
    return Better(order, decision.why)


class Topology:
    """Schedules link probes and collects their results.  The coordinator's server owns it.

    Args:
        width: the number of ranks in a replica group.  Only rank 0 takes part in probes.
        tick_s: the length of a tick in seconds.
        config: the limits of probing.
        settle_ticks: the shortest time between two results of :meth:`question`.
    """

    def __init__(
        self,
        width: int = 1,
        *,
        tick_s: float = 0.05,
        config: ProbingConfig = PROBING,
        settle_ticks: int = 200,
    ) -> None:
        self._width = width
        self._tick_s = tick_s
        self._settle_ticks = settle_ticks
        self._probing = Probing(config)
        self._view = 0
        # The next three fields name each host by its representative.
        self._hosts: dict[Member, tuple[int, ...]] = {}  # the numbers of each host's members
        self._places: dict[Member, Place] = {}
        self._current: tuple[Member, ...] = ()  # the hosts in ring order
        self._changed = False  # the view or a rate has changed since the last question
        self._ticks_since_question = 0

    def stands(self, view: View) -> None:
        """Adopt the fleet's current view.  Call this only while no view change is in progress."""
        if view.number == self._view:
            return
        self._view = view.number
        self._changed = True

        # Group the members by host, and list the hosts in the order in which the ring visits them.
        places = {place.node: place for place in view.places}
        on_host: dict[str, list[Member]] = {}
        ring: list[str] = []
        for member in view.members:
            host = places[member.member * self._width].host
            on_host.setdefault(host, []).append(Member(member.member, member.incarnation))
            if not ring or ring[-1] != host:
                ring.append(host)
        if len(ring) > 1 and ring[0] == ring[-1]:
            ring.pop()  # the ring wraps around within one host

        # The lowest member of each host represents it.
        representative = {host: min(members) for host, members in on_host.items()}
        before = set(self._hosts)
        self._hosts = {
            representative[host]: tuple(member.number for member in members)
            for host, members in on_host.items()
        }
        if len(self._hosts) < HOSTS_MIN:
            self._hosts = {}
        self._places = {member: places[member.number * self._width] for member in self._hosts}
        self._current = tuple(representative[host] for host in ring) if self._hosts else ()

        for gone in before - set(self._hosts):
            self._probing.left(gone)
        for new in sorted(set(self._hosts) - before):
            self._probing.joined(new)
        self._probing.ring(self._current)

    def tick(self) -> tuple[tuple[int, MeasureLink], ...]:
        """Advance the clock by one tick, and return the probes to start, as (peer, request)."""
        self._ticks_since_question += 1
        requests = []
        for probe in self._probing.tick():
            source = probe.source.number * self._width
            seconds = probe.ticks * self._tick_s
            target = self._places[probe.target]
            requests.append((source, MeasureLink(probe.number, target, probe.bytes_max, seconds)))
        return tuple(requests)

    def measured(self, peer: int, message: LinkMeasured) -> None:
        """Record a peer's answer to a probe, unless the probe has ended or was another peer's.

        Raises RemoteProtocolError if the numbers are impossible.
        """
        source = self._probing.source(message.number)
        if source is None or source.number * self._width != peer:
            return
        if message.nbytes:
            # However fast a link is, the ring moves at most _IN_FLIGHT_BYTES over it in one
            # latency, so the rate is capped at that.
            least_s = message.latency_s * message.nbytes / _IN_FLIGHT_BYTES
            self._probing.measured(message.number, message.nbytes, max(message.seconds, least_s))
        else:
            self._probing.failed(message.number)
        self._changed = True

    def question(self) -> Question | None:
        """Return the input for :func:`better_order`, or None if a search is not due.

        It is due when something has changed, ``settle_ticks`` have passed since the last one, and
        all links of the current ring have been measured.
        """
        if not (self._changed and self._hosts and self._ticks_since_question >= self._settle_ticks):
            return None
        rates = self._probing.rates()
        if any(link not in rates for link in _links(self._current)):
            return None

        self._changed = False
        self._ticks_since_question = 0
        hosts = tuple(self._hosts)
        return Question(
            tuple(self._hosts.values()),
            tuple(map(tuple, measured_rows(hosts, rates))),
            tuple(map(hosts.index, self._current)),
        )


def _links(ring: Sequence[Member]) -> list[tuple[Member, Member]]:
    """Return the (sender, receiver) pairs of a ring."""
    return list(zip(ring, (*ring[1:], *ring[:1]), strict=True))
