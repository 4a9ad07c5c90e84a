"""Who takes which seat."""

from __future__ import annotations

import itertools

import pytest
from coordinated_job import LEASE, STOPPED, Job

from ftrain.comms.protocol.messages import Held, NodeReport, VersionId
from ftrain.recovery.protocol.membership.node import NodeMember
from ftrain.recovery.protocol.membership.node_ranks import (
    NOBODY,
    assign_node_ranks,
    describe_changes,
    node_ranks_of_survivors,
    vacant_node_ranks,
)


@pytest.mark.parametrize(
    ("last", "present", "expected", "taken"),
    [
        ((), {0, 1, 2}, (), (0, 1)),  # at first the lowest numbers
        ((), {1, 2}, (), (2, 1)),  # ... each in its own seat
        ((), {1, 2}, {0}, (NOBODY, 1)),  # ... also when it comes a little later
        ((0, 1), {0, 2, 3}, (), (0, 2)),
        ((0, 2), {0, 1, 2, 3}, (), (0, 2)),  # who comes back waits as a spare
        ((0, 2), {0, 1, 3}, (), (0, 1)),  # and takes the next empty seat
        ((0, 2), {0, 1}, {2}, (0, NOBODY)),  # a new coordinator has not heard of all
        ((2, 0), {1, 3}, (), (1, 3)),  # the first seat first
        ((0, 1), {0}, (), (0, NOBODY)),
        ((0, 1), {2}, (), (2, NOBODY)),
    ],
)
def test_seats(
    last: tuple[int, ...], present: set[int], expected: set[int], taken: tuple[int, ...]
) -> None:
    assert assign_node_ranks(last, 2, present, expected) == taken


def test_the_seats_that_nobody_takes() -> None:
    assert vacant_node_ranks((), 2, set()) == (0, 1)
    assert vacant_node_ranks((0, 2), 2, {0, 1}) == ()
    assert vacant_node_ranks((0, 2), 2, {0, 1}, {2}) == (2,)
    assert vacant_node_ranks((2, 0), 2, {1}) == (0,)


def test_nobody_sits_twice_and_who_is_present_never_moves() -> None:
    for last in itertools.permutations(range(4), 2):
        for size in range(5):
            for present in itertools.combinations(range(4), size):
                taken = assign_node_ranks(last, 2, present)
                nodes = [node for node in taken if node != NOBODY]
                assert len(set(nodes)) == len(nodes)
                assert set(nodes) <= set(present)
                assert len(nodes) == min(2, size)
                for before, now in zip(last, taken, strict=True):
                    assert before not in present or now == before


def survivor(node, *snapshots):
    """A node with two ranks.  Each snapshot is a generation and a rank."""
    held = tuple(Held(VersionId(epoch, 5), rank, "", (), True, -1) for epoch, rank in snapshots)
    return NodeReport(node, 1, 0, 0, STOPPED, 2, "h", "h:1", held)


@pytest.mark.parametrize(
    ("reports", "owners"),
    [
        ([survivor(0), survivor(1, (1, 2), (1, 3)), survivor(2, (1, 4))], ()),
        ([survivor(1, (1, 2)), survivor(3, (2, 2), (2, 3))], (0, 3, 2)),
        ([survivor(1, (3, 4)), survivor(2, (3, 0))], (2, 0, 1)),
        ([survivor(3, (1, 6))], ()),
    ],
    ids=["unchanged", "a spare has newer snapshots", "all have moved", "a larger job"],
)
def test_survivors_have_the_seats_of_their_newest_snapshots(reports, owners):
    assert node_ranks_of_survivors(reports, 3) == owners


@pytest.mark.parametrize("reports", [True, False])
def test_a_launch_in_place_of_node_0_waits_for_a_spare_that_may_have_had_ranks(reports):
    job = Job(spares=1)
    job.say(1, epoch=1, state=STOPPED)
    for _ in range(LEASE - 1):
        job.say(0, 1)
        job.tick()
    assert not job.effects
    if reports:
        job.say(2, epoch=1, state=STOPPED, held=(Held(VersionId(1, 5), 1, "", (), True, -1),))
    else:
        job.tick(2)
    (form,) = job.effects
    assert [place.node for place in form.places] == ([0, 2] if reports else [0, 1])


def test_changes_in_words() -> None:
    assert describe_changes((), (0, 1)) == ""
    assert describe_changes((), (0, 2)) == "node 2 takes the place of node 1"
    assert describe_changes((0, 2), (1, 3)) == (
        "node 1 takes the place of node 0, node 3 takes the place of node 2"
    )


def test_an_idle_spare_reports_the_generation_that_it_has_seen():
    job = Job(spares=1)
    job.say(0, 1, 2)
    generation = job.run()
    job.say(2)
    job.tick()
    spare = NodeMember(node=2, incarnation=1, local_world=1, host="h2")
    spare.receive(job.directives[2])
    assert spare.report.epoch == generation
