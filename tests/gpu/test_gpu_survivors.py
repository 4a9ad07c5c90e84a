"""recovery.in_place under NCCL, whose aborted collectives end without an error.

A survivor's GPU waits in collectives of two groups, so aborting one after the other would hang.
"""

from unittest import mock

import pytest
from in_place_runs import assert_undisturbed, from_warm_spares, incidents, surviving
from resume_runs import DELAYS

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(600)]


@pytest.mark.parametrize(("backend", "compiled"), [("nccl", True), ("nccl2", False)])
def test_survivors_end_with_the_undisturbed_weights(tmp_path, backend, compiled):
    faults = {
        5: {"rank": int(compiled), "kind": "node", "warm": True},
        8: {"rank": 0, "kind": "SIGSTOP", "in": "fsdp", "peers_time_out": True},
        12: {"rank": 1, "kind": "drain"},
        17: {"rank": 0, "kind": "SIGKILL", "again": True},
    }
    replaced = [[faults[5]["rank"]], [0], [1], []]
    if compiled:  # each new process compiles for seconds
        del faults[17]
    options = {"steps": 20, "backend": backend, "compiled": compiled, "epochs": not compiled}
    tokens = "--local-nodes=2", "--spares=1", "detection.hang_s=5"
    with (
        mock.patch.dict("os.environ", DELAYS),
        surviving(tmp_path, *tokens, faults=faults, **options) as launch,
    ):
        assert launch.wait(400) == 0
        assert [one["new_ranks"] for one in incidents(launch)] == replaced[: len(faults)]
    assert from_warm_spares(launch, 2)[faults[5]["rank"]][1] == 0
    assert_undisturbed(launch, 2, **options)
