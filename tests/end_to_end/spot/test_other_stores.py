"""A job's real processes on stores that differ from S3."""

import pytest
from mock_store import mock_store
from spot_hosts import SpotHosts

from ftrain.checkpoint.remote.protocol.ownership import OwnerState

pytestmark = [pytest.mark.end_to_end, pytest.mark.timeout(900)]


@pytest.mark.parametrize(
    "switches", [{"conditions": "quotes refused"}, {"write_gap_s": 1}], ids=["Ceph", "GCS and R2"]
)
def test_two_hosts_save_and_release_without_a_failed_attempt(tmp_path, s3_credentials, switches):
    with mock_store(**switches) as store, SpotHosts(tmp_path, store) as spot:
        spot.env["STEPS"] = "120"
        spot.job("--nnodes=2", "spot=other", "checkpoint.every_steps=30")
        hosts = [spot.host(node) for node in range(2)]
        assert [host.wait(240) for host in hosts] == [0, 0]
        assert spot.require_plain_weights() == 120
        assert spot.store.ownership.read().state is OwnerState.RELEASED
    assert not [host.shown for host in hosts if "failed, attempt" in host.shown]
