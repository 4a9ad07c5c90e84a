"""Rolling back in place under NCCL, with DDP, FSDP2 and ZeRO."""

from unittest import mock

import pytest
from in_place_runs import disturbed, incidents, plain_pytorch, results
from resume_runs import DELAYS

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(600)]


@pytest.mark.end_to_end
def test_a_rollback_in_place_ends_with_the_undisturbed_weights(tmp_path):
    faults, options = {4: {"ranks": [1]}, 12: {"ranks": [0, 1]}}, {"gpu": True, "epochs": False}
    with (
        mock.patch.dict("os.environ", DELAYS),
        disturbed(tmp_path, "--nproc-per-node=2", faults=faults, **options) as launch,
    ):
        assert launch.wait(280) == 0
        assert [event["in_place"] for event in incidents(launch)] == [True, True]
    assert results(tmp_path, 2) == plain_pytorch(tmp_path / "plain", 2, **options)
