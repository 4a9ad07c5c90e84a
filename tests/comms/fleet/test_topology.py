"""The ring of a fleet avoids what is measured to be slow."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from ftrain.comms.errors import RemoteProtocolError
from ftrain.comms.fleet.protocol.messages import LinkMeasured, Member, View
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.fleet.protocol.topology import Better, Topology, better_order
from ftrain.comms.fleet.ring.rendezvous import RingRendezvous
from ftrain.comms.protocol.handshake import Identity

Rate = Callable[[int, int], float]


def view(number: int, hosts: list[int], width: int = 1, life: int = 1) -> View:
    """A ring of members 0, 1, ... on these hosts."""
    places = [
        Place(member * width + lane, life, f"h{host}:{lane + 1}", f"h{host}", "")
        for member, host in enumerate(hosts)
        for lane in range(width)
    ]
    return View(number, tuple(Member(n, life) for n in range(len(hosts))), tuple(places))


def settle(
    topology: Topology, now: View, rate: Rate, ticks: int = 3000, latency_s: Rate = lambda a, b: 0.0
) -> Better | None:
    """Measure for a while; ``rate``: bytes/s from host to host, 0 if it is cut."""
    for _ in range(ticks):
        topology.stands(now)
        for peer, wanted in topology.tick():
            source = next(place for place in now.places if place.node == peer)
            link = int(source.host[1:]), int(wanted.target.host[1:])
            found = rate(*link)
            answer = (
                LinkMeasured(wanted.number, 1000, 1000 / found, latency_s(*link)) if found else None
            )
            topology.measured(peer, answer or LinkMeasured(wanted.number, 0, 0.0))
        if (question := topology.question()) and (better := better_order(question)):
            return better
    return None


def slow(*pairs: tuple[int, int]) -> Rate:
    return lambda a, b: 1e6 if (a, b) in pairs or (b, a) in pairs else 1e8


def neighbours(order: tuple[int, ...]) -> set[frozenset[int]]:
    return {frozenset(pair) for pair in zip(order, (*order[1:], *order[:1]), strict=True)}


@pytest.mark.parametrize("width", [1, 3])
def test_the_ring_goes_round_a_slow_link(width: int) -> None:
    better = settle(Topology(width), view(1, [0, 1, 2, 3], width), slow((1, 2)))
    assert better is not None
    assert sorted(better.order) == [0, 1, 2, 3]
    assert frozenset((1, 2)) not in neighbours(better.order)


def test_a_link_is_avoided_that_is_too_long_to_be_filled() -> None:
    ring = view(1, [0, 1, 2, 3])
    assert not settle(Topology(), ring, slow(), latency_s=lambda *link: 0.02 * ({*link} == {1, 2}))
    better = settle(Topology(), ring, slow(), latency_s=lambda *link: 0.05 * ({*link} == {1, 2}))
    assert better is not None
    assert frozenset((1, 2)) not in neighbours(better.order)


def test_one_direction_may_be_slow() -> None:
    better = settle(Topology(), view(1, [0, 1, 2]), lambda a, b: 1e6 if (a, b) == (0, 1) else 1e8)
    assert better is not None
    assert better.order == (0, 2, 1)


def test_a_ring_that_is_as_good_as_any_stays() -> None:
    for rate in (slow(), slow((0, 2)), lambda a, b: 1e8 * (1 + (a + b) % 3 / 20)):
        assert settle(Topology(), view(1, [0, 1, 2, 3]), rate) is None
    for hosts in ([0, 1], [0, 0, 1, 1], [0] * 5):
        assert settle(Topology(), view(1, hosts), lambda a, b: 1 / 0) is None  # nothing is measured


def test_members_of_a_host_come_to_stand_together() -> None:
    better = settle(Topology(), view(1, [0, 1, 0, 2, 0]), slow())
    assert better is not None
    at = [better.order.index(member) for member in (0, 2, 4)]
    assert max(at) - min(at) == 2


def test_a_link_that_is_cut_is_avoided() -> None:
    def rate(a: int, b: int) -> float:
        return 0 if {a, b} == {2, 3} else 1e8

    better = settle(Topology(), view(1, [0, 1, 2, 3]), rate)
    assert better is not None
    assert frozenset((2, 3)) not in neighbours(better.order)


def test_who_comes_anew_is_measured_anew() -> None:
    topology = Topology()
    first = view(1, [0, 1, 2, 3])
    assert settle(topology, first, slow((0, 2))) is None
    again = replace(view(2, [0, 1, 2, 3], life=2))
    better = settle(topology, again, slow((0, 1)))
    assert better is not None
    assert frozenset((0, 1)) not in neighbours(better.order)


def test_only_who_was_asked_can_answer_and_only_what_can_be() -> None:
    topology, now = Topology(), view(1, [0, 1, 2])
    topology.stands(now)
    (peer, wanted), *_ = topology.tick()
    topology.measured(peer + 1, LinkMeasured(wanted.number, 10**9, 1.0))
    with pytest.raises(RemoteProtocolError):
        topology.measured(peer, LinkMeasured(wanted.number, 10**9, 1.0))


def test_a_link_on_which_all_arrives_between_two_looks_is_not_broken() -> None:
    one, other = (RingRendezvous(Identity("run", "rank", node, 1), bytes(32)) for node in range(2))
    try:
        nbytes, seconds, latency_s = one.measure(other.place, 64 * 1024, 2.0)
        assert nbytes >= 32 * 1024  # the second half
        assert 0 < seconds < 2
        assert 0 < latency_s < 2
    finally:
        one.close()
        other.close()
