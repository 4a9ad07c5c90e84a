"""What a newcomer to a fleet of replica groups gets from the others, over real sockets."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

import pytest
import torch

from ftrain.checkpoint.tensors import Changes, StateTensor
from ftrain.comms.errors import CorruptionError, FleetLeftError, PeerLostError, StateError
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.protocol.handshake import Identity
from ftrain.runtime.extensions.replicas.healing import Healing
from ftrain.runtime.extensions.replicas.standing import Standing

SECRET = bytes(32)
MIB = 1 << 20
State = tuple[StateTensor, ...]


def access(node: int) -> Access:
    return Access(Identity("run", "rank", node, 1), SECRET)


def state_of(seed: int) -> State:
    """A tensor of each kind: plain, one that lies otherwise, an empty and a frozen one."""
    random = torch.Generator().manual_seed(seed)
    image = torch.rand(64, 16, 32, 32, generator=random).to(memory_format=torch.channels_last)
    frozen = torch.arange(MIB // 4).float()
    return (
        StateTensor.whole("plain", torch.rand(MIB, generator=random), "all"),
        StateTensor.whole("image", image, "all"),
        StateTensor.whole("half", torch.rand(77, 5, generator=random).bfloat16().t(), "all"),
        StateTensor.whole("empty", torch.empty(0, 4), "all"),
        StateTensor.whole("steps", torch.tensor(float(seed)), "all"),
        StateTensor.whole("frozen", frozen, "all", Changes.NEVER),
    )


def equal(one: State, other: State) -> bool:
    return all(torch.equal(a.tensor, b.tensor) for a, b in zip(one, other, strict=True))


@contextmanager
def members(count: int) -> Iterator[tuple[list[Standing], list[Place]]]:
    """Those that are there already, and a place for the newcomer behind them."""
    with ExitStack() as stack:
        there = [Standing(access(node)) for node in range(count)]
        for one in there:
            stack.callback(one.close)
        yield (
            there,
            [
                Place(node, 1, "", "", "", there[node].address if node < count else "")
                for node in range(count + 1)
            ],
        )


def stand(there: Sequence[Standing], states: Sequence[State], op: int = 7) -> None:
    for number, (one, state) in enumerate(zip(there, states, strict=True)):
        one.settle()
        one.offer(op, 40, state, f"small of {number}".encode())


def healing(places: Sequence[Place], op: int = 7) -> Healing:
    return Healing(access(places[-1].node), places, op)


def test_a_tensor_that_does_not_hold_what_was_received_is_noticed() -> None:
    def state(first: torch.Tensor, second: torch.Tensor) -> State:
        return StateTensor.whole("a", first, "all"), StateTensor.whole("b", second, "all")

    with members(1) as (there, places):
        stand(there, [state(torch.rand(8), torch.rand(8))])
        one, flat = healing(places), torch.zeros(12)
        one.find(0, goes_on=lambda: True)
        with pytest.raises(CorruptionError, match="tensor 'a' does not hold the bytes"):
            one.fetch(state(flat[:8], flat[4:]))


def test_everything_comes_from_all_and_what_is_frozen_stays() -> None:
    with members(3) as (there, places):
        stand(there, [state_of(1) for _ in there])
        mine = state_of(2)
        one = healing(places)
        assert one.find(3, goes_on=lambda: True) == b"small of 0"
        nbytes = one.fetch(mine)
        assert equal(mine, state_of(1))
        assert mine[1].tensor.is_contiguous(memory_format=torch.channels_last)
        assert nbytes == sum(part.tensor.nbytes for part in mine[:-1])
        assert set(one._fetcher.received) == {0, 1, 2}


def test_a_bit_that_flipped_in_a_members_memory_is_not_handed_on() -> None:
    with members(3) as (there, places):
        states = [state_of(1) for _ in there]
        states[0][0].tensor.view(torch.uint8)[12345] ^= 1
        stand(there, states)
        mine = state_of(2)
        one = healing(places)
        assert one.find(3, goes_on=lambda: True) == b"small of 1"
        one.fetch(mine)
        assert equal(mine, state_of(1))


def test_a_member_that_goes_on_gives_nothing_more() -> None:
    with members(2) as (there, places):
        states = [state_of(1) for _ in there]
        stand(there, states)
        one = healing(places)
        one.find(3, goes_on=lambda: True)
        there[0].withdraw()
        states[0][0].tensor.zero_()
        mine = state_of(2)
        one.fetch(mine)  # the other one is still there
        assert equal(mine, state_of(1))
        states[1][0].tensor.zero_()  # nobody may do that before it has moved
        with pytest.raises(PeerLostError, match="member 1 sent wrong bytes of tensor 'plain'"):
            one.fetch(state_of(2))


def test_it_waits_until_the_others_come_to_the_boundary() -> None:
    with members(2) as (there, places):
        states = [state_of(1) for _ in there]
        stand(there, states, op=6)
        come = threading.Timer(0.1, stand, (there, states, 7))
        come.start()
        assert healing(places).find(3, goes_on=lambda: True) == b"small of 0"
        come.join()


def test_of_those_that_are_all_new_the_newest_that_is_whole_is_the_fleets() -> None:
    def find(there: Sequence[int], mine: int) -> bytes | None:
        with members(len(there)) as (others, places):
            for one, step in zip(others, there, strict=True):
                one.set_joining_step(step)
            asked = iter((True, False))
            return healing(places).find(mine, goes_on=lambda: next(asked))

    assert find([3, 5], 6) is None
    assert find([], 0) is None
    assert find([-1], 0) is None
    for there, mine in (([3, 5], 5), ([3, 9], 5), ([4, -1], -1)):
        with pytest.raises(PeerLostError, match="changed"):  # it waits for that one
            find(there, mine)
    for others in ([-1, -1], []):
        with pytest.raises(FleetLeftError, match="begin again with its own"):
            find(others, -1)


def test_other_tensors_are_told_by_name() -> None:
    with members(1) as (there, places):
        stand(there, [state_of(1)])
        one = healing(places)
        one.find(3, goes_on=lambda: True)
        with pytest.raises(StateError, match="'steps'"):
            one.fetch(state_of(2)[:4])
