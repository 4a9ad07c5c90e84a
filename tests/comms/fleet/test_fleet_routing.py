"""Dead links in the simulated fleet, and the search for a ring order that avoids them."""

import random
from dataclasses import replace
from itertools import combinations, permutations

import pytest
from fleet_options import Options
from fleet_world import LIMITS, World, WrongError

from ftrain.comms.fleet.protocol.coordinator import Phase
from ftrain.comms.fleet.protocol.link_faults import SilentLinks
from ftrain.comms.fleet.protocol.messages import Stage
from ftrain.comms.fleet.protocol.peers import Peers
from ftrain.comms.fleet.protocol.routing import RingRouter, ring_avoiding

QUIET = Options(ticks=0, replay=0.02)
FOR_EVER = 10**9


def pairs_of(ring):
    return {frozenset((ring[n - 1], ring[n])) for n in range(len(ring))}


def test_an_order_is_found_exactly_if_trying_all_finds_one():
    rng, found = random.Random(0), 0
    for _ in range(400):
        order = tuple(rng.sample(range(20), rng.randint(2, 7)))
        share = rng.random() * 0.7
        dead = frozenset(frozenset(p) for p in combinations(order, 2) if rng.random() < share)
        exists = any(not pairs_of((order[0], *rest)) & dead for rest in permutations(order[1:]))
        ring = ring_avoiding(order, dead)
        assert (ring is not None) == exists
        if exists:
            assert sorted(ring) == sorted(order)
            assert not pairs_of(ring) & dead
            found += ring != order
    assert 50 < found < 350


@pytest.mark.parametrize("at", [0, 1, 500, 998, 999])
def test_a_detour_keeps_the_other_neighbours_of_a_large_ring(at):
    order = tuple(range(1000))
    ring = ring_avoiding(order, frozenset([frozenset((order[at - 1], at))]))
    assert len(pairs_of(ring) - pairs_of(order)) <= 3
    halves = frozenset(frozenset((a, b)) for a in range(15) for b in range(15, 30))
    assert ring_avoiding(order[:30], halves) is None


def started(seed, members, **options):
    world = World(seed, replace(QUIET, members=members, **options))
    until(world, lambda: all(peer.returned for peer in world.peers.values()))
    ticks(world, world.rng.randrange(40))
    return world


def ticks(world, count):
    for _ in range(count):
        world._tick()


def until(world, condition, ticks_max=3000):
    began = world.now
    while not condition():
        world._tick()
        world.check(world.now - began < ticks_max, "it did not happen")


def progress(world):
    """Until every living peer has finished some more operations."""
    goals = {peer: len(peer.returned) + 6 for peer in world._living()}
    until(world, lambda: all(len(p.returned) >= n for p, n in goals.items() if p.alive))


def part(world, one, other, until_tick=FOR_EVER):
    width = world.options.width
    lane = world.rng.randrange(width)
    world.apart[min(one, other) * width + lane, max(one, other) * width + lane] = until_tick


def ring(world):
    return world.disk.view.numbers


def verdicts(world):
    found = [notice.data for notice in world.notices if notice.kind == "verdict"]
    return [(tuple(data["links"][0]), data["action"]) for data in found]


def halts(world):
    return sum(view.halted for view in world.views.values())


def dead_link_is_avoided_until_it_is_back(seed):
    rng = random.Random(seed)
    members = rng.randint(4, 6)
    world = started(seed, members, width=rng.choice((1, 1, 2)), rounds=rng.random() < 0.5)
    home, sender = ring(world), rng.randrange(members)
    link = sender, (sender + 1) % members
    part(world, *link)
    ticks(world, 400)  # it is retried meanwhile
    progress(world)
    world.check(all(peer.alive for peer in world.all_peers), "a member was evicted")
    world.check(frozenset(link) not in pairs_of(ring(world)), "the link is in use")
    world.check(halts(world) == 1, f"{halts(world)} halts")
    world.check(verdicts(world) == [(link, "reroute")], f"verdicts {verdicts(world)}")
    world.check(world.disk.number < 12, "the retries do not back off")
    world.apart.clear()
    until(world, lambda: world.notices[-1].text.endswith(f"{sender} to {link[1]} works again"))
    progress(world)
    assert (ring(world), halts(world)) == (home, 1)


def lost_member_does_not_bring_the_dead_link_back(seed):
    world = started(seed, 5)
    part(world, 1, 2)
    until(world, lambda: halts(world))
    progress(world)
    order = ring(world)
    between = next(m for n, m in enumerate(order) if {order[n - 1], order[(n + 1) % 5]} == {1, 2})
    world.kill(world.peers[between])
    progress(world)
    world.check((len(ring(world)), halts(world)) == (4, 2), f"{ring(world)}, {halts(world)} halts")


def host_that_is_cut_off_is_no_dead_link(seed):
    world = started(seed, 4)
    world.isolated[seed % 4] = FOR_EVER
    until(world, lambda: len(ring(world)) == 3)
    world.check(not verdicts(world), f"verdicts {verdicts(world)}")


SCENARIOS = (
    dead_link_is_avoided_until_it_is_back,
    lost_member_does_not_bring_the_dead_link_back,
    host_that_is_cut_off_is_no_dead_link,
)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("seeds", [3, pytest.param(100, marks=pytest.mark.soak)])
def test_scenario(scenario, seeds):
    for seed in range(seeds):
        scenario(seed)


