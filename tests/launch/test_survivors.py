"""With recovery.in_place, only the ranks that have failed or moved get new processes."""

import pytest
from in_place_runs import assert_undisturbed, incidents, recorded, surviving

pytestmark = pytest.mark.slow


def test_survivors_stay_through_a_kill_a_hang_a_lost_node_and_a_drain(tmp_path):
    faults = {
        4: {"rank": 1, "kind": "SIGKILL"},  # in the middle of an update
        9: {"rank": 0, "kind": "SIGKILL", "in": "fsdp"},
        13: {"rank": 2, "kind": "drain"},
        19: {"rank": 1, "kind": "SIGSTOP"},
        23: {"rank": 0, "kind": "node"},
        27: {"rank": 2, "kind": "raise", "in": "fsdp"},
    }
    options = {"steps": 30, "compiled": True, "accumulate": 2}
    tokens = "--local-nodes=3", "--spares=1", "detection.hang_s=4"
    with surviving(tmp_path, *tokens, faults=faults, **options) as launch:
        assert launch.wait(280) == 0
        found = incidents(launch)
        assert [one["new_ranks"] for one in found] == [[one["rank"]] for one in faults.values()]
        assert found[2]["steps_recomputed"] == 0
        assert launch.shown.count("Recovered in place from") == len(faults)
        assert found[2]["check_reason"] == "no step is repeated"
        assert "differs" not in launch.shown
        assert "did not save" not in launch.shown
    assert [len(own) for own in recorded(tmp_path, "set up", 3)] == [3, 3, 3]
    warm_up = [row["step"] for row in recorded(tmp_path, "discarded", 3)[2]]
    assert 1 in warm_up
    assert_undisturbed(launch, 3, **options)


def test_twenty_recoveries_leak_nothing_and_obstacles_lead_to_a_restart(tmp_path):
    faults = {step: {"rank": 1, "kind": "SIGKILL"} for step in range(3, 63, 3)}
    faults[66] = {"rank": 1, "kind": "SIGKILL", "again": True}
    faults[70] = {"rank": 1, "kind": "SIGKILL", "in": "fsdp"}  # rank 0 is in a step that saves
    faults[74] = {"rank": 0, "kind": "SIGKILL"}
    options = {"steps": 77, "saves": [70], "measured": [14, 62]}
    with surviving(tmp_path, "--nproc-per-node=2", faults=faults, **options) as launch:
        assert launch.wait(280) == 0
        *kept, second_failure, saving, last = incidents(launch)
    assert [one["new_ranks"] for one in (*kept, last)] == [[1]] * 20 + [[0]]
    assert second_failure["fallback"] == "the ranks were still starting or recovering"
    assert saving["fallback"] == "rank 0 reports that a step that is discarded calls torch.save"
    assert f"Not in place, because {saving['fallback']}." in launch.shown
    early, *_, late = recorded(tmp_path, "resources", 1)[0]
    assert late["pid"] == early["pid"]
    assert late["task"] <= early["task"] + 2
    assert late["fd"] <= early["fd"] + 4
    assert late["rss_bytes"] < early["rss_bytes"] + 16 * 2**20
    assert_undisturbed(launch, 2, steps=77)
