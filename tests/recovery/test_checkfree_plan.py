"""When the planner chooses CheckFree, for every set of lost nodes of small pipelines."""

from itertools import product

import pytest

from ftrain.checkpoint.protocol.agreement import key_of
from ftrain.checkpoint.protocol.rank_sets import ranks_of
from ftrain.comms.errors import ConfigError
from ftrain.comms.protocol.messages import Held, NodePlace, RestorePlan, Share, VersionId
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import RecoveryConfig
from ftrain.recovery.protocol.bad_versions import BadVersions
from ftrain.recovery.protocol.checkfree import RebuildLog, dead_end, lost_stages, stage_marker
from ftrain.recovery.protocol.plan import DurableVersion
from ftrain.recovery.protocol.planner import Memory

ON = RecoveryConfig(checkfree=True)


def memory(lost, stages=4, replicas=1, plus=False, unsealed=()):
    """One rank a node, with steps 29 and 30; the ``unsealed`` ranks died before sealing 30."""
    ranks = range(stages * replicas)

    def shares(rank):
        pairs = [{0, 1}, {stages - 2, stages - 1}] if plus else []
        sets = [one for one in ({rank % stages}, *pairs) if rank % stages in one]
        return tuple(Share(key_of(r for r in ranks if r % stages in s), rank, 0, 1) for s in sets)

    held = {
        node: [
            Held(VersionId(1, step), rank, "", shares(rank), rank == node, step)
            for step, rank in product((29, 30), ranks)
            if node not in lost and (step == 29 or rank not in unsealed)
        ]
        for node in ranks
    }
    return Memory(tuple(NodePlace(node, 1, node, 1, "", "") for node in ranks), held)


def plan(held, config=ON, checkpoint=0):
    durable = [DurableVersion(1, checkpoint, "", held.world_size, 1)] if checkpoint else []
    return BadVersions().choose(held, durable, config).plan


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stages", "replicas", "plus"),
    [(3, 1, False), (6, 1, False), (3, 2, False), (4, 1, True), (6, 1, True), (4, 2, True)],
)
def test_every_set_of_lost_nodes(stages, replicas, plus):
    for gone in product((False, True), repeat=stages * replicas):
        held = memory(
            [node for node, is_gone in enumerate(gone) if is_gone], stages, replicas, plus
        )
        picture = "".join("x" if all(gone[stage::stages]) else "." for stage in range(stages))
        config = RecoveryConfig(checkfree=True, plus=plus)
        found = plan(held, config, checkpoint=10)
        assert plan(held, RecoveryConfig()).level != "checkfree"
        if "x" not in picture:
            assert found.level == "memory"
        elif "xx" in (picture if plus else f"x{picture}x"):
            assert found.level == "durable"
            assert not dead_end(found)
            assert all(gone) or "stage" in dead_end(plan(held, config))
        else:
            assert (found.level, found.parent) == ("checkfree", VersionId(1, 30))
            assert [one.stage for one in found.stages] == [
                stage for stage in range(stages) if picture[stage] == "x"
            ]


@pytest.mark.parametrize("consecutive", [False, True])
def test_one_lost_shard_loses_its_stage(consecutive):
    """Four stages of three shards.  Each replica shares a shard of the tied embedding."""
    grid = [range(3 * s, 3 * s + 3) if consecutive else range(s, 12, 4) for s in range(4)]
    keys = {
        rank: (str(rank), stage_marker(ranks), key_of(one[replica] for one in grid))
        for ranks in grid
        for replica, rank in enumerate(ranks)
    }
    shares = {rank: tuple(Share(key, rank, 0, 1) for key in keys[rank]) for rank in keys}
    places = tuple(NodePlace(node, 1, node, 1, "", "") for node in range(12))
    for gone, stages in (
        ([grid[1][2]], [1]),
        ([*grid[0], grid[2][1]], [0, 2]),
        ([grid[1][0], grid[2][1]], []),
    ):
        held = {
            node: [
                Held(VersionId(1, 30), r, "", shares[r], r == node, 30)
                for r in keys
                if node not in gone
            ]
            for node in keys
        }
        found = plan(Memory(places, held), RecoveryConfig(checkfree=True, plus=True))
        assert [one.stage for one in found.stages] == stages
        lost = lost_stages(found, Memory(places, held))
        assert [ranks_of(one.share) for one in lost] == [list(grid[stage]) for stage in stages]


@pytest.mark.parametrize(
    ("checkpoint", "bound", "level"),
    [(30, 0, "durable"), (20, 10, "durable"), (19, 10, "checkfree"), (0, 30, "fresh")],
)
def test_an_exact_copy_within_the_bound_wins(checkpoint, bound, level):
    found = plan(memory([1]), RecoveryConfig(checkfree=True, rollback_steps_max=bound), checkpoint)
    assert found.level == level
    assert not dead_end(found)


def test_a_live_stage_keeps_its_own_older_snapshot():
    assert plan(memory([], unsealed=[1])).level == "memory"
    found = plan(memory([1], stages=6, unsealed=[3]))
    assert (found.version.step, [one.stage for one in found.stages]) == (29, [1])


def test_a_damaged_snapshot_is_passed_over():
    bad = BadVersions()
    bad.add(plan(memory([2])))
    assert bad.choose(memory([2]), [], ON).plan.version.step == 29


@pytest.mark.parametrize(("epoch", "approximate"), [(2, True), (1, False)])
def test_an_incident_remembers_a_rebuild_that_its_state_contains(epoch, approximate):
    log, first, second = (
        RebuildLog(),
        plan(memory([2])),
        RestorePlan("memory", VersionId(epoch, 30)),
    )
    log.add(2, first)
    log.add(3, second)
    assert log.take(second) == (first.stages if approximate else ())
    assert log.take(second) == ()


def test_presets():
    for name, parity in [("checkfree", 0), ("checkfree_plus", 0), ("checkfree_fallback", 1)]:
        config = resolve([f"recovery={name}"])
        assert (config.recovery.checkfree, config.snapshot.parity) == (True, parity)
    assert resolve(["snapshot.parity=2", "recovery=checkfree"]).snapshot.parity == 2
    with pytest.raises(ConfigError, match="leave snapshot=off out"):
        resolve(["recovery=checkfree", "snapshot=off"])
