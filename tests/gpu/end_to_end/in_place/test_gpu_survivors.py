"""recovery.in_place under NCCL, whose aborted collectives end without an error.

A survivor's GPU waits in collectives of two groups, so aborting one after the other would hang.
The first failure aborts the script's own groups, and the later ones their replacements.
"""

from unittest import mock

import pytest
import torch
import torch.distributed as dist
from gpu_controls import NEWEST_NCCL
from in_place_runs import assert_undisturbed, from_warm_spares, incidents, surviving
from resume_runs import DELAYS

from ftrain.runtime.base.patching.catalog import IN_PLACE
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.fast_restart.in_place.groups import Groups

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(600)]


@pytest.mark.end_to_end
@pytest.mark.parametrize(("backend", "compiled"), [("nccl", True), ("nccl2", False)])
def test_survivors_end_with_the_undisturbed_weights(tmp_path, backend, compiled):
    faults = {
        5: {"rank": int(compiled), "kind": "node", "in": "fsdp", "warm": True},
        8: {"rank": 0, "kind": "SIGSTOP", "in": "fsdp", "peers_time_out": True},
        12: {"rank": 1, "kind": "drain"},
        17: {"rank": 0, "kind": "SIGKILL", "again": True},
    }
    replaced = [[faults[5]["rank"]], [0], [1], []]
    if compiled:  # each new process compiles for seconds
        del faults[17]
    options = {"steps": 20, "compiled": compiled, "epochs": not compiled}
    options |= {"mesh": True, "backend": NEWEST_NCCL if backend == "nccl2" else backend}
    tokens = "--local-nodes=2", "--spares=1", "detection.hang_s=5"
    with (
        mock.patch.dict("os.environ", DELAYS),
        surviving(tmp_path, *tokens, faults=faults, **options) as launch,
    ):
        assert launch.wait(400) == 0
        assert [one["new_ranks"] for one in incidents(launch)] == replaced[: len(faults)]
    if torch.__version__ < "2.12":  # its native code never frees what DTensor's foreach ops made
        assert "can't warm up, because a library keeps its device mesh" in launch.shown
    else:
        assert from_warm_spares(launch, 2)[faults[5]["rank"]][1] == 0
    assert_undisturbed(launch, 2, **options)


@pytest.mark.skipif(NEWEST_NCCL != "nccl2", reason="needs torch 2.14")
def test_only_a_group_that_the_script_splits_itself_is_an_obstacle():
    gpu = torch.device("cuda", 0)
    with Patches(IN_PLACE) as patches:
        groups = Groups(patches, alone=False)
        dist.init_process_group(
            "nccl2", store=dist.HashStore(), rank=0, world_size=1, device_id=gpu
        )
        try:
            assert dist.new_group().bound_device_id == dist.group.WORLD.bound_device_id == gpu
            assert not groups.has_split()
            dist.split_group(split_ranks=[[0]])
            assert groups.has_split()
        finally:
            dist.destroy_process_group()
