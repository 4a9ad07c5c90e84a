"""Peers of a fleet in one process: ends, pauses and second lives that nobody else suffers."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest
import torch
from fleet_samples import SECRET, Coordinator, until

from ftrain.comms.errors import FleetLeftError, FtrainError, UsageError
from ftrain.comms.fleet.collectives import all_reduce, memory
from ftrain.comms.fleet.fleet import Fleet
from ftrain.comms.fleet.protocol.peers import Limits
from ftrain.comms.fleet.protocol.ring.ring import Kind
from ftrain.comms.fleet.ring.arithmetic import Arithmetic, Reduction
from ftrain.comms.fleet.ring.rendezvous import RingSettings
from ftrain.comms.fleet.ring.work import Work
from ftrain.comms.fleet.settings import FleetSettings

TCP = RingSettings(share_memory=False)


@contextmanager
def fleets(
    count: int, ring: RingSettings = TCP, **options
) -> Iterator[tuple[Coordinator, list[Fleet]]]:
    coordinator = Coordinator(members_expected=count, **options)
    settings = FleetSettings(ring=ring)
    made = [
        Fleet(coordinator.address, "run", SECRET, peer, 1, settings=settings)
        for peer in range(count)
    ]
    try:
        for fleet in made:
            fleet.wait_for_view(10)
        yield coordinator, made
    finally:
        for fleet in made:
            fleet.close()
        coordinator.stop()


@pytest.mark.slow
def test_one_that_ends_in_a_sum_has_its_input_back_and_the_others_have_theirs_right() -> None:
    """It must not say that what it began and has no more is over."""
    for attempt in range(4):
        with fleets(3) as (_, made):
            tensors = [torch.ones(3_000_000) for _ in made]
            handles = [all_reduce(f, tensor) for f, tensor in zip(made, tensors, strict=True)]
            time.sleep(0.004 * attempt)
            made[2]._terminate(FleetLeftError("for a test"))  # its link is not closed yet
            for number in range(2):
                handles[number].wait(20)
                assert torch.all(tensors[number] == len(handles[number].members))
            with suppress(FleetLeftError):
                handles[2].wait(20)
                assert torch.all(tensors[2] == 3)
                continue
            assert torch.all(tensors[2] == 1)


@pytest.mark.slow
def test_a_pause_between_two_parts_of_an_operation_is_no_fault() -> None:
    how = Arithmetic(Reduction.SUM, torch.float32)
    tensors = [[torch.ones(8), torch.ones(8)] for _ in range(2)]
    with fleets(2, limits=Limits()) as (_, made):  # the product's, which the pause exceeds
        ops = [fleet.open() for fleet in made]
        for number in range(2):
            for fleet, op, tensor in zip(made, ops, tensors, strict=True):
                data = memory(tensor[number])
                work = Work(Kind.ALL_REDUCE, 8, 4, data, data, how)
                fleet.add(op, lambda _r, _n, work=work: work, last=number == 1)  # type: ignore[misc]
            time.sleep(2)  # a bucket that is long in coming: halting takes about a second
        for op in ops:
            op.handle.wait(5)
            assert op.handle.view == 1
    assert all(torch.all(part == 2) for tensor in tensors for part in tensor)


def test_rounds_over_several_connections() -> None:
    """Operations of a round have numbers of more than 32 bits."""
    with fleets(2, RingSettings(share_memory=False, connections=2)) as (_, made):
        for fleet in made:
            fleet.begin_round()
        for handle in [all_reduce(fleet, torch.ones(8)) for fleet in made]:
            handle.wait(5)
            assert handle.view == 1


def test_one_whose_place_is_taken_is_told_for_good() -> None:
    with fleets(2) as (coordinator, made):
        settings = FleetSettings(ring=TCP)
        second = Fleet(coordinator.address, "run", SECRET, 1, 2, settings=settings)
        try:
            second.wait_for_view(10)
            until(lambda: made[1]._error is not None, "the end of the first")
            with pytest.raises(UsageError, match=r"fleet\.group"):
                made[1].raise_if_over()
            view = second.view
            time.sleep(0.3)
            assert second.view == view, "the first one goes on asking"
        finally:
            second.close()


@pytest.mark.slow
def test_a_link_that_fails_ends_what_waits_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(*_: Any) -> None:
        raise RuntimeError("can't start new thread")

    with fleets(2) as (coordinator, made):
        monkeypatch.setattr(made[0], "_spawn", fails)
        coordinator.loop.call_soon_threadsafe(coordinator.machine.refuse, 1, 1, "test")
        with pytest.raises(FtrainError, match="can't start new thread"):
            all_reduce(made[0], torch.ones(8)).wait(10)


def test_who_means_something_else_is_not_let_in_and_disturbs_nobody() -> None:
    coordinator = Coordinator(members_expected=2)

    def member(peer: int, passes: int) -> Fleet:
        terms = (("accumulate", str(passes)), ("total_steps", "9"))
        return Fleet(coordinator.address, "run", SECRET, peer, 1, terms=terms)

    made = [member(0, 1), member(1, 1)]
    stranger = None
    try:
        view = max(fleet.wait_for_view(10) for fleet in made)
        stranger = member(2, 3)
        with pytest.raises(UsageError, match="accumulate is 3 in replica group 2, but"):
            stranger.wait_for_view(10)
        for handle in [all_reduce(fleet, torch.ones(8)) for fleet in made]:
            handle.wait(5)
            assert handle.view == view
    finally:
        for fleet in (*made, *([stranger] if stranger is not None else [])):
            fleet.close()
        coordinator.stop()


@pytest.mark.slow
@pytest.mark.waits
def test_another_launch_can_take_no_place_of_who_lives() -> None:
    coordinator = Coordinator()
    first = Fleet(coordinator.address, "run", SECRET, 0, 1, launch="a")
    second = third = None
    try:
        first.wait_for_view(10)
        second = Fleet(coordinator.address, "run", SECRET, 0, 2, launch="b")
        with pytest.raises(UsageError, match=r"fleet\.group"):
            second.wait_for_view(10)
        all_reduce(first, torch.ones(8)).wait(5)
        third = Fleet(coordinator.address, "run", SECRET, 0, 3, launch="b")
        time.sleep(0.3)
        first.close()
        third.wait_for_view(10)
    finally:
        for fleet in (first, second, third):
            if fleet is not None:
                fleet.close()
        coordinator.stop()


@pytest.mark.parametrize("late", [False, True])
def test_work_that_fails_ends_nobody_else(late: bool) -> None:
    """Also where it is begun anew, by no thread of its caller's."""

    def fails(_rank: int, ranks: int) -> Work:
        if not late or ranks == 2:
            raise RuntimeError("no memory")
        data = memory(torch.ones(8))
        return Work(Kind.ALL_REDUCE, 8, 4, data, data, Arithmetic(Reduction.SUM, torch.float32))

    with fleets(3) as (_, made):
        handles = [made[0].begin(fails), all_reduce(made[1], torch.ones(8))]
        made[2].close()  # in the middle of it
        with pytest.raises(FleetLeftError, match="no memory"):
            handles[0].wait(10)
        handles[1].wait(10)
        assert handles[1].members == (1,)


def test_all_know_alike_who_is_lost() -> None:
    """Also who comes to an operation when a newcomer has been lost already."""
    with fleets(2) as (coordinator, made):
        for handle in [all_reduce(fleet, torch.ones(8)) for fleet in made]:
            handle.wait(5)
        settings = FleetSettings(ring=TCP)
        newcomers = [
            Fleet(coordinator.address, "run", SECRET, peer, 1, settings=settings) for peer in (3, 4)
        ]
        made += newcomers
        until(lambda: all(set(f.members) == {0, 1, 3, 4} for f in made), "both newcomers")
        ops = [made[0].open(), newcomers[1].open()]
        newcomers[0].close()
        time.sleep(0.2)
        ops.append(made[1].open())  # waits for what follows from that
        nothing = memory(torch.ones(8))
        how = Arithmetic(Reduction.SUM, torch.float32)
        for fleet, op in zip((made[0], newcomers[1], made[1]), ops, strict=True):
            fleet.add(
                op, lambda _r, _n: Work(Kind.ALL_REDUCE, 8, 4, nothing, nothing, how), last=True
            )
        for op in ops:
            op.handle.wait(10)
            assert op.handle.lost == {3}
        assert made[0].stayed(1, 1)
        assert not made[0].stayed(3, 1)
