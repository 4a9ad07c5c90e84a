"""The fleet's machines in simulated schedules of faults; broken variants must be caught."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from fleet_engine import CHUNKS, SimOp, SimPeer
from fleet_faults import KINDS, Fault
from fleet_options import Options
from fleet_world import World, WrongError
from shrinking import fewest

from ftrain.comms.fleet.protocol import coordinator, verdicts
from ftrain.comms.fleet.protocol.coordinator import FleetCoordinator, Phase
from ftrain.comms.fleet.protocol.messages import (
    Counts,
    Decision,
    FleetDirective,
    Member,
    Order,
    PeerStatus,
    Stage,
    Verdict,
    View,
)
from ftrain.comms.fleet.protocol.peer import FleetPeer, Halt, Switch
from ftrain.comms.fleet.protocol.peers import Limits, Peers
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.fleet.protocol.ring.ring import OpId
from ftrain.comms.fleet.protocol.ring.ring_barrier import RingBarrier
from ftrain.comms.fleet.protocol.rounds import ROUND

SEEDS = 80
SCHEDULES_MAX = 700
TRANSITIONS = {  # of the coordinator: every one is taken, and no other
    Phase.RECOVERING: {Phase.STEADY, Phase.HALTING},
    Phase.GATHERING: {Phase.PREPARING},
    Phase.STEADY: {Phase.GATHERING, Phase.PREPARING, Phase.HALTING},
    Phase.PREPARING: {Phase.HOLDING, Phase.HALTING, Phase.STEADY, Phase.GATHERING},
    Phase.HOLDING: {Phase.INSTALLING, Phase.HALTING, Phase.STEADY, Phase.GATHERING},
    Phase.HALTING: {Phase.INSTALLING},
    Phase.INSTALLING: {Phase.STEADY, Phase.HALTING},
}


def failure(seed: int, schedule: Sequence[Fault], **parts: Any) -> str:
    try:
        World(seed, schedule=schedule, **parts).run()
    except WrongError as error:
        return str(error)
    return ""


def ended_well(seed: int, **parts: Any) -> World:
    """A run; else WrongError, with as few of its faults as it takes."""
    world = World(seed, **parts)
    try:
        world.run()
    except WrongError:
        few = fewest(world.schedule, partial(failure, seed, **parts))
        told = f"seed {seed}, {len(few)} of {len(world.schedule)} faults: {few}"
        raise WrongError(f"{told}\n{failure(seed, few, **parts)}") from None
    return world


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [30, pytest.param(SEEDS, marks=pytest.mark.soak)])
def test_every_schedule_ends_well(seeds) -> None:
    taken: dict[Phase, set[Phase]] = {phase: set() for phase in Phase}

    class Watched(FleetCoordinator):
        def _enter(self, phase: Phase, why: str = "") -> None:
            taken[self.phase].add(phase)
            super()._enter(phase, why)

    faults: Counter[str] = Counter()
    undone = 0
    for seed in range(seeds):
        world = ended_well(seed, make_coordinator=Watched)
        faults += world.faults
        undone += world.ends_undone
    print(faults)
    assert sum(faults.values()) > 5 * seeds
    assert min(faults[kind] for kind in (*KINDS, "replay")) > seeds / 5, faults
    assert taken == TRANSITIONS
    assert undone > seeds


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_fresh_schedules(fresh_seed: int) -> None:
    for seed in range(fresh_seed, fresh_seed + 1500):
        ended_well(seed)


@pytest.mark.slow
def test_a_schedule_that_fails_is_told_with_few_faults() -> None:
    with pytest.raises(WrongError, match=r"seed \d+, [0-5] of \d\d faults"):
        list(map(partial(ended_well, make_engine=ReturnsAlone), range(SEEDS)))


def test_an_owner_dies_when_exactly_one_other_has_its_segment() -> None:
    """The others get it from that one: the sum counts, with the dead one's part."""
    world = World(5, replace(QUIET, members=3))
    while not all(peer.began is not None for peer in world.peers.values()):
        world._tick()
    owner, *rest = world.peers.values()

    def only_one_has(op: OpId) -> bool:
        held = [{*peer.ops[op].values} for peer in rest if op in peer.ops]
        owners = [sum(chunk.segment == 0 for chunk in one) for one in held]
        return owners == [CHUNKS, 0] and len(held[0] | held[1]) == 3 * CHUNKS

    while (op := next(filter(only_one_has, owner.ops), None)) is None:
        world._tick()
        assert world.now < 5000
    world.kill(owner)
    world.lanes.clear()  # nor does anything arrive that was on its way
    world.run()
    assert [peer.returned[op][1] for peer in rest] == [{0, 1, 2}] * 2
    assert any(
        (decision.op, decision.verdict) == (op, Verdict.MEND)
        for view in world.views.values()
        for decision in view.decisions
    )


