"""The fleet's coordinator by itself: what it says to whom, and what it must not forget."""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import Any

import pytest

from ftrain.comms.fleet.protocol.coordinator import FleetCoordinator
from ftrain.comms.fleet.protocol.messages import (
    Farewell,
    FleetHard,
    Lost,
    Member,
    Order,
    PeerStatus,
    Stage,
    Stall,
    View,
)
from ftrain.comms.fleet.protocol.peers import Limits, Peers
from ftrain.comms.fleet.protocol.place import Place


def test_a_coordinator_whose_store_was_lost_goes_on_above_what_was() -> None:
    machine = FleetCoordinator(members_expected=2)
    old = PeerStatus(0, 1, 5, _place(0), view=7, number=9)
    machine.connected(0, 1)
    machine.receive(old)
    told = dict(machine.ready().messages)[0]
    assert (told.order.value, told.number) == ("leave", 9)
    for peer in (1, 2):
        machine.connected(peer, 1)
        machine.receive(PeerStatus(peer, 1, 1, _place(peer)))
    ready = machine.ready()
    assert ready.hard_state is not None
    assert ready.hard_state.number == 10


def test_an_impossible_number_leaves_room_for_others() -> None:
    machine = FleetCoordinator()
    machine.connected(0, 1)
    machine.receive(PeerStatus(0, 1, 5, _place(0), number=2**62))
    machine.ready()
    assert machine.hard.number < 2**31


def test_who_says_the_same_again_is_answered_again() -> None:
    """The answer went down with its connection, and nothing is new."""
    machine = FleetCoordinator(members_expected=2)
    word = PeerStatus(0, 1, 1, _place(0))
    machine.connected(0, 1)
    machine.receive(word)
    (answer,) = machine.ready().messages
    assert not machine.ready().messages
    machine.disconnected(0, 1)
    assert not machine.ready().messages
    machine.connected(0, 1)
    machine.receive(word)
    assert machine.ready().messages == (answer,)


def test_the_next_coordinator_knows_that_the_run_has_ended() -> None:
    """All ranks of a group that comes late hear of it."""
    machine = FleetCoordinator(width=2)
    machine.connected(0, 1)
    machine.receive(PeerStatus(0, 1, 1, _place(0), leaving=True, ended_s=7.0))
    hard = machine.ready().hard_state
    assert hard is not None
    machine = FleetCoordinator(width=2, hard=hard)
    said = {}
    for peer in (2, 3):
        machine.connected(peer, 1)
        machine.receive(PeerStatus(peer, 1, 1, _place(peer)))
        said.update(machine.ready().messages)
    assert [said[peer].farewell for peer in (2, 3)] == [Farewell.OVER] * 2


def test_a_halt_does_not_forget_that_the_run_has_ended() -> None:
    """One has left when it had ended; the other one dies before it could say so."""
    places = _place(0), _place(1)
    members = Member(0, 1), Member(1, 1)
    machine = FleetCoordinator(hard=FleetHard(1, View(1, members, places), seen=members))
    for peer, place in enumerate(places):
        machine.connected(peer, 1)
        ended_s = 0.0 if peer else 7.0
        machine.receive(
            PeerStatus(peer, 1, 1, place, view=1, number=1, leaving=not peer, ended_s=ended_s)
        )
    machine.connected(1, 2)  # its next life
    hard = machine.ready().hard_state
    assert hard is not None
    assert (hard.view.numbers, hard.ended_s) == ((), 7.0)


def test_who_was_not_told_of_a_view_is_not_to_blame_for_it() -> None:
    """A coordinator died when it had told one of three, who found no other in the new ring."""
    places = tuple(_place(peer) for peer in range(3))
    members = tuple(Member(number, 1) for number in range(3))
    hard = FleetHard(5, View(5, members, places, halted=True), seen=members)
    machine = FleetCoordinator(hard=hard)
    lost = tuple(Lost(peer, "can't be reached", 5, reached=False) for peer in (1, 2))
    for peer, place in enumerate(places):
        machine.connected(peer, 1)
        machine.receive(
            PeerStatus(peer, 1, 1, place, view=4, number=5 - bool(peer), lost=() if peer else lost)
        )
    told = dict(machine.ready().messages)
    assert {one.order for one in told.values()} == {Order.HALT}
    for peer, place in enumerate(places):
        machine.receive(
            PeerStatus(
                peer, 1, 2, place, view=4, number=6, stage=Stage.HALTED, lost=() if peer else lost
            )
        )
    told = dict(machine.ready().messages)
    assert [told[peer].members for peer in range(3)] == [(0, 1, 2)] * 3