@pytest.mark.parametrize(
    ("owner", "name", "broken"),
    [
        (RingRouter, "detour", lambda self, members: None),
        (RingRouter, "wanted", lambda self, members: tuple(members)),
        (RingRouter, "repair", lambda self, ring: self.detour(ring) if self._recent else ring),
        (Peers, "is_responsive", lambda self, peer, since_ping: True),
        (SilentLinks, "tick", lambda self, members: None),
    ],
    ids=["no detour", "no retry", "forgets dead links", "blames links for hosts", "ignores TCP"],
)
@pytest.mark.slow
def test_a_broken_variant_is_caught(monkeypatch, owner, name, broken):
    monkeypatch.setattr(owner, name, broken)
    with pytest.raises(WrongError):
        [scenario(seed) for seed in range(5) for scenario in SCENARIOS]


@pytest.mark.parametrize("members", [2, 3])
def test_without_an_order_the_later_member_is_evicted(members):
    world = started(members, members)
    part(world, 0, 1)
    until(world, lambda: not world.peers[1].alive)
    progress(world)
    assert world.peers[1].left.startswith("it can't connect with replica group 0")
    assert len(ring(world)) == members - 1
    assert [action for _, action in verdicts(world)] == ["report"]


@pytest.mark.slow
@pytest.mark.parametrize(("members", "alone"), [(4, 0), (5, 2), (9, 0)])
def test_a_member_that_reaches_nobody_is_the_only_one_evicted(members, alone):
    world = started(members, members)
    for other in {*range(members)} - {alone}:
        part(world, alone, other)
    progress(world)
    assert {*ring(world)} == {*range(members)} - {alone}
    assert halts(world) <= 5


def test_a_detour_that_meets_another_dead_link_is_changed_again():
    world = started(0, 6)
    part(world, 2, 3)
    first = ring_avoiding(ring(world), frozenset([frozenset((2, 3))]))
    part(world, *min(map(sorted, pairs_of(first) - pairs_of(ring(world)))))
    progress(world)
    assert (len(ring(world)), halts(world)) == (6, 2)


def test_a_dead_link_is_reported_although_a_bystander_complains_first(monkeypatch):
    """Group 2 gives up on group 1 and closes its connection to group 3, whose report is faster."""
    monkeypatch.setattr(SilentLinks, "tick", lambda self, members: None)
    world = started(0, 4)
    bystander = world.peers[3].machine

    def reported():
        if bystander.status.stage is Stage.BUILT:
            bystander.lost(bystander.status.number, 2, "it closed the connection")
        return verdicts(world)

    part(world, 1, 2)
    until(world, reported, 500)
    assert verdicts(world) == [((1, 2), "reroute")]


def test_a_link_is_retried_again_after_a_retry_that_timed_out(monkeypatch):
    world = started(0, 4)
    home = ring(world)
    part(world, 1, 2)
    until(world, lambda: world.coordinator.phase is Phase.PREPARING)
    with monkeypatch.context() as patch:
        patch.setattr(world, "_build", lambda peer, ring: None)
        until(world, lambda: world.coordinator.phase is Phase.STEADY)
    world.apart.clear()
    until(world, lambda: world.notices[-1].text.endswith("1 to 2 works again"), 500)
    assert ring(world) == home


def test_a_fleet_starts_and_a_member_joins_despite_dead_links():
    world = World(0, QUIET)
    part(world, 0, 1)
    progress(world)
    part(world, 3, 4)
    world._begin_member(4)
    progress(world)
    assert all(peer.alive for peer in world.all_peers)
    assert (len(ring(world)), halts(world)) == (5, 0)


def test_a_member_can_leave_although_the_others_then_have_no_ring():
    world = started(0, 4)
    part(world, 0, 2)
    world.peers[1].leaves_at = dict(world.peers[1].counts)
    until(world, lambda: len(ring(world)) == 2)
    progress(world)
    assert ring(world) == (0, 3)


def test_a_short_outage_changes_nothing():
    for seed in range(5):
        world = started(seed, 4)
        part(world, 0, 1, world.now + LIMITS.silence_ticks)
        ticks(world, 100)
        assert len(world.views) == 1


def test_a_member_that_cannot_build_its_ring_twice_is_evicted():
    world = started(0, 4)
    peer = world.peers[2]
    world.coordinator._halt("a test")
    while peer.alive:
        world._tick()
        if peer.beside is not None:
            peer.machine.lost(peer.beside.view, 2, "no memory", reached=False)
            peer.beside = None
        assert world.now < 1000
    assert ring(world) == (0, 1, 3)
    assert not verdicts(world)


@pytest.mark.parametrize(
    "seeds", [pytest.param(6, marks=pytest.mark.slow), pytest.param(300, marks=pytest.mark.soak)]
)
def test_other_faults_beside_a_link_that_stays_dead(seeds):
    """The simulation checks every result, and that all members make progress in the end."""

    class StaysDead(dict):
        def clear(self):
            super().clear()
            self.update(dead)

        def __setitem__(self, link, until_tick):
            super().__setitem__(link, dead.get(link, until_tick))

    for seed in range(seeds):
        rng = random.Random(seed)
        members = rng.randint(5, 6)
        options = replace(Options.drawn(rng), members=members, rounds=rng.random() < 0.3)
        world, sender = World(seed, options), rng.randrange(members - 1)
        dead = {(sender * options.width, (sender + 1) * options.width): FOR_EVER}
        world.apart = StaysDead(dead)
        world.run()