def at_random(seed: int, often: Mapping[str, Any] | None = None, **parts: Any) -> World:
    """A run in which users begin operations whenever they like; of some options more, or less."""
    options = replace(Options.drawn(random.Random(seed)), **often or {})
    world = World(seed, options, **parts)
    world.run()
    return world


def in_rounds(seed: int, **parts: Any) -> World:
    """A run in which users wait for one operation before the next."""
    options = replace(Options.drawn(random.Random(seed)), rounds=True)
    world = World(seed, options, **parts)
    world.run()
    return world


@pytest.mark.parametrize("seeds", [6, pytest.param(20, marks=pytest.mark.soak)])
def test_who_comes_begins_with_a_round(seeds) -> None:
    views = 0
    for seed in range(seeds):
        world = in_rounds(seed)
        views += len(world.views)
        for peer in world.all_peers:
            numbers = {number % ROUND for _, number in peer.began or ()}
            assert len(numbers) < 2, f"{peer.peer} came in the middle, at {peer.began}"
    assert views > 2 * seeds


@pytest.mark.parametrize("seeds", [2, pytest.param(6, marks=pytest.mark.soak)])
def test_who_stands_still_for_a_moment_stays(seeds) -> None:
    """Short stops and nothing else: the first view is the last one."""
    for seed in range(seeds):
        world = World(seed, QUIET)
        for _ in range(400):
            world._tick()
            peer = world.rng.choice(list(world.peers.values()))
            if world.rng.random() < 0.05 and peer.stopped_until < world.now - 40:
                peer.stopped_until = world.now + 20
        assert len(world.views) == 1
        assert not any(peer.left for peer in world.all_peers)


def test_what_is_stale_changes_nothing() -> None:
    place = Place(3, 1, "", "", "")
    peer = FleetPeer(place)
    peer.receive(FleetDirective(3, 1, Order.HALT, number=5))
    assert peer.ready().effects == (Halt(5),)
    for order in Order:
        for stale in (
            FleetDirective(3, 1, order, number=4, view=4, places=(place,), halted=True),
            FleetDirective(3, 0, order, number=9, view=9),
            FleetDirective(2, 1, order, number=9, view=9),
        ):
            peer.receive(stale)
            assert not peer.ready().effects
    assert not peer.over


def test_a_replayed_halt_does_not_stop_the_ring_that_follows_it() -> None:
    peer, halt = FleetPeer(Place(3, 1, "", "", "")), FleetDirective(3, 1, Order.HALT, number=5)
    peer.receive(halt)
    peer.halted(5, (), ())
    peer.receive(FleetDirective(3, 1, Order.RUN, number=5, view=5, halted=True))
    peer.ready()
    peer.receive(halt)
    peer.moved(5)
    assert not peer.ready().effects


def test_who_does_not_answer_is_silent_only_if_others_answer() -> None:
    peers = Peers(1, Limits(silence_ticks=4))
    members = [Member(peer, 1) for peer in range(3)]
    statuses = [PeerStatus(peer, 1, 1, Place(peer, 1, "", "", "")) for peer in range(3)]
    for status in statuses:
        peers.connected(status.peer, 1)
        peers.accept(status)
    for _ in range(20):
        peers.ping_if_due()
        peers.tick()
    assert not any(map(peers.why_gone, members))
    for number in range(6):
        peers.ping_if_due()
        peers.accept(replace(statuses[0], sequence=2 + number, pong=peers.ping))
        peers.accept(replace(statuses[2], sequence=2 + number, pong=peers.ping))
        peers.tick()
    assert [bool(peers.why_gone(member)) for member in members] == [False, True, False]


# ---------------------------------------------------------------- broken variants


QUIET = Options(ticks=0, replay=0)


@pytest.mark.parametrize("ticks", range(1, 10))
def test_who_was_told_to_halt_goes_on_under_the_next_coordinator(ticks: int) -> None:
    """Also if what they halted for is over by then, and no neighbour saw a ring end."""
    world = World(5, replace(QUIET, members=1, members_min=1))
    for _ in range(100):
        world._tick()
    assert world.coordinator is not None
    world.coordinator._halt("somebody was silent, and is not any more")
    for _ in range(ticks):
        world._tick()
    world._coordinator_dies()
    world.run()


