"""Ranks roll back in their processes where that is exact, and restart otherwise."""

import os
import re
import signal

import pytest
from in_place_runs import disturbed, incidents, plain_pytorch, recorded, results
from launching import wait_for


@pytest.mark.end_to_end
def test_ranks_keep_their_processes_and_end_with_the_undisturbed_weights(tmp_path):
    """On one rank or all; back into the previous epoch; in the last step."""
    faults = {7: {"ranks": [1]}, 10: {"ranks": [0, 1, 2]}, 17: {"ranks": [0, 1, 2]}}
    options = {"epochs": False, "workers": 1}
    tokens = "--nproc-per-node=3", "--tee=3", "snapshot.every_steps=5"
    with disturbed(tmp_path, *tokens, faults=faults, **options) as launch:
        assert launch.wait() == 0
        assert [event["in_place"] for event in incidents(launch)] == [True] * 3
        assert launch.shown.count("Rolled back in place from memory") == 3
        assert re.search(r"; 3 incidents, \d+ steps? recomputed", launch.shown)  # and no restart
    started, ended = (recorded(tmp_path, what, 3) for what in ("set up", "done"))
    assert [[row["pid"] for row in own] for own in started] == [[own[0]["pid"]] for own in ended]
    (log,) = launch.run_dir.glob("logs/*/attempt_4/2/stdout.log")
    assert log.read_text().endswith("rank 2 trains step 17\n")
    assert results(tmp_path, 3) == plain_pytorch(tmp_path / "plain", 3, **options)


@pytest.mark.end_to_end
def test_whatever_gets_in_the_way_leads_to_a_restart(tmp_path):
    both = {"ranks": [0, 1]}
    faults = {
        3: {"ranks": [1]},  # in place, inside an epoch
        7: both,  # the restored step is in the previous epoch
        9: both | {"then": "wait for a kill"},
        11: both | {"then": "die"},
        13: both | {"then": "fail"},
        15: both | {"then": "break"},
        17: both,  # in place, in a process that was restarted in this epoch
    }
    tokens = "--local-nodes=2", "snapshot.every_steps=2"
    with disturbed(tmp_path, *tokens, faults=faults, epochs=True) as launch:
        launch.expected.tracebacks = True  # of the rollback that is made to fail
        (parked,), _ = wait_for(lambda: all(found := recorded(tmp_path, "parking", 2)) and found)
        os.kill(parked["pid"], signal.SIGKILL)
        assert launch.wait(240) == 0
        assert [event["in_place"] for event in incidents(launch)] == [True, *[False] * 5, True]
        assert "SIGKILL" in incidents(launch)[2]["cause"]
        assert "can't roll back in place: it has left its training loop" in launch.shown
        assert "the rollback in place failed: TypeError" in launch.shown
        assert "; 7 incidents, 5 restarts, " in launch.shown
    assert results(tmp_path, 2) == plain_pytorch(tmp_path / "plain", 2, epochs=True)
