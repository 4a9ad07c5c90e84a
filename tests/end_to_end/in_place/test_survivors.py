"""With recovery.in_place, only the ranks that have failed or moved get new processes."""

import pytest
from in_place_runs import (
    COMPILER,
    SURVIVORS,
    assert_undisturbed,
    from_warm_spares,
    losses,
    plain_pytorch,
    recorded,
    results,
    surviving,
)

pytestmark = pytest.mark.end_to_end


@pytest.fixture
def warm_compiler(warm_imports):
    with warm_imports(*COMPILER):
        yield


@pytest.mark.usefixtures("warm_compiler")
def test_survivors_stay_through_a_kill_a_hang_a_lost_node_and_a_drain(tmp_path):
    """Each failure comes at least one update after a snapshot."""
    faults = {
        8: {"rank": 1, "kind": "node", "warm": True},  # in the middle of an update
        15: {"rank": 0, "kind": "SIGKILL", "in": "fsdp", "warm": True},
        17: {"rank": 2, "kind": "drain", "warm": True},
        27: {"rank": 1, "kind": "SIGSTOP"},
        33: {"rank": 0, "kind": "node"},
        39: {"rank": 2, "kind": "raise", "in": "fsdp"},
    }
    checks = ["restored" if one["kind"] == "drain" else "exact" for one in faults.values()]
    options = {"steps": 42, "compiled": True, "accumulate": 2}
    tokens = "--local-nodes=3", "--spares=1", "detection.hang_s=4"
    disturbances = {"faults": faults, "checks": checks, "extra_cold_s": 600}
    with surviving(tmp_path, *tokens, **disturbances, **options) as launch:
        assert launch.wait(280) == 0
        found = launch.events("incident")
        assert [one["new_ranks"] for one in found] == [[one["rank"]] for one in faults.values()]
        assert found[2]["steps_recomputed"] == 0
        assert launch.shown.count("Recovered in place from") == len(faults)
        assert found[2]["check_reason"].endswith("values are the same; no step is repeated")
        assert "did not save" not in launch.shown
    assert [len(own) for own in recorded(tmp_path, "set up", 3)] == [3, 3, 3]
    graphs = from_warm_spares(launch, 3)
    assert (graphs[1][1], graphs[2][1]) == (0, 0)
    assert graphs[0][1] == 0  # the killed rank has moved, because that saves time
    warm_up = [row["step"] for row in recorded(tmp_path, "discarded", 3)[2]]
    assert 1 in warm_up
    assert_undisturbed(launch, 3, **options)


def test_a_warm_spare_replaces_either_node_and_writes_none_of_the_files(tmp_path):
    faults = {
        step: {"rank": rank, "kind": "node", "warm": True} for step, rank in ((5, 0), (11, 3))
    }
    tokens = "--local-nodes=2", "--nproc-per-node=2", "--spares=1"
    with surviving(tmp_path, *tokens, faults=faults, checks="exact", steps=14) as launch:
        assert launch.wait(280) == 0
        assert [one["new_ranks"] for one in launch.events("incident")] == [[0, 1], [2, 3]]
    assert from_warm_spares(launch, 4) == [[None, 0]] * 4
    for rank in range(4):
        assert (tmp_path / f"log{rank}.txt").read_text() == f"rank {rank} sets up\n" * 2
    assert_undisturbed(launch, 4, steps=14)