@pytest.mark.parametrize("prepared", [False, True])
def test_only_who_cannot_connect_twice_in_a_row_is_parted(prepared: bool) -> None:
    """Once it may be that the neighbour stood still, while no coordinator was there to see it."""
    places = tuple(_place(peer) for peer in range(3))
    members = tuple(Member(number, 1) for number in range(3))
    machine = FleetCoordinator(hard=FleetHard(6, View(5, members, places), seen=members))
    sequence = itertools.count(1)

    def after(*lost: Lost) -> tuple[int, ...]:
        """Who is left when the last one has complained."""
        for stage in (Stage.NONE, Stage.HALTED):
            for peer, place in enumerate(places):
                machine.connected(peer, 1)
                status = PeerStatus(peer, 1, next(sequence), place, 5, machine.hard.number, stage)
                machine.receive(replace(status, lost=lost if peer == 2 else ()))
            machine.ready()
        return machine.hard.view.numbers

    stale = [Lost(1, "no answer", 6, reached=False)] * prepared  # of a ring that was never used
    assert after(Lost(0, "closed", 5), *stale) == (0, 1, 2)
    assert after(Lost(1, "no answer", 7, reached=False)) == (0, 1, 2)
    assert after(Lost(1, "no answer", 8, reached=False)) == (0, 1)


def test_peers_that_went_for_good_are_forgotten() -> None:
    machine = FleetCoordinator(members_expected=2, limits=Limits(halt_ticks=20))
    for peer in range(1000):
        machine.connected(peer, 1)
        machine.receive(PeerStatus(peer, 1, 1, _place(peer), leaving=True))
        machine.disconnected(peer, 1)
    for _ in range(30):
        machine.tick()
        machine.ready()
    assert not list(machine._peers.statuses())


def _place(peer: int) -> Place:
    return Place(peer, 1, "127.0.0.1:1", "host", "name")


def test_idle_newcomers_do_not_set_the_pace_for_members_that_work() -> None:
    """On busy cores a member that adds up answers far later than one that waits to be let in."""
    peers = Peers(1, Limits(silence_ticks=5))

    def answer(peer: int, pong: int) -> None:
        peers.accept(PeerStatus(peer, 1, pong + 1, _place(peer), view=int(peer < 2), pong=pong))

    for peer in range(10):
        peers.connected(peer, 1)
        answer(peer, 0)
    gone = []
    for tick in range(60):
        peers.ping_if_due()
        for member in (0, 1) if tick < 20 else (1,):
            answer(member, max(0, peers.ping - 2))  # four ticks late
        for peer in range(2, 10):
            answer(peer, peers.ping)
        peers.tick()
        gone.append(bool(peers.why_gone(Member(0, 1))))
    assert gone.index(True) >= 20 + 16


@pytest.mark.parametrize(
    ("word", "late_ticks", "waited_ticks"),
    [
        ({}, 0, 7 + 200),
        ({"lost": (Lost(1, "its connection ended", 5),)}, 0, 7 + 20),
        ({"stall": Stall.WAITS}, 0, 7 + 20),
        ({"leaving": True}, 0, 7 + 20),
        ({"incarnation": 2, "view": 0}, 0, 7 + 20),
        ({"stall": Stall.STUCK}, 3, 7 + 20 + 4 * 3),
    ],
    ids=["sums go on", "ring broken", "others wait", "one leaves", "one comes", "busy cores"],
)
def test_a_new_coordinator_waits_for_the_unheard_as_for_the_silent(
    word: dict[str, Any], late_ticks: int, waited_ticks: int
) -> None:
    members = Member(0, 1), Member(1, 1)
    hard = FleetHard(5, View(5, members, (_place(0), _place(1))), seen=members)
    limits = Limits(find_ticks=7, silence_ticks=20, patient_ticks=200)
    machine = FleetCoordinator(hard=hard, limits=limits)
    status = replace(PeerStatus(0, 1, 1, _place(0), view=5, number=5), **word)
    machine.connected(0, status.incarnation)
    machine.receive(status)
    pings = [0] * (late_ticks + 1)
    for tick in range(waited_ticks + 1):
        pings.append(max([pings[-1], *(told.ping for _, told in machine.ready().messages)]))
        assert machine.hard == hard, f"given up after {tick} ticks"
        machine.receive(replace(status, sequence=tick + 2, pong=pings[-1 - late_ticks]))
        machine.tick()
    assert machine.hard.number > 5


@pytest.mark.parametrize("halting", [False, True])
def test_nobody_is_given_up_for_a_delay_that_all_have(halting: bool) -> None:
    places = tuple(_place(peer) for peer in range(3))
    members = tuple(Member(number, 1) for number in range(3))
    hard = FleetHard(5, View(5, members, places), seen=members, halting=halting)
    machine = FleetCoordinator(hard=hard)
    for peer, later_ticks in enumerate((500, 8, 8)):
        for _ in range(later_ticks):
            machine.tick()
        assert machine.hard == hard
        machine.connected(peer, 1)
        machine.receive(PeerStatus(peer, 1, 1, places[peer], view=5, number=5, stall=Stall.WAITS))
    assert Order.LEAVE not in {told.order for _, told in machine.ready().messages}
