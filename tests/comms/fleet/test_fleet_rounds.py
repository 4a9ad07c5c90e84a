"""Newcomers come in with a round, and not between its operations: real processes."""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import torch
from fleet_samples import PATIENT, SECRET, Coordinator, until
from shared_state_samples import StatePeer, processes, sync_all

from ftrain.comms.fleet.collectives import all_reduce, memory
from ftrain.comms.fleet.fleet import Fleet
from ftrain.comms.fleet.operations import Operations, is_before
from ftrain.comms.fleet.protocol.messages import TAGS_MAX
from ftrain.comms.fleet.protocol.ring.ring import Kind
from ftrain.comms.fleet.protocol.rounds import ROUND
from ftrain.comms.fleet.ring.arithmetic import Arithmetic, Reduction
from ftrain.comms.fleet.ring.work import Work


def sum_all(peers: Sequence[StatePeer]) -> list[dict[str, Any]]:
    for peer in peers:
        peer.tell("sum")
    return [peer.answer() for peer in peers]


def test_who_comes_between_synchronise_and_all_reduce_waits_for_the_next_round() -> None:
    with processes([0, 1]) as (coordinator, peers):
        for peer in peers:
            peer.do("fill", mib=1, seed=1)
        sync_all(peers, revision=1)
        late = StatePeer(coordinator.address, 2)
        peers.append(late)
        until(lambda: coordinator.machine.hard.view.numbers == (0, 1, 2), "its coming")
        late.answer()
        late.do("fill", mib=1, seed=2)
        late.tell("sync", revision=0)  # before the others are through with their round
        assert [one["members"] for one in sum_all(peers[:2])] == [[0, 1]] * 2
        first = sync_all(peers[:2], revision=2)
        assert late.answer()["digest"] == first[0]["digest"]
        assert first[0]["members"] == [0, 1, 2]
        assert [one["sum"] for one in sum_all(peers)] == [7.0] * 3
        sync_all(peers, revision=3)
        peers.pop(1).end()  # who is lost in a round is not waited for
        assert [one["members"] for one in sum_all(peers)] == [[0, 2]] * 2


def test_who_comes_does_not_interrupt_an_operation_however_long_it_takes() -> None:
    coordinator = Coordinator(members_expected=2)
    made = [Fleet(coordinator.address, "run", SECRET, peer, 1) for peer in range(2)]
    try:
        for fleet in made:
            fleet.wait_for_view(10)
        ops = [fleet.open() for fleet in made]
        made.append(Fleet(coordinator.address, "run", SECRET, 2, 1))
        made[2].wait_for_view(10)
        # Only now, because the same limit applies to connecting the rings.
        coordinator.machine._limits = replace(PATIENT, change_ticks=5)
        late = all_reduce(made[2], torch.ones(8))
        time.sleep(1)  # the long step: four times what a change may take that waits for nobody
        for fleet, op in zip(made, ops, strict=False):
            data = memory(torch.ones(8))
            how = Arithmetic(Reduction.SUM, torch.float32)
            work = Work(Kind.ALL_REDUCE, 8, 4, data, data, how)
            fleet.add(op, lambda rank, ranks, work=work: work, last=True)  # type: ignore[misc]
        for op in ops:
            op.handle.wait(10)
            assert (op.handle.members, op.handle.view) == ((0, 1), 1)
        handles = [all_reduce(fleet, torch.ones(8)) for fleet in made[:2]]
        for handle in (late, *handles):
            handle.wait(10)
            assert handle.members == (0, 1, 2)
    finally:
        for fleet in made:
            fleet.close()
        coordinator.stop()


def test_a_tag_that_nobody_has_used_begins_with_the_round() -> None:
    operations = Operations()
    operations.open(0, retry=True)
    operations.begin_round()
    assert operations.open(5, retry=True).op.number == ROUND
    first = operations.started(waiting=False, leaving=False)
    assert dict(first) == dict.fromkeys((0, 5, TAGS_MAX - 1), 2 * ROUND)
    assert is_before(operations.open(9, retry=True).op, first)
    late = Operations()
    late.begin_at(first)
    for one in (operations, late):
        one.begin_round()
        assert one.open(9, retry=True).op.number == one.open(7, retry=True).op.number == 2 * ROUND


def test_a_round_that_has_begun_comes_to_its_end_with_too_few_members() -> None:
    """Else who is missing would wait for the next round, and that one for who is missing."""
    coordinator = Coordinator(members_expected=2, members_min=2)
    made = [Fleet(coordinator.address, "run", SECRET, peer, 1) for peer in range(2)]
    try:
        for fleet in made:
            fleet.wait_for_view(10)
            fleet.begin_round()
        for handle in [all_reduce(fleet, torch.ones(8)) for fleet in made]:
            handle.wait(10)
        made.pop().close()
        last = all_reduce(made[0], torch.ones(8))
        last.wait(10)
        assert last.members == (0,)
        made.append(Fleet(coordinator.address, "run", SECRET, 1, 2))
        made[0].begin_round()
        made[1].wait_for_view(10)
        made[1].begin_round()
        with ThreadPoolExecutor(2) as pool:  # one waits for the other before it begins
            for handle in pool.map(lambda fleet: all_reduce(fleet, torch.ones(8)), made):
                handle.wait(10)
                assert handle.members == (0, 1)
    finally:
        for fleet in made:
            fleet.close()
        coordinator.stop()