@pytest.mark.parametrize("flags", [(), ("--new",)], ids=["another limit", "new"])
def test_a_directorys_second_run_recovers_in_place_too(tmp_path, flags):
    """Its steps are stored with an offset, which a spare learns only when it joins."""
    with surviving(tmp_path, "--local-nodes=2", faults={}, steps=20) as launch:
        assert launch.wait(280) == 0
    for file in tmp_path.glob("rank*.jsonl"):
        file.unlink()
    faults = {6: {"rank": 0, "kind": "node", "warm": True}, 11: {"rank": 1, "kind": "SIGKILL"}}
    tokens = "--local-nodes=2", "--spares=1", *flags
    with surviving(tmp_path, *tokens, faults=faults, checks="exact", steps=14) as launch:
        assert launch.wait(280) == 0
        assert launch.shown.count("Recovered in place from") == len(faults)
        assert "summary: 14 steps in" in launch.shown
    assert from_warm_spares(launch, 2)[0][-1] == 0
    plain = tmp_path / "plain"
    assert results(tmp_path, 2) == plain_pytorch(plain, 2, SURVIVORS, steps=14)
    assert losses(tmp_path, 2) == losses(plain, 2)


def test_a_warm_rank_that_computes_something_else_gets_a_new_process(tmp_path):
    faults = {5: {"rank": 0, "kind": "node", "warm": True}, 11: {"rank": 1, "kind": "node"}}
    options = {"steps": 14, "hides_rank": True}
    tokens = "--local-nodes=2", "--spares=1"
    with surviving(tmp_path, *tokens, faults=faults, checks="exact", **options) as launch:
        assert launch.wait(280) == 0
        *_, anew, later = launch.events("incident")
        assert anew["fallback"].endswith("differs after a warm spare has joined")
        assert later["new_ranks"] == [1]
        assert "no spare warms up again" in launch.shown
    assert from_warm_spares(launch, 2)[1][-1] is None
    assert results(tmp_path, 2) == plain_pytorch(tmp_path / "plain", 2, SURVIVORS, **options)


def test_a_library_that_stores_the_rank_at_import_gets_new_processes(tmp_path):
    (library := tmp_path / "site-packages").mkdir()
    (library / "stores_rank.py").write_text("import os\nRANK = int(os.environ['RANK'])")
    faults = {5: {"rank": 0, "kind": "node", "warm": True}}
    options = {"steps": 8, "library": str(library)}
    with surviving(tmp_path, "--local-nodes=2", "--spares=1", faults=faults, **options) as launch:
        assert launch.wait(280) == 0
        assert "can't warm up, because stores_rank asks for its rank" in launch.shown
        assert [one["new_ranks"] for one in launch.events("incident")] == [[0]]
    assert_undisturbed(launch, 2, **options)


@pytest.mark.parametrize("kills", [8, pytest.param(20, marks=pytest.mark.soak)])
def test_recoveries_leak_nothing_and_obstacles_lead_to_a_restart(tmp_path, kills):
    end = 5 + 3 * kills  # every kill comes two steps after a snapshot
    faults = {step: {"rank": 1, "kind": "SIGKILL"} for step in range(5, end, 3)}
    faults[end] = {"rank": 1, "kind": "SIGKILL", "again": True}
    faults[end + 3] = {"rank": 1, "kind": "SIGKILL", "in": "fsdp"}  # in a step that saves
    faults[end + 6] = {"rank": 0, "kind": "SIGKILL"}
    options = {"steps": end + 8, "saves": [end + 3], "measured": [10, end - 1]}
    with surviving(
        tmp_path, "--nproc-per-node=2", faults=faults, checks="exact", **options
    ) as launch:
        assert launch.wait(280) == 0
        *kept, second_failure, saving, last = launch.events("incident")
    assert [one["new_ranks"] for one in (*kept, last)] == [[1]] * kills + [[0]]
    assert second_failure["fallback"] == "the ranks were still starting or recovering"
    assert saving["fallback"] == "rank 0 reports that a step that is discarded calls torch.save"
    assert f"Not in place, because {saving['fallback']}." in launch.shown
    early, *_, late, _after_the_restart = recorded(tmp_path, "resources", 1)[0]
    assert late["pid"] == early["pid"]
    assert late["task"] <= early["task"] + 2
    assert late["fd"] <= early["fd"] + 4
    assert late["rss_bytes"] < early["rss_bytes"] + 16 * 2**20
    assert_undisturbed(launch, 2, steps=end + 8)