def test_a_new_coordinator_blames_nobody_for_what_the_old_one_asked() -> None:
    world = World(5, replace(QUIET, members=3))
    for _ in range(100):
        world._tick()
    for peer, answered in enumerate((57, 56, 57)):  # it died with a question under way
        world.peers[peer].machine._update_status(pong=answered)
    world._coordinator_dies()
    for _ in range(80):
        world._tick()
    world.peers[2].stopped_until = world.now + 200
    for _ in range(200):
        world._tick()
    assert [view.numbers for view in world.views.values()] == [(0, 1, 2), (0, 1)]


@pytest.mark.parametrize("killed", [(1,), (0, 1)])
def test_who_begins_anew_misses_nobody(killed: tuple[int, ...]) -> None:
    world = World(5, replace(QUIET, members=3 if len(killed) == 1 else 2))
    for _ in range(150):
        world._tick()
    for peer in killed:
        world.kill(world.peers[peer])
    if len(killed) == 1:
        for _ in range(150):
            world._tick()
        assert world.views[max(world.views)].lost == killed
    else:
        world._begin_member(0)  # and 1 does not come back
        for _ in range(150):
            world._tick()
        assert world.views[max(world.views)].members == (Member(0, 2),)
        assert world.views[max(world.views)].lost == ()


class Majority(FleetCoordinator):
    """Grants a view when most have halted."""

    def _all_at(self, members: Sequence[Member], *stages: Stage) -> bool:
        if Stage.HALTED not in stages:
            return super()._all_at(members, *stages)
        return sum(super(Majority, self)._all_at((m,), *stages) for m in members) * 2 > len(members)


class LetsTheOldBackIn(FleetCoordinator):
    """A member comes back in the life in which it was removed."""

    def _joiners(self) -> tuple[Member, ...]:
        return tuple(m for m in self._peers.connected_members() if m not in self._hard.view.members)


class ForgetsTheOldView(FleetCoordinator):
    """Goes on from a view that not all use yet."""

    def _base_view(self) -> View:
        return self._hard.view


class HoldsNobody(FleetCoordinator):
    """Switches without knowing what was begun."""

    def _holding(self) -> None:
        if not self._abandon_if_failed():
            first = verdicts.first_of(self._peers.statuses_of(self._hard.view.members))
            self._grant(replace(self._next, first=first), before=self._hard.view)


class RecoversBlindly(FleetCoordinator):
    """A new coordinator goes on without asking where the peers stand."""

    def _recovering(self) -> None:
        self._enter(Phase.STEADY)


class SaysNothingTwice(FleetPeer):
    """Says nothing again, not even on a new connection."""

    def __init__(self, place: Place) -> None:
        super().__init__(place, resend_ticks=10**9)

    def connected(self) -> None:
        pass


class ReturnsAlone(SimPeer):
    """Returns when it has the whole result itself."""

    def is_over(self, op: SimOp, done: RingBarrier) -> bool:
        return op.plan is not None and op.plan.done


class EndsWithoutItsGroup(SimPeer):
    """Says in its ring that it has the whole, whatever the member's other ranks have."""

    def whole_group_has(self, op: SimOp) -> bool:
        return True


class SwitchesUnfinished(SimPeer):
    """Uses the next ring while operations are under way in the old one."""

    def _drained(self, first: Counts) -> bool:
        return True


class SwitchesAnyhow(SimPeer):
    """Obeys a switch to before something that is whole here."""

    def _switch(self, effect: Switch) -> None:
        first = dict(effect.first)
        for op in self.ops.values():
            if op.op.number >= first.get(op.op.tag, 0):
                op.attempt, op.plan, op.values = 0, None, {}
        self.switching, self.holding = effect, False
        self.go_on_switching()


class LeavesOutWhatWaits(SimPeer):
    """Says nothing of operations that are on no ring."""

    def _halt(self, effect: Halt) -> None:
        waiting = {op: state for op, state in self.ops.items() if not state.attempt}
        for op in waiting:
            del self.ops[op]
        super()._halt(effect)
        self.ops |= waiting


class TriesAlone(SimPeer):
    """Tries what others were told is undone, because it had not begun it then."""

    def open(self, tag: int) -> None:
        self.undone.pop(OpId(tag, self.counts[tag]), None)
        super().open(tag)


class SeemsToHaveReturned(SimPeer):
    """Says no more of what ended undone."""

    def ended_undone(self) -> list[OpId]:
        return []


