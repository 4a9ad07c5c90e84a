"""Real snapshot managers with two slots for each rank, by choice or for lack of memory."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from manager_process import Manager, Rank, state, until
from parity_group import ParityNodes
from test_parity_lag import polling

from ftrain.checkpoint.formats.header import RECORD_BYTES
from ftrain.comms.errors import MemoryShortError
from ftrain.comms.protocol.messages import Notice
from ftrain.configs.schema import SnapshotConfig
from ftrain.snapshot.protocol.lag import ParityLag

pytestmark = pytest.mark.slow

NBYTES = 2_000_000


def budget(states):
    """Options for a manager that may use this multiple of a rank's state."""
    return {"lean_if_short": True, "budget_bytes": states * NBYTES}


def memory_bytes(manager):
    manager.drain()
    return sum(os.fstat(fd).st_blocks * 512 for fd in manager.memory.values())


def slots_of(manager, rank):
    manager.drain()
    return sorted(slot for owner, slot in manager.memory if owner == rank)


def grow(world):
    """The optimizer's state appears."""
    world.sizes = [NBYTES] * len(world.seats)
    world.join()


@pytest.mark.parametrize(
    ("nodes", "states_max"), [(3, 3.1), pytest.param(8, 2.4, marks=pytest.mark.soak)]
)
def test_a_node_that_runs_short_turns_lean_and_is_rebuilt(tmp_path, nodes, states_max):
    with ParityNodes(tmp_path, nodes, sizes=[NBYTES // 10] * nodes, **budget(3.7)) as world:
        world.join()
        for step in (1, 2, 3):  # the protected snapshot is not in the first slots
            world.protect(step)
        assert slots_of(world.managers[1], 1) == [0, 1, 2, 3]
        grow(world)
        assert world.ranks[1].restored(3)[1] == state(1, 3, NBYTES // 10)
        for step in (4, 5, 6):
            world.protect(step)
        for node, manager in world.managers.items():
            assert len(slots_of(manager, node)) == 2
            assert memory_bytes(manager) <= states_max * NBYTES
            said = manager.expect(Notice, lambda one: one.data.get("slots") == 2)
            assert "2 slots per rank and parity, because 4 slots" in said.text
        protected = world.version(6)
        assert world.ranks[0].start(7, chunks=3) is not None
        world.lose(1)
        world.replace([1], [20], world.inventories()[0][-1].round, protected)
        with Rank(world.managers[20], 1, epoch=2, world_size=nodes, nbytes=1000) as rank:
            assert rank.restored(6, epoch=1)[1] == state(1, 6, NBYTES)


def test_lean_mode_outlives_the_manager_and_is_not_chosen_without_need(tmp_path):
    with Manager(tmp_path, slots=4, **budget(3)) as manager:
        manager.group()
        with Rank(manager, nbytes=NBYTES // 2) as rank:
            assert (len(slots_of(manager, 0)), manager.notices) == (4, [])
            with pytest.raises(MemoryShortError, match="2 slots per rank need"):
                rank.client.reserve(2 * NBYTES)
            assert len(slots_of(manager, 0)) == 4
        with Rank(manager, nbytes=NBYTES) as rank:
            assert rank.capture(1)
            manager.kill()
            manager.start()
            manager.group()
            for step in range(2, 7):
                assert rank.capture(step)
                manager.newest_committed(rank.version(step))
            assert rank.restored(6) == {0: rank.content(6)}
        assert len(slots_of(manager, 0)) == 2


def test_nobody_waits_for_a_skipped_snapshot_and_the_last_one_waits_for_a_slot(tmp_path):
    with ParityNodes(tmp_path, 2, slots=2) as world, ThreadPoolExecutor(1) as pool:
        world.join()
        first, second = world.ranks.values()
        world.protect(1)
        second.client.open(world.version(1))  # as a checkpoint that is being written would
        world.protect(2)
        assert first.capture(3)
        assert second.capture(3) is None
        with polling(first.client) as client:
            assert client.lean
            assert client.wait_for_parity(3, 60) is None
        reports = []
        second.client.on_progress = lambda: reports.append(None)
        last = pool.submit(second.client.begin, world.version(4), 60)
        until(lambda: reports or last.done(), 60)
        assert not last.done()
        world.managers[1].kill()  # which ends the reading
        world.managers[1].start()
        world.group()
        assert last.result(60) is not None


@pytest.mark.waits
def test_parity_that_never_succeeds_does_not_stop_snapshots_for_good(tmp_path):
    with ParityNodes(tmp_path, 2, slots=2) as world:
        world.join()
        world.protect(1)
        writer = world.ranks[1].start(2)
        world.ranks[1].seal(writer, 2)
        writer._view[RECORD_BYTES + 40] ^= 1  # the sealed header, which each round reads
        assert world.ranks[0].capture(2)
        for manager in world.managers.values():
            manager.newest_committed(world.version(2))
        assert [rank.capture(3) for rank in world.ranks.values()] == [None, None]
        for manager in world.managers.values():
            until(lambda m=manager: m.drain() or any("is given up" in t for t in m.notices), 100)
        world.capture(4)
        world.managers[0].newest_committed(world.version(4))


@pytest.mark.parametrize("lag_max", [1, 2, 3, 4, 7])
def test_a_slot_is_free_for_every_lean_snapshot_and_the_lag_bound_holds(lag_max):
    """Parity here is as late as it may be: it arrives only when it is waited for."""
    lag = ParityLag(SnapshotConfig(parity_lag_max=lag_max))
    protected = newest = 0
    for step in range(50):
        due = (step + 1) % lag.lean_intervals == 0
        required = lag.required_step(step, needs_slot=due)
        if required is not None and protected < min(required, newest):
            protected = newest
        assert step + 1 - protected <= lag_max
        if due:
            assert protected == newest
            newest = step + 1
