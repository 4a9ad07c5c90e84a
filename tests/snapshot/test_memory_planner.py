"""A node's ranks ask for real slots in any order, and all get the same number."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace

import pytest

from ftrain.comms.errors import MemoryShortError
from ftrain.comms.host.host_memory import HostMemory
from ftrain.comms.protocol.messages import MemoryLevel
from ftrain.snapshot import memory, memory_planner
from ftrain.snapshot.memory_planner import MemoryPlanner
from ftrain.snapshot.protocol.memory_plan import Room, SlotRules, StateSize, plan_memory
from ftrain.snapshot.ranks import RankServer
from ftrain.snapshot.store import SlotStore

UNIT = 1 << 16  # whole pages of any size
HANDLERS = ("sealed", "withdrawn", "skipped", "change", "hold", "grown", "repaired", "trouble")


def ignore(*arguments):
    pass


async def reserve(sizes, share, *, together):
    """Each rank's number of slots, or None if a rank is refused."""
    store = SlotStore(run_id="run", slots=3, memory_share_max=share)
    store.custody.set_group(1, range(len(sizes)), None)
    planner = MemoryPlanner(store, automatic=True, on_drop=ignore, on_chosen=ignore)
    handlers = {f"on_{name}": ignore for name in HANDLERS}
    server = RankServer(store, None, planner, settled=None, **handlers)
    requests = list(enumerate(sizes))
    results = []
    for batch in [requests] if together else [[one] for one in requests]:
        growing = (server.grow(*request) for request in batch)
        results += await asyncio.gather(*growing, return_exceptions=True)
    await planner.slots.without_surplus()
    counts = [len(store.allocated(rank)) for rank, _ in requests]
    planner.slots.set_count(0)
    assert all(one is None or isinstance(one, MemoryShortError) for one in results), results
    return None if any(results) else counts


@pytest.mark.slow
@pytest.mark.parametrize("together", [False, True])
def test_all_ranks_get_the_slots_of_one_plan(monkeypatch, together):
    outcomes = set()
    for seed in range(40):
        rng = random.Random(seed)
        sizes = [rng.randint(1, 4) * UNIT for _ in range(rng.randint(2, 8))]
        limit = rng.choice((10, 100)) * sum(sizes)
        # Half a unit more, so that no plan is at the very edge.
        allowed = int(rng.uniform(1.5, 4) * sum(sizes)) // UNIT * UNIT + UNIT // 2
        host = HostMemory(limit, limit)
        monkeypatch.setattr(memory_planner, "host_memory", lambda host=host: host)
        monkeypatch.setattr(memory, "available_memory_bytes", lambda host=host: host.free_bytes)
        slots = plan_memory(StateSize(sum(sizes)), Room(limit, limit, allowed), SlotRules(3)).slots
        counts = asyncio.run(reserve(sizes, allowed / limit, together=together))
        assert counts == ([slots] * len(sizes) if slots else None), seed
        outcomes.add(slots)
    assert outcomes == {0, 2, 3}


@pytest.mark.parametrize(
    ("kills_all", "slots", "checkpoints", "expected"),
    [
        (True, 3, True, MemoryLevel.LEAN),
        (True, 2, True, MemoryLevel.CHECKPOINTS),
        (True, 2, False, None),  # no level frees anything
        (False, 3, True, None),  # the manager will see the kill
    ],
)
def test_a_node_counts_as_near_its_limit_for_ten_seconds(
    monkeypatch, kills_all, slots, checkpoints, expected
):
    limit = 50 * UNIT  # so the margin is 2.5 units
    host = SimpleNamespace(limit_bytes=limit, free_bytes=limit, now_s=0.0)
    monkeypatch.setattr(memory_planner, "host_memory", lambda: host)
    monkeypatch.setattr(memory_planner, "held_bytes", lambda: slots * UNIT)
    monkeypatch.setattr(memory_planner, "oom_kills_all", lambda: kills_all)
    monkeypatch.setattr(memory_planner, "time", SimpleNamespace(monotonic=lambda: host.now_s))

    async def reports():
        store = SlotStore(run_id="run", slots=slots, memory_share_max=0.5)
        store.custody.set_group(1, range(1), None)
        planner = MemoryPlanner(
            store, automatic=True, on_drop=ignore, on_chosen=ignore, checkpoints=checkpoints
        )
        await planner.slots_for(0, UNIT)
        found = []
        for host.now_s, free_units in ((0, 6), (1, 4), (10, 30), (12, 30)):
            host.free_bytes = free_units * UNIT
            planner.check()
            found.append(planner.report.after_kill)
        assert planner.report.level is MemoryLevel.FULL
        return found

    assert asyncio.run(reports()) == [None, expected, expected, None]
