"""Real snapshot managers that form a chain, in which each has one holder."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest
from manager_process import Manager, Rank, until

from ftrain.comms.protocol.messages import VersionId

HOLDER = {0: 2, 1: 3, 2: 0, 3: 1}  # so nodes 0 and 3 are no neighbours


def tell_group(managers: list[Manager], node: int, **more: object) -> None:
    peers = [other for other in managers if other.node != node]
    managers[node].group(first_rank=node, peers=peers, holders=(HOLDER[node],), fan_out=1, **more)


def start(stack: contextlib.ExitStack, folder: Path, key: str, slots: int, **more: object):
    managers = [
        stack.enter_context(Manager(folder, node=node, slots=slots, wait=False)) for node in HOLDER
    ]
    for manager in managers:
        manager.wait_started()
    for node in HOLDER:
        tell_group(managers, node, **more)
    ranks = [Rank(managers[n], n, world_size=4, key=key or str(n)) for n in HOLDER]
    return managers, [stack.enter_context(rank) for rank in ranks]


def commit(managers: list[Manager], ranks: list[Rank], step: int) -> None:
    for rank in ranks:
        assert rank.capture(step), rank.client.denied
    for manager in managers:
        manager.newest_committed(VersionId(1, step))


@pytest.mark.slow
def test_commits_and_parity_rounds_pass_through_a_manager_that_restarts(tmp_path):
    with contextlib.ExitStack() as stack:
        parity = {"guards": tuple(HOLDER), "parity": 1}
        managers, ranks = start(stack, tmp_path, "", 4, **parity)
        for step in (1, 2, 3):
            commit(managers, ranks, step)
            for manager in managers:
                manager.protected(VersionId(1, step))
            if step == 1:
                managers[1].kill()
                managers[1].start()
                tell_group(managers, 1, **parity)  # the others are not told its new address
        for node, manager in enumerate(managers):
            held = {(h.rank, h.whole) for h in manager.inventory() if h.version.step == 3}
            assert held == {(node, True), (HOLDER[node], False)}


@pytest.mark.slow
def test_replicated_state_gets_no_parity_and_a_skip_reaches_the_far_end(tmp_path):
    with contextlib.ExitStack() as stack:
        managers, ranks = start(stack, tmp_path, "0-3", 2, guards=tuple(HOLDER), parity=1)
        commit(managers, ranks, 1)
        assert ranks[0].capture(2)  # all others skip it, but only node 3 knows that so far
        assert ranks[3].capture(1000)
        steps = iter(range(3, 1000))
        until(lambda: ranks[0].capture(next(steps)) or "skipped" in ranks[0].client.denied)
        commit(managers, ranks[:3], 1000)
        assert [manager.parity() for manager in managers] == [()] * 4
