"""Collectives of tensors as a fleet's user calls them: results, memory, a loss in the middle."""

from __future__ import annotations

import gc
import tracemalloc
import weakref
from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest
import torch
from fleet_samples import until
from shared_state_samples import fleets

from ftrain.comms.errors import FleetChangedError, UsageError
from ftrain.comms.fleet.collectives import all_gather, all_reduce, broadcast, reduce_scatter
from ftrain.comms.fleet.fleet import Fleet
from ftrain.comms.fleet.operations import BufferPool, FleetHandle
from ftrain.comms.fleet.ring.rendezvous import RingSettings

SLOW = RingSettings(chunk_bytes=64)  # an operation takes seconds: there is a middle to be lost in
LONG = 150_000
Begin = Callable[[Fleet, torch.Tensor], FleetHandle]


def brought(count: int, members: int = 3) -> list[torch.Tensor]:
    return [torch.full((count,), 10.0**member) for member in range(members)]


def wait(handles: Sequence[FleetHandle]) -> None:
    for handle in handles:
        handle.wait(30)


def test_scattered_gathered_and_broadcast() -> None:
    with fleets(3) as made:
        whole = [torch.arange(10.0) * one for one in brought(10)]
        parts = [torch.empty(count) for count in (4, 3, 3)]
        wait(list(map(reduce_scatter, made, whole, parts, strict=False)))
        assert torch.equal(torch.cat(parts), torch.arange(10.0) * 111)
        wait(list(map(all_gather, made, parts, whole, strict=False)))
        assert all(torch.equal(one, torch.arange(10.0) * 111) for one in whole)
        tensors = brought(10)
        wait(list(map(broadcast, made, tensors, [1] * 3, strict=False)))
        assert all(one.tolist() == [10.0] * 10 for one in tensors)


def lose_the_last(made: Sequence[Fleet], begin: Begin) -> list[tuple[FleetHandle, torch.Tensor]]:
    """Once a result has begun to overwrite the first one's tensor; what the others have."""
    tensors = brought(LONG)
    handles = list(map(begin, made, tensors, strict=False))
    until(lambda: tensors[0][0] != 1, "the first chunk")
    made[2].close()
    return list(zip(handles, tensors, strict=True))[:2]


@pytest.mark.slow
def test_a_result_that_is_asked_into_its_own_input_is_right_after_a_loss() -> None:
    with fleets(3, SLOW) as made:
        for handle, tensor in lose_the_last(made, lambda f, t: all_reduce(f, t, out=t.view(-1))):
            handle.wait(120)
            assert (handle.members, tensor.unique().tolist()) == ((0, 1), [11.0])


def test_a_broadcast_whose_root_is_lost_leaves_what_was_there() -> None:
    with fleets(3, SLOW) as made:
        rest = lose_the_last(made, lambda fleet, tensor: broadcast(fleet, tensor, 2))
        for (handle, tensor), before in zip(rest, brought(LONG, 2), strict=True):
            with pytest.raises(FleetChangedError):
                handle.wait(30)
            assert torch.equal(tensor, before)


def test_what_cannot_be_restored_is_not_tried_again() -> None:
    with fleets(3, SLOW) as made:
        for handle, _ in lose_the_last(made, lambda f, t: all_reduce(f, t, restore=False)):
            with pytest.raises(FleetChangedError):
                handle.wait(30)


@pytest.mark.parametrize("shares", [True, False])
def test_a_ring_that_broke_is_freed_without_the_collector(shares: bool) -> None:
    """With torch imported full collections are rare, and many scripts switch them off."""
    with fleets(3, replace(SLOW, share_memory=shares)) as made:
        rings = [weakref.ref(fleet._ring) for fleet in made[:2]]
        gc.disable()
        try:
            lose_the_last(made, lambda f, t: all_reduce(f, t, retry=False))
            until(lambda: not any(ring() for ring in rings), "the end of the rings", 5)
        finally:
            gc.enable()


def test_a_result_does_not_fit_into_a_part_of_its_input() -> None:
    tensor = torch.zeros(8)
    with fleets(1) as (fleet,):
        for collective in (all_reduce, reduce_scatter, all_gather):
            with pytest.raises(UsageError, match="overlaps the input"):
                collective(fleet, tensor[:4], out=tensor[3:7])
            with pytest.raises(UsageError, match=r"has to be torch\.float32"):
                collective(fleet, tensor, out=tensor.int())
            collective(fleet, tensor[:4], out=tensor[4:]).wait(30)


@pytest.mark.slow
@pytest.mark.parametrize("priority", [0, 1])
def test_what_is_urgent_overtakes(priority: int) -> None:
    with fleets(2, SLOW) as made:
        tensors = brought(LONG, 2)
        long = list(map(all_reduce, made, tensors, strict=False))
        wait([all_reduce(fleet, torch.ones(8), tag=1, priority=priority) for fleet in made])
        assert (tensors[0][-LONG // 10] == 1) == bool(priority)
        wait(long)


@pytest.mark.slow
@pytest.mark.parametrize("shares", [True, False])
def test_only_the_first_sum_in_place_takes_memory(shares: bool) -> None:
    tensors = brought(4 << 20, 2)
    settings = RingSettings(share_memory=shares)

    def peak_bytes(begin: Begin) -> int:
        """For each member, beside the lanes' chunks; torch's own memory is not traced."""
        tracemalloc.start()
        try:
            wait(list(map(begin, made, tensors, strict=False)))
            return tracemalloc.get_traced_memory()[1] // len(made)
        finally:
            tracemalloc.stop()

    with fleets(2, settings) as made:
        tls_buffers = 0 if shares else 2 * settings.chunk_bytes  # of ciphertext, in and out
        little = settings.chunk_bytes // 4 + tls_buffers
        assert peak_bytes(lambda f, t: all_reduce(f, t, out=torch.empty_like(t))) < little
        assert peak_bytes(lambda f, t: all_reduce(f, t, restore=False)) < little
        assert 0 <= peak_bytes(all_reduce) - tensors[0].nbytes < little
        assert peak_bytes(all_reduce) < little


def test_the_pool_follows_what_is_asked_of_it() -> None:
    pool = BufferPool()
    taken = [pool.take(1 << 20) for _ in range(8)]
    large = [weakref.ref(buffer.obj) for buffer in taken]
    while taken:
        pool.give(taken.pop())
    small = pool.take(1 << 18)
    for takes, kept in ((100, True), (1000, False)):
        for _ in range(takes):
            pool.give(small)
            assert pool.take(1 << 18).obj is small.obj
        assert [one() is not None for one in large] == [kept] * 8
