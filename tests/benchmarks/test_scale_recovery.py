"""Counts what gossip and a recovery cost in simulated jobs, as the job grows."""

from __future__ import annotations

import cProfile
import importlib
from pathlib import Path

import pytest

from ftrain.comms.protocol.messages import NodePlace, VersionId
from ftrain.recovery.protocol.bad_versions import BadVersions
from ftrain.recovery.protocol.planner import Memory

NEWEST = VersionId(1, 100)


@pytest.fixture
def scale(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).resolve().parents[2] / "benchmarks")
    return importlib.import_module("scale_recovery")


def after_losing(job, lost) -> Memory:
    """Spares, numbered from 5000, have taken the places of the ``lost`` nodes."""
    numbers = [5000 + node if node in lost else node for node in range(job.nodes)]
    places = tuple(NodePlace(node, 1, 8 * index, 8, "h", "a") for index, node in enumerate(numbers))
    found = {node: job.inventory(node, NEWEST) for node in range(job.nodes) if node not in lost}
    held = {node: inventory[0] for node, inventory in found.items()}
    return Memory(places, held, {node: inventory[1] for node, inventory in found.items()}, 100, 1.0)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["fsdp", "hsdp"])
@pytest.mark.parametrize("sizes", [(24, 72), pytest.param((128, 1024), marks=pytest.mark.soak)])
def test_a_node_costs_no_more_in_a_larger_job(scale, layout, sizes):
    small, large = (scale.measure(nodes, layout) for nodes in sizes)
    assert large["restored_from"] == {"fsdp": "parity", "hsdp": "memory"}[layout]
    assert large["gossip_peers"] <= 12
    assert large["gossip_messages"] <= 7 * large["gossip_peers"]
    assert large["gossip_bytes"] < 10**6
    assert large["state_bytes"] < 2**20
    for name in ("gossip_bytes", "report_bytes"):
        assert large[name] < 1.1 * small[name], name
    for name in ("received_bytes", "directive_bytes", "state_bytes"):
        assert large[name] < 1.1 * small[name] * sizes[1] / sizes[0], name


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["fsdp", "hsdp"])
def test_the_planner_makes_linearly_many_calls_when_many_nodes_are_lost(scale, layout):
    calls = []
    for nodes in (32, 128):
        memory = after_losing(scale.Job(nodes, layout), range(nodes // 8))
        with cProfile.Profile() as profile:
            plan = BadVersions().choose(memory, ()).plan
        assert plan.version == NEWEST
        calls.append(sum(entry.callcount for entry in profile.getstats()))
    assert calls[1] < 4.2 * calls[0]


def test_a_spare_is_sent_to_the_holders_of_its_small_state_and_a_few_donors(scale):
    job = scale.Job(64, "hsdp")
    plan = BadVersions().choose(after_losing(job, {9, 25}), ()).plan
    assert plan.nearest_to(5009)[:2] == (41, 57)
    assert 8 <= len(plan.nearest_to(5009)) <= 10
    assert plan.nearest_to(5009)[2] != plan.nearest_to(5025)[2]
    assert plan.nearest_to(0) == job.holders[0]


def test_a_rebuild_asks_only_the_parity_group(scale):
    plan = BadVersions().choose(after_losing(scale.Job(64, "fsdp"), {9}), ()).plan
    assert [rebuild.group for rebuild in plan.rebuilds] == [tuple(range(1, 64, 8))]


def test_losing_a_node_with_all_its_holders_is_explained_briefly(scale):
    job = scale.Job(64, "hsdp")
    plan = BadVersions().choose(after_losing(job, {9, *job.holders[9]}), ()).plan
    assert plan.level == "fresh"
    assert "step 100 of generation 1 lacks ranks 72, 73, " in plan.reason
    assert "207 and 16 more;" in plan.reason