class LetsThemIntoTheMiddle(SimPeer):
    """Newcomers begin with whatever nobody has begun."""

    def _has_rounds(self) -> bool:
        return False


Decide = Callable[[OpId, int, Sequence[PeerStatus]], Decision | None]
right: Decide = verdicts._decide


def any_whole(op: OpId, lane: int, reports: Sequence[PeerStatus]) -> Decision | None:
    states = [verdicts._state(op, report) for report in reports]
    whole = any(state is not None and state.whole for state in states)
    return Decision(op, lane, Verdict.DONE) if whole else right(op, lane, reports)


def never_done(op: OpId, lane: int, reports: Sequence[PeerStatus]) -> Decision | None:
    return None


def with_holes(op: OpId, lane: int, reports: Sequence[PeerStatus]) -> Decision | None:
    states = [verdicts._state(op, report) for report in reports]
    if all(state is not None and state.held for state in states):
        return right(op, lane, reports) or Decision(op, lane, Verdict.DONE)
    return right(op, lane, reports)


VARIANTS: dict[str, dict[str, Any]] = {
    "majority": {"make_coordinator": Majority},
    "old life let back in": {
        "make_coordinator": LetsTheOldBackIn,
        "often": {"members": 2, "join": 0.06, "isolate": 0.012, "uplink_cut": 0.03},
    },
    "old view forgotten": {"make_coordinator": ForgetsTheOldView},
    "nobody held": {"make_coordinator": HoldsNobody},
    "recovers blindly": {"make_coordinator": RecoversBlindly},
    "says before it stores": {
        "store_first": False,
        "often": {"members": 3, "kill_coordinator": 0.04},
    },
    "peer says it once": {"make_peer": lambda place, **_: SaysNothingTwice(place)},
    "returns alone": {"make_engine": ReturnsAlone},
    "ends without its group": {"make_engine": EndsWithoutItsGroup},
    "switches unfinished": {"make_engine": SwitchesUnfinished},
    "switches anyhow": {
        "make_engine": SwitchesAnyhow,
        "often": {"members": 3, "kill_coordinator": 0.03, "uplink_cut": 0.03, "replay": 0.15}
        | {"join": 0.06, "leave": 0.004, "reorder": 0.06, "kill": 0.001},
    },
    "leaves out what waits": {"make_engine": LeavesOutWhatWaits},
    "tries alone": {"make_engine": TriesAlone},
    "seems to have returned": {"make_engine": SeemsToHaveReturned},
    "let into the middle of a round": {"make_engine": LetsThemIntoTheMiddle, "rounds": True},
    "one whole is enough": {"decide": any_whole},
    "undone though somebody returned": {"decide": never_done},
    "done with holes": {"decide": with_holes},
    "lanes decided apart": {"joint": False},
}


# Schedules that caught the rarest ones when last looked for, tried before all others.
KNOWN = {
    "old life let back in": 158,
    "old view forgotten": 10,
    "says before it stores": 69,
    "ends without its group": 27,
    "switches anyhow": 77,
    "leaves out what waits": 6,
    "tries alone": 17,
    "recovers blindly": 6,
    "one whole is enough": 6,
    "undone though somebody returned": 9,
    "seems to have returned": 99,
    "lanes decided apart": 24,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", VARIANTS)
def test_a_broken_variant_is_caught(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    variant = dict(VARIANTS[name])
    if decide := variant.pop("decide", None):
        monkeypatch.setattr(verdicts, "_decide", decide)
    if "joint" in variant:
        joint = variant.pop("joint")
        monkeypatch.setattr(coordinator, "decide", partial(_decide_apart, joint))
    run = in_rounds if variant.pop("rounds", False) else at_random
    for seed in (KNOWN.get(name, 0), *range(SCHEDULES_MAX)):
        try:
            run(seed, **variant)
        except (AssertionError, ValueError, KeyError, StopIteration) as error:
            print(f"{name}: seed {seed}: {str(error)[:300]}")
            monkeypatch.undo()  # the schedule is one that the right machines stand
            run(seed, **{key: variant[key] for key in variant.keys() & {"often"}})
            return
    pytest.fail(f"{name} was not caught in {SCHEDULES_MAX} schedules")


def _decide_apart(
    apart: bool, reports: Sequence[PeerStatus], width: int, *, joint: bool, trusted: bool
) -> tuple[Decision, ...]:
    return verdicts.decide(reports, width, joint=apart, trusted=trusted)
