"""What a change of the membership costs the coordinator, as the fleet grows; and that what comes
from one broken member neither stalls it nor uses its numbers up."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from ftrain.comms.fleet.protocol.coordinator import Phase
from ftrain.comms.fleet.protocol.link_faults import CorruptionCounter
from ftrain.comms.fleet.protocol.messages import (
    OPS_MAX,
    Lost,
    OpState,
    PeerStatus,
    Stage,
    Verdict,
)
from ftrain.comms.fleet.protocol.peer import Build, FleetPeer
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.fleet.protocol.plausible import ahead
from ftrain.comms.fleet.protocol.ring.ring import OpId
from ftrain.comms.fleet.protocol.verdicts import decide

SIZES = (8, 32, 128)
# Messages of a change are at most so many for each member, and rounds are the same for any size:
# a failure is noticed and told (2), halts and answers (2), the new view, and that it is used (2).
MESSAGES_MAX = {"failure": 8, "join": 12, "leave": 12, "eviction": 20}
ROUNDS_MAX = {"failure": 6, "join": 8, "leave": 8, "eviction": 22}
# A place, and a few words, whatever the size; and two numbers for each member.
LARGEST = (900, 10)
PLACE_BYTES = 170


@pytest.fixture(scope="module")
def scale() -> Iterator[ModuleType]:
    """The benchmark as a module; it imports its neighbours as a script does."""
    folder = str(Path(__file__).resolve().parents[3] / "benchmarks")
    sys.path.insert(0, folder)
    import fleet_scale as found

    yield found
    sys.path.remove(folder)
    del sys.modules["fleet_scale"]


@cache
def cost_of(scale: ModuleType, groups: int, what: str) -> Any:
    return scale.change(groups, what)


@pytest.mark.slow
@pytest.mark.parametrize("groups", SIZES)
def test_nothing_is_said_while_nothing_changes(scale: ModuleType, groups: int) -> None:
    fleet = scale.IdealFleet(groups)
    assert fleet.steady(300) == 0
    assert fleet.coordinator.hard.view.numbers == tuple(range(groups))


@pytest.mark.slow
@pytest.mark.parametrize("what", MESSAGES_MAX)
def test_a_change_takes_messages_in_proportion_and_the_same_rounds(
    scale: ModuleType, what: str
) -> None:
    costs = {groups: cost_of(scale, groups, what) for groups in SIZES}
    for groups, cost in costs.items():
        print(what, groups, cost)
        assert groups < cost.messages <= MESSAGES_MAX[what] * groups
        newcomer = PLACE_BYTES * groups if what == "join" else 0  # it is told all places
        largest = LARGEST[0] + LARGEST[1] * groups + newcomer
        assert max(cost.up_bytes_max, cost.down_bytes_max) <= largest
    assert {cost.rounds for cost in costs.values()} == {ROUNDS_MAX[what]}


class LineClock:
    """Counts executed lines in place of the clock that the benchmark reads around each call of
    the coordinator, so that the result is the same on every machine."""

    lines = 0

    def process_time(self):
        sys.settrace(None if sys.gettrace() == self.trace else self.trace)
        return self.lines

    def trace(self, frame, event, argument):
        self.lines += event == "line"
        return self.trace


@pytest.mark.slow
@pytest.mark.parametrize("what", MESSAGES_MAX)
def test_the_coordinators_work_grows_no_faster_than_the_fleet(scale, what, monkeypatch) -> None:
    monkeypatch.setattr(scale, "time", LineClock())
    tracer = sys.gettrace()
    try:
        small, large = (scale.change(groups, what).coordinator_s for groups in (16, 128))
    finally:
        sys.settrace(tracer)
    print(f"{what}: {small:.0f} lines for 16 groups, {large:.0f} for 128")
    assert large < 8 * 2.5 * small  # a look at all for each of them would be 64 times as much


@pytest.mark.parametrize("groups", [2, 3, 64])
def test_a_step_takes_four_times_round_the_ring(scale: ModuleType, groups: int) -> None:
    rounds = 4 * (groups - 1)
    assert scale.step(groups) == {"groups": groups, "rounds": rounds, "messages": groups * rounds}


@pytest.mark.slow
def test_one_of_a_thousand_is_lost(scale: ModuleType) -> None:
    cost = cost_of(scale, 1000, "failure")
    assert cost.messages <= MESSAGES_MAX["failure"] * 1000
    assert cost.rounds == ROUNDS_MAX["failure"]


def test_the_change_came_about(scale: ModuleType) -> None:
    fleet = scale.IdealFleet(8)
    fleet.kill(4)
    fleet.measure()
    assert fleet.coordinator.hard.view.numbers == (0, 1, 2, 3, 5, 6, 7)
    fleet.begin(4, 2)
    fleet.measure()
    assert fleet.coordinator.hard.view.numbers == (0, 1, 2, 3, 5, 6, 7, 4)
    fleet.stop(0)
    fleet.measure()
    assert fleet.coordinator.hard.view.numbers == (1, 2, 3, 5, 6, 7, 4)
    assert fleet.steady(200) == 0, "who stands still is not told again and again"


def test_a_joiner_that_nobody_can_connect_to_stops_nobody(scale: ModuleType) -> None:
    class Fleet(scale.IdealFleet):  # type: ignore[misc, name-defined]
        def _perform(self, number: int, peer: FleetPeer, effect: object) -> None:
            if isinstance(effect, Build) and 4 in effect.ring and number != 4:
                peer.lost(effect.view, 4, "can't connect", reached=False)
            else:
                super()._perform(number, peer, effect)

    fleet = Fleet(4)
    fleet.begin(4)
    fleet.measure()
    assert 4 not in fleet.peers, "it was told to leave"
    assert fleet.coordinator.hard.view.number == 1


# ---------------------------------------------------------------- one broken member


def test_a_claimed_number_does_not_become_the_coordinators(scale: ModuleType) -> None:
    for wrong in ({"view": 2**62}, {"number": 2**30}, {"lost": (Lost(0, "", 2**30),)}):
        fleet = scale.IdealFleet(4)
        status = fleet.peers[3].status
        fleet.up.append(replace(status, sequence=status.sequence + 1, **wrong))
        del fleet.peers[3]
        fleet.measure()
        assert fleet.coordinator.hard.view.numbers == (0, 1, 2)
        assert fleet.coordinator.hard.number < 10
        assert fleet.coordinator.phase is Phase.STEADY


def test_a_peer_that_is_elsewhere_all_at_once_is_gone(scale: ModuleType) -> None:
    fleet = scale.IdealFleet(4)
    status = fleet.peers[3].status
    place = replace(status.place, address="10.9.9.9:1")
    fleet.up.append(replace(status, sequence=status.sequence + 1, place=place))
    del fleet.peers[3]
    fleet.measure()
    assert fleet.coordinator.hard.view.numbers == (0, 1, 2)


def test_thousands_of_operations_are_decided() -> None:
    many = tuple(OpState(OpId(0, number), 1, True) for number in range(OPS_MAX))
    reports = [
        PeerStatus(peer, 1, 1, _place(peer), counts=((0, OPS_MAX),), ops=many) for peer in range(8)
    ]
    decisions = decide(reports, 1, joint=False)
    assert [decision.verdict for decision in decisions] == [Verdict.DONE] * OPS_MAX


def test_results_of_unequal_length_are_not_mended() -> None:
    def report(peer: int, held: bytes) -> PeerStatus:
        ops = (OpState(OpId(0, 0), 1, False, held),)
        return PeerStatus(peer, 1, 1, _place(peer), counts=((0, 1),), ops=ops)

    right = [report(0, b"\x0f"), report(1, b"\xf0")]
    assert [one.verdict for one in decide(right, 1, joint=False)] == [Verdict.MEND]
    odd = decide([*right, report(2, b"\xff" * 1000)], 1, joint=False)
    assert [one.verdict for one in odd] == [Verdict.UNDONE]


def test_what_is_held_after_garbage_is_undone_unless_somebody_returned() -> None:
    whole, later = OpState(OpId(0, 0), 1, True, b"\xff"), OpState(OpId(0, 1), 1, True, b"\xff")
    reports = [
        PeerStatus(0, 1, 1, _place(0), counts=((0, 2),), ops=(whole, later)),
        PeerStatus(1, 1, 1, _place(1), counts=((0, 2),), ops=(later,)),
    ]
    assert {one.op.number for one in decide(reports, 1, joint=False)} == {0, 1}
    found = decide(reports, 1, joint=False, trusted=False)
    verdicts = [(0, Verdict.DONE), (1, Verdict.UNDONE)]
    assert [(one.op.number, one.verdict) for one in found] == verdicts


def test_who_is_far_ahead_of_the_middle_is_found() -> None:
    def holder(peer: int, *counts: tuple[int, int]) -> PeerStatus:
        return PeerStatus(peer, 1, 1, _place(peer), stage=Stage.HELD, counts=counts)

    honest = [holder(0, (0, 500_000)), holder(1, (0, 500_003), (1, 2))]
    assert not ahead(honest)
    liar = holder(2, (0, 600_000))
    assert ahead([*honest, liar]) == [liar]
    assert ahead([*honest, holder(2)]) == []  # it says less: the others are not to blame
    tag = holder(2, (0, 500_000), (9, 70_000))
    assert ahead([*honest, tag]) == [tag]


def test_the_one_that_sends_garbage_is_found() -> None:
    suspicion = CorruptionCounter()
    assert suspicion.worst([]) is None
    assert suspicion.worst([(1, 0)]) is None, "once is no time"
    assert suspicion.worst([(3, 2)]) is None, "and elsewhere it is another matter"
    assert suspicion.worst([(1, 0)]) == 0
    assert suspicion.worst([(1, 4)]) == 1, "who complains of everybody is the one"
    odd = CorruptionCounter()  # its right neighbour does not understand it, and it not its left one
    assert odd.worst([(6, 5)]) is None
    assert odd.worst([(5, 4)]) == 5


def _place(peer: int) -> Place:
    return Place(peer, 1, "127.0.0.1:1", "host", "name")
