"""Real snapshot managers free their memory when the job on their host needs it."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing

import pytest
from manager_process import Manager, Rank, state, until
from parity_group import ParityNodes
from test_lean import memory_bytes, slots_of
from test_parity_lag import polling

from ftrain.comms.errors import MemoryShortError
from ftrain.comms.protocol.messages import MemoryLevel, Notice
from ftrain.snapshot.client import SnapshotClient
from ftrain.snapshot.protocol.messages import PARITY

NBYTES = 2_000_000
LIMIT = 100 * NBYTES  # so the state is not large, and its margin is four times its size
HOST = {"lean_if_short": True, "limit_bytes": LIMIT}


def leave(manager, states, kills=0):
    """The job leaves room for this multiple of the state, besides the margin."""
    manager.job_takes(LIMIT - (states + 4.1) * NBYTES, kills)


def reaches(manager, level):
    until(lambda: manager.drain() or manager.report.level <= level)
    assert manager.report.level is level


def commit(manager, rank, step):
    assert rank.capture(step), rank.client.denied
    manager.newest_committed(rank.version(step))


def test_the_slots_go_one_by_one_and_the_newest_snapshot_last(tmp_path):
    with Manager(tmp_path, **HOST) as manager, ExitStack() as stack:
        manager.group()
        rank = stack.enter_context(Rank(manager, nbytes=NBYTES))
        for step in (1, 2, 3):
            commit(manager, rank, step)
        mapped = [os.dup(fd) for fd in manager.memory.values()]  # as a rank's stale mapping would
        for fd in mapped:
            stack.callback(os.close, fd)

        def states_held():
            return round(sum(os.fstat(fd).st_blocks * 512 for fd in mapped) / NBYTES)

        assert states_held() == 3
        with polling(rank.client):
            leave(manager, 2.5)
            reaches(manager, MemoryLevel.LEAN)
            until(lambda: states_held() == 2)
            assert manager.report.short
            assert "while snapshots held 5.7" in manager.report.warning
            commit(manager, rank, 4)
            leave(manager, 1.5)
            reaches(manager, MemoryLevel.CHECKPOINTS)
            until(lambda: states_held() == 1)
            assert rank.capture(5) is None
            assert rank.client.begin(rank.version(6), 60) is None  # nothing is worth waiting for
            assert rank.restored(4) == {0: rank.content(4)}
        rank.close()
        manager.inventory()
        manager.group(2, base=rank.version(4), memory=MemoryLevel.CHECKPOINTS)
        until(lambda: len(slots_of(manager, 0)) == 1)
        manager.group(2, memory=MemoryLevel.CHECKPOINTS)  # a newer checkpoint is there
        until(lambda: memory_bytes(manager) == states_held() == 0)


def test_a_rank_unpins_the_slots_that_are_freed(tmp_path):
    pinned = set()

    class Pin:
        def __init__(self, view):
            pinned.add(self)

        def release(self):
            pinned.remove(self)

    with Manager(tmp_path, **HOST) as manager:
        manager.group()
        place = {"rank": 0, "world_size": 1, "epoch": 1, "node": 0}
        with closing(SnapshotClient(manager.socket_path, lock_pages=Pin, **place)) as client:
            client.reserve(NBYTES)
            while client.enter_more():
                pass
            assert len(pinned) == 3
            leave(manager, 2.5)
            until(lambda: len(slots_of(manager, 0)) == 2)
            leave(manager, 0)
            with polling(client):
                until(lambda: len(pinned) == 1)


def test_a_kill_costs_one_level_and_nothing_is_freed_before_the_next_generation(tmp_path):
    with Manager(tmp_path, **HOST) as manager:
        manager.group()
        with Rank(manager, nbytes=NBYTES) as rank:
            for step in (1, 2, 3):
                commit(manager, rank, step)
        manager.rank_died(0)
        held = manager.inventory()
        manager.job_takes(0, kills=1)  # the memory is free again
        assert manager.inventory() == held
        assert (manager.report.level, manager.report.killed) == (MemoryLevel.LEAN, True)
        assert len(slots_of(manager, 0)) == 3
        manager.group(2, base=rank.version(3), memory=MemoryLevel.LEAN)
        until(lambda: len(slots_of(manager, 0)) == 2)
        with Rank(manager, epoch=2, nbytes=NBYTES) as rank:
            assert rank.restored(3, epoch=1) == {0: rank.content(3)}
            # The new generation's report is sent after the message about the freed slot.
            until(lambda: manager.drain() or manager.report.epoch == 2)
            assert not manager.report.killed
            leave(manager, 1)  # the new ranks are watched too, although they needed no new slots
            reaches(manager, MemoryLevel.CHECKPOINTS)


def test_where_a_kill_ends_the_manager_it_reports_the_step_down_in_advance(tmp_path):
    with Manager(tmp_path, **HOST, oom_kills_all=True) as manager:
        manager.group()
        with Rank(manager, nbytes=NBYTES) as rank:
            for step in (1, 2, 3):
                commit(manager, rank, step)
            assert manager.report.after_kill is None
            leave(manager, 5)
            until(lambda: manager.drain() or manager.report.after_kill is not None)
            assert manager.report.after_kill is MemoryLevel.LEAN
            assert (manager.report.level, len(slots_of(manager, 0))) == (MemoryLevel.FULL, 3)


def test_small_snapshots_are_not_blamed_for_a_kill(tmp_path):
    with Manager(tmp_path, **HOST) as manager:
        manager.group()
        with Rank(manager, nbytes=NBYTES // 10) as rank:
            commit(manager, rank, 1)
        manager.job_takes(LIMIT, kills=1)
        manager.inventory()
        assert (manager.report.level, manager.report.killed) == (MemoryLevel.FULL, False)


def test_settings_that_forbid_a_step_are_named(tmp_path):
    never = {"limit_bytes": LIMIT, "node": 1}
    with Manager(tmp_path, checkpoint_dir="", **HOST) as off, Manager(tmp_path, **never) as full:
        for manager in (off, full):
            manager.group()
        with Rank(off, nbytes=NBYTES) as first, Rank(full, nbytes=NBYTES) as second:
            for manager, rank, states in ((off, first, 0), (full, second, 2.5)):
                commit(manager, rank, 1)
                leave(manager, states)
            reaches(full, MemoryLevel.CHECKPOINTS)
            assert "snapshot.lean=never forbids fewer slots" in full.report.warning
            reaches(off, MemoryLevel.NO_PARITY)
            assert "a lost node loses all steps" in off.report.warning
            assert "checkpoint=off leaves no other copy" in off.notices[0]
            for step in (2, 3, 4):
                commit(off, first, step)
            assert len(slots_of(off, 0)) == 2


def test_ranks_that_fit_alone_are_refused_together(tmp_path):
    with Manager(tmp_path, **HOST) as manager:
        manager.job_takes(0.9 * LIMIT)  # that leaves five states besides the margin
        manager.group(ranks=3)
        with Rank(manager, 0, nbytes=NBYTES), Rank(manager, 1, nbytes=NBYTES):
            assert [len(slots_of(manager, rank)) for rank in (0, 1)] == [2, 2]
            with Rank(manager, 2) as third, pytest.raises(MemoryShortError, match="margin of 9"):
                third.client.reserve(NBYTES)


def test_parity_goes_before_the_second_slot(tmp_path):
    with ParityNodes(tmp_path, 2, sizes=[NBYTES] * 2, **HOST) as world, ExitStack() as stack:
        world.join()
        short, other = world.managers.values()
        for step in (1, 2):
            world.protect(step)
        for rank in world.ranks.values():
            stack.enter_context(polling(rank.client))
        leave(short, 4.5)
        reaches(short, MemoryLevel.LEAN)
        until(lambda: len(slots_of(short, 0)) == 2)
        world.protect(3)
        leave(short, 3)
        reaches(short, MemoryLevel.NO_PARITY)
        assert "a lost node goes back to the newest checkpoint" in short.report.warning
        world.group(memory=MemoryLevel.NO_PARITY)  # as the coordinator does
        for node, manager in world.managers.items():
            until(lambda m=manager, n=node: (len(slots_of(m, n)), slots_of(m, PARITY)) == (2, []))
        for step in (4, 5, 6):
            world.capture(step)
            for manager in (short, other):
                manager.newest_committed(world.version(step))
        assert not any(rank.client.needs_parity for rank in world.ranks.values())
        assert short.notices == other.notices == []


def test_parity_that_does_not_fit_is_never_begun(tmp_path):
    options = {"lean_if_short": True, "budget_bytes": 3.5 * NBYTES}
    with ParityNodes(tmp_path, 2, sizes=[NBYTES] * 2, **options) as world:
        world.join()
        for step in range(1, 6):
            world.capture(step)
            for manager in world.managers.values():
                manager.newest_committed(world.version(step))
        for manager in world.managers.values():
            assert manager.report.level is MemoryLevel.NO_PARITY
            assert not manager.report.short  # the next launch plans for itself
            until(lambda m=manager: memory_bytes(m) < 2.1 * NBYTES)


def test_a_large_state_takes_two_slots_and_borrows_a_third_for_a_stop(tmp_path):
    options = {"lean_if_short": True, "limit_bytes": 20 * NBYTES}
    with ParityNodes(tmp_path, 2, sizes=[NBYTES] * 2, **options) as world, ExitStack() as stack:
        world.join()
        manager, rank = world.managers[1], world.ranks[1]
        world.protect(1)
        said = manager.expect(Notice, lambda one: one.kind == "memory" and one.data["plan"])
        assert said.data["plan"] == (
            "2 slots per rank and parity, because the state is 5 % of the memory. A failed rank "
            "restarts from memory, and a lost node is rebuilt from parity"
        )
        assert (manager.report.level, manager.report.warning) == (MemoryLevel.LEAN, "")
        rank.client.open(world.version(1))  # as a checkpoint that is being written would
        world.protect(2)
        rank.client.urgent = True
        begin = rank.client.begin
        rank.client.begin = lambda version: begin(version, 60)
        world.protect(3)
        assert rank.restored(3)[1] == state(1, 3, NBYTES)
        stack.enter_context(polling(rank.client))
        until(lambda: len(slots_of(manager, 1)) == 2)
        rank.client.release(world.version(1))
        for step in (4, 5):
            world.protect(step)
        assert rank.restored(5)[1] == state(1, 5, NBYTES)


@pytest.mark.slow
@pytest.mark.parametrize(("states", "keeps_parity"), [(8, True), (4.5, False)])
def test_a_spare_without_the_restored_snapshot_holds_up_no_new_one(tmp_path, states, keeps_parity):
    options = {"lean_if_short": True, "lean_above": 0.0, "budget_bytes": states * NBYTES}
    with ParityNodes(tmp_path, 2, sizes=[NBYTES] * 2, **options) as world:
        world.join()
        world.protect(1)
        kept = world.inventories()[0][-1].round  # no further round begins
        world.join()
        world.capture(2)
        base = world.version(2)
        world.managers[0].newest_committed(base)
        world.inventories()
        world.lose(1)
        world.managers[2], world.seats[1], world.epoch = world.manager(2), 2, 2
        world.group(base=base, kept=kept)
        world.join()
        survivor = world.managers[0]
        until(lambda: len(slots_of(survivor, 0)) == 3 or survivor.notices)
        assert ("a new node lacks" in "".join(survivor.notices)) is not keeps_parity
        world.protect(3)
        until(lambda: len(slots_of(survivor, 0)) == 2)
