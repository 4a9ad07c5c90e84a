"""What may happen to the simulated fleet, as data that can be shrunk.

A torn write is a crash before the write: a store keeps the state before until the next one is whole
(test_file_store.py).  Delays and late replays are the network's, in fleet_world.py.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from fleet_engine import TAGS, SimPeer
from fleet_options import Options

if TYPE_CHECKING:
    from fleet_world import World


class Fault(NamedTuple):
    """One of a schedule."""

    tick: int
    kind: str
    seed: int  # of whom it hits, and for how long


def draw_faults(seed: int, options: Options) -> list[Fault]:
    rng = random.Random(f"faults {seed}")
    return [
        Fault(tick, kind, rng.randrange(10**6))
        for tick in range(options.ticks)
        for kind in KINDS
        if rng.random() < getattr(options, kind)
    ]


def commit(world: World, fault: Fault) -> bool:
    """Whether there was something for it to hit."""
    rng = random.Random(fault.seed)
    living = [peer for peer in world._living() if peer.peer % world.options.width == 0]
    rng.shuffle(living)
    needs, strike = KINDS[fault.kind]
    return len(living) >= needs and strike(world, rng, living) is not False


def kill(world: World, rng: random.Random, living: list[SimPeer]) -> None:
    for peer in living[: 1 + (rng.random() < 0.3)]:
        world.kill(peer)


def stop(world: World, rng: random.Random, living: list[SimPeer]) -> None:
    living[0].stopped_until = world.now + rng.choice((5, 20, 100))


def isolate(world: World, rng: random.Random, living: list[SimPeer]) -> None:
    world.isolated[rng.randrange(world.options.members)] = world.now + rng.choice((10, 60, 150))


def unreachable(world: World, rng: random.Random, living: list[SimPeer]) -> None:
    one, other = sorted(peer.peer for peer in living[:2])
    world.apart[one, other] = world.now + rng.choice((20, 150))


def cut(world: World, rng: random.Random, living: list[SimPeer]) -> bool:
    ring = living[0].ring
    if ring is None or ring.broken or len(ring.ring) == 1:
        return False
    ring.broken = True
    living[0].machine.lost(ring.view, ring.left, "connection reset")
    return True


def kill_coordinator(world: World, rng: random.Random, living: list[SimPeer]) -> bool:
    """At once, or around its next write."""
    if world.coordinator is None:
        return False
    world._crash = rng.choice(("before", "after"))
    if rng.random() < 0.4:
        world._coordinator_dies()
    return True


def uplink_cut(world: World, rng: random.Random, living: list[SimPeer]) -> None:
    world._close(world.uplinks[living[0].peer])


def slow_disk(world: World, rng: random.Random, living: list[SimPeer]) -> None:
    world.disk_busy_until = world.now + rng.choice((10, 40, 100))


def clock_jump(world: World, rng: random.Random, living: list[SimPeer]) -> None:
    """For one machine much time passes at once."""
    machine = rng.choice((world.coordinator, None)) or living[0].machine
    for _ in range(rng.choice((5, 20, 100))):
        machine.tick()


def reorder(world: World, rng: random.Random, living: list[SimPeer]) -> bool:
    if world.coordinator is not None:
        world.coordinator.reorder(rng.sample(range(world.options.members), world.options.members))
    return world.coordinator is not None


def join(world: World, rng: random.Random, living: list[SimPeer]) -> bool:
    absent = [member for member in range(world.options.members + 1) if not world._here(member)]
    if absent:
        world._begin_member(rng.choice(absent))
    return bool(absent)


def leave(world: World, rng: random.Random, living: list[SimPeer]) -> None:
    ranks = [world.peers[number] for number in world._of(world.member_of(living[0].peer))]
    end = {tag: max(rank.counts[tag] for rank in ranks) for tag in TAGS}
    for rank in ranks:
        rank.leaves_at = rank.leaves_at or dict(end)


# By the name of its chance in Options: how many members have to live, and what is done.
KINDS: dict[str, tuple[int, Callable[..., bool | None]]] = {
    strike.__name__: (needs, strike)
    for needs, strikes in (
        (0, (isolate, kill_coordinator, slow_disk, reorder, join)),
        (1, (kill, stop, cut, uplink_cut, clock_jump)),
        (2, (unreachable, leave)),
    )
    for strike in strikes
}
