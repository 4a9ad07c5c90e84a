"""In which order the hosts of a fleet should stand, by what is measured between them.

Every chunk passes every link of the ring, so the slowest one is what counts.  Members of one host
stand together; between hosts links are probed, by one member of each, a few at a time and rarely
(:mod:`.traffic.probing`).  Another order is wanted only if the slowest link
would be clearly faster (:mod:`.traffic.ring_order`); then the ring changes as
it does when somebody joins, which stops nobody.

Finding an order may take seconds in a large fleet, so whoever runs this asks :func:`better_order`
aside from everything else.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ftrain.comms.fleet.protocol.messages import LinkMeasured, MeasureLink, View
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.fleet.protocol.traffic.probing import Member, Probing, ProbingConfig
from ftrain.comms.fleet.protocol.traffic.ring_links import measured_rows
from ftrain.comms.fleet.protocol.traffic.ring_order import best_ring, decide

HOSTS_MIN = 3  # with fewer there is one order only
_UNDER_WAY_BYTES = 3 << 20  # that a ring has for each of its links, by default
PROBING = ProbingConfig(
    bytes_max=1 << 20,
    probe_ticks=10,
    answer_ticks=60,  # to connect as well
    window_ticks=100,
    window_bytes=4 << 20,
    ring_ticks=1200,
    other_ticks=2400,
)


@dataclass(frozen=True, slots=True)
class Question:
    """The input of :func:`better_order`: hosts, link rates and the current order."""

    hosts: tuple[tuple[int, ...], ...]  # numbers of the members of each
    measured: tuple[tuple[float | None, ...], ...]  # bytes/s between hosts
    current: tuple[int, ...]  # hosts as the ring passes them, maybe more than once


@dataclass(frozen=True, slots=True)
class Better:
    """An order of members that is worth a change, and why."""

    order: tuple[int, ...]
    why: str


def better_order(question: Question) -> Better | None:
    """A ring order that is worth a change, or None."""
    ring = best_ring(question.measured)
    decision = decide(question.measured, question.current, ring)
    if not decision.change:
        return None
    order = tuple(member for host in ring.order for member in question.hosts[host])
    return Better(order, decision.why)


class Topology:
    """Schedules link probes for a fleet whose members have ``width`` ranks.

    It yields a :meth:`question` at most every ``settle_ticks``; a tick lasts ``tick_s`` seconds.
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
        self._hosts: dict[Member, tuple[int, ...]] = {}  # who is probed for a host, and its members
        self._places: dict[Member, Place] = {}
        self._current: tuple[Member, ...] = ()  # hosts as the ring passes them
        self._changed = False
        self._quiet_ticks = 0

    def stands(self, view: View) -> None:
        """Adopt the fleet's current view, when no change is pending."""
        if view.number == self._view:
            return
        self._view, self._changed = view.number, True
        places = {place.node: place for place in view.places}
        on_host: dict[str, list[Member]] = {}
        ring: list[str] = []
        for one in view.members:
            host = places[one.member * self._width].host
            on_host.setdefault(host, []).append(Member(one.member, one.incarnation))
            if not ring or ring[-1] != host:
                ring.append(host)
        if len(ring) > 1 and ring[0] == ring[-1]:
            ring.pop()
        speaks = {host: min(members) for host, members in on_host.items()}
        before = set(self._hosts)
        self._hosts = {
            speaks[host]: tuple(one.number for one in members) for host, members in on_host.items()
        }
        if len(self._hosts) < HOSTS_MIN:
            self._hosts = {}
        self._places = {one: places[one.number * self._width] for one in self._hosts}
        self._current = tuple(speaks[host] for host in ring) if self._hosts else ()
        for gone in before - set(self._hosts):
            self._probing.left(gone)
        for come in sorted(set(self._hosts) - before):
            self._probing.joined(come)
        self._probing.ring(self._current)

    def tick(self) -> tuple[tuple[int, MeasureLink], ...]:
        """One unit of time has passed: which peers are to measure which links."""
        self._quiet_ticks += 1
        found = []
        for probe in self._probing.tick():
            source = probe.source.number * self._width
            seconds = probe.ticks * self._tick_s
            target = self._places[probe.target]
            found.append((source, MeasureLink(probe.number, target, probe.bytes_max, seconds)))
        return tuple(found)

    def measured(self, peer: int, message: LinkMeasured) -> None:
        """A peer has measured a link, or could not; RemoteProtocolError for what can't be."""
        source = self._probing.source(message.number)
        if source is None or source.number * self._width != peer:
            return
        if message.nbytes:
            # However wide a link is, no more than is under way crosses it in one latency.
            least_s = message.latency_s * message.nbytes / _UNDER_WAY_BYTES
            self._probing.measured(message.number, message.nbytes, max(message.seconds, least_s))
        else:
            self._probing.failed(message.number)
        self._changed = True

    def question(self) -> Question | None:
        """What to ask :func:`better_order`, if inputs changed and the ring's links are known."""
        if not (self._changed and self._hosts and self._quiet_ticks >= self._settle_ticks):
            return None
        rates = self._probing.rates()
        if any(link not in rates for link in _links(self._current)):
            return None
        self._changed, self._quiet_ticks = False, 0
        hosts = tuple(self._hosts)
        return Question(
            tuple(self._hosts.values()),
            tuple(map(tuple, measured_rows(hosts, rates))),
            tuple(map(hosts.index, self._current)),
        )


def _links(ring: Sequence[Member]) -> list[tuple[Member, Member]]:
    return list(zip(ring, (*ring[1:], *ring[:1]), strict=True))
