"""The ranks of one replica group: nobody goes on before all have come to the same point."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from ftrain.comms.errors import FtrainError
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.group_peers import GroupPeers
from ftrain.comms.fleet.protocol.group_barrier import GroupBarrier, told_by
from ftrain.comms.fleet.protocol.ring.ring import OpId
from ftrain.comms.protocol.handshake import Identity


def test_all_ranks_pass_once_all_have_come_whatever_arrives_when() -> None:
    for seed in range(300):
        rng = random.Random(seed)
        ranks = rng.randint(1, 9)
        barriers = [GroupBarrier(ranks) for _ in range(ranks)]
        words: list[tuple[int, int]] = []
        to_come = list(range(ranks))
        while to_come or words:
            if to_come and (not words or rng.random() < 0.3):
                rank = to_come.pop(rng.randrange(len(to_come)))
                barriers[rank].reach()
            else:
                rank, number = words.pop(rng.randrange(len(words)))
                barriers[rank].heard(number)
            words += [(told_by(rank, ranks)[n], n) for n in barriers[rank].to_say()]
            assert not (to_come and any(barrier.passed for barrier in barriers))
        assert all(barrier.passed for barrier in barriers)


class Group:
    """Several of them in one process, over real connections."""

    def __init__(self, ranks: int) -> None:
        self.lost: list[tuple[int, FtrainError]] = []
        self.told = threading.Event()
        self.peers = [self._make(rank, ranks) for rank in range(ranks)]
        addresses = [peer.address for peer in self.peers]
        for peer in self.peers:
            peer.connect(addresses)

    def _make(self, rank: int, ranks: int) -> GroupPeers:
        def lost(error: FtrainError) -> None:
            self.lost.append((rank, error))
            self.told.set()

        return GroupPeers(Access(Identity("run", "rank", rank, 1), bytes(32)), rank, ranks, lost)


@contextmanager
def group(ranks: int) -> Iterator[Group]:
    made = Group(ranks)
    try:
        yield made
    finally:
        for peer in made.peers:
            peer.close()


def test_an_operation_passes_when_every_rank_has_it() -> None:
    with group(5) as made:
        for number in range(20):
            passed = [threading.Event() for _ in made.peers]
            for peer, event in list(zip(made.peers, passed, strict=True))[1:]:
                peer.reach(3, OpId(0, number), event.set)
            assert not any(event.wait(0.001) for event in passed)
            made.peers[0].reach(3, OpId(0, number), passed[0].set)
            assert all(event.wait(10) for event in passed)
        assert not made.lost


def test_who_belongs_to_another_group_is_not_missed() -> None:
    with group(2) as made:
        for identity in (Identity("run", "rank", 3, 1), Identity("run", "rank", 1, 0)):
            Access(identity, bytes(32)).connect(made.peers[0].address, 5).close()
        time.sleep(0.05)
        passed = threading.Barrier(3)
        for peer in made.peers:
            peer.reach(1, OpId(0, 0), lambda: threading.Thread(target=passed.wait).start())
        passed.wait(10)
        assert not made.lost


def test_what_was_begun_in_a_view_that_failed_is_forgotten() -> None:
    with group(2) as made:
        first, second = made.peers
        early, late = threading.Event(), threading.Event()
        first.reach(3, OpId(0, 1), early.set)
        for peer in made.peers:
            peer.forget_before(4)
        second.reach(3, OpId(0, 1), early.set)
        for peer in made.peers:
            peer.reach(4, OpId(0, 1), late.set)
        assert late.wait(10)
        assert not early.is_set()


def test_a_rank_that_is_gone_is_told_of_only_while_it_is_needed() -> None:
    with group(3) as made:
        made.peers[2].close()
        assert not made.told.wait(0.1)
        made.peers[0].reach(1, OpId(0, 0), lambda: None)
        assert made.told.wait(10)
        assert {rank for rank, _ in made.lost} == {0}
